//! Runs the plugin as a script would.

use std::{
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use mizuya_testkit::{Cluster, wait_within};
use tempfile::TempDir;

/// Longer than the plugin waits for a server.
pub const LIMIT: Duration = Duration::from_mins(3);

pub fn url(address: SocketAddr) -> String {
    format!("redis://{address}")
}

pub fn one_node() -> Cluster {
    Cluster::new(1).started()
}

/// Killed when dropped. A failed test shows its output.
pub struct Migration {
    child: Child,
    folder: TempDir,
}

impl Migration {
    pub fn command(from: &str, to: &str, flags: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-mizuya"));
        command.args(["migrate", "--from", from, "--to", to]).args(flags).stdin(Stdio::piped());
        command
    }

    pub fn check(from: &str, flags: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-mizuya"));
        Self::spawn(command.args(["migrate", "--check", "--from", from]).args(flags))
    }

    pub fn spawn(command: &mut Command) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let output = File::create(folder.path().join("output")).unwrap();
        Self { child: command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap(), folder }
    }

    pub fn start(from: SocketAddr, to: SocketAddr, flags: &[&str]) -> Self {
        Self::spawn(&mut Self::command(&url(from), &url(to), flags))
    }

    /// Waits until the plugin asks to stop the writers.
    #[track_caller]
    pub fn following(mut self) -> Self {
        self.until_printed("press Enter");
        self
    }

    /// Returns the standard output and standard error so far.
    pub fn output(&self) -> String {
        fs::read_to_string(self.folder.path().join("output")).unwrap()
    }

    #[track_caller]
    pub fn until_printed(&mut self, text: &str) {
        let observe = || (self.child.try_wait().unwrap(), self.output());
        let is_over = |(exit, output): &(Option<_>, String)| exit.is_some() || output.contains(text);
        let (_, output) = wait_within(LIMIT, &format!("the plugin prints '{text}'"), observe, is_over);
        assert!(output.contains(text), "the plugin has exited without printing '{text}'");
    }

    pub fn press_enter(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }

    /// Switches over, and requires equal sides.
    #[track_caller]
    pub fn finish(mut self) -> String {
        self.press_enter();
        self.succeeds()
    }

    #[track_caller]
    pub fn succeeds(mut self) -> String {
        assert_eq!(self.exit_code(), Some(0));
        self.output()
    }

    /// Requires a failure whose output has all of `texts`.
    #[track_caller]
    pub fn fails_with(mut self, texts: &[&str]) -> String {
        assert_eq!(self.exit_code(), Some(1));
        let output = self.output();
        for text in texts {
            assert!(output.contains(text), "the output lacks '{text}'");
        }
        output
    }

    #[track_caller]
    fn exit_code(&mut self) -> Option<i32> {
        wait_within(LIMIT, "the plugin exits", || self.child.try_wait().unwrap(), Option::is_some)?.code()
    }
}

impl Drop for Migration {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("--- output of the plugin\n{}", self.output());
        }
    }
}
