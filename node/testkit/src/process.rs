//! A program in a process of its own.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use mizuya_settings::Settings;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::wait::wait_until;

const SETTINGS_FILE: &str = "settings.yaml";
const LOG_FILE: &str = "log";

/// Returns the path in `MIZUYA_TEST_NODE`, or else that of the `mizuya-node` that was built with this test.
pub fn node_program() -> PathBuf {
    let test = env::current_exe().unwrap();
    let built = test.ancestors().find(|folder| folder.ends_with("build")).unwrap().with_file_name("mizuya-node");
    let file = env::var_os("MIZUYA_TEST_NODE").map_or(built, PathBuf::from);
    assert!(file.is_file(), "{} is missing: build it with the profile of this test", file.display());
    file
}

/// Returns a command that runs a shell script, such as `ulimit -n 64`, and then becomes `mizuya-node`.
pub fn node_after(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{script} && exec \"$0\" \"$@\"")]).arg(node_program());
    command
}

/// Killed when dropped. A failed test shows the program's log, and a panic in that log fails the test.
pub struct Process {
    child: Child,
    folder: TempDir,
    may_panic: AtomicBool,
}

impl Process {
    /// Starts a node with two connection threads.
    pub fn start(settings: &Settings) -> Self {
        Self::start_with(Command::new(node_program()).args(["--threads", "2"]), settings)
    }

    /// Starts a node with `command`, and passes all of `settings` in its settings file.
    pub fn start_with(command: &mut Command, settings: &Settings) -> Self {
        Self::start_with_file(command, &settings.to_yaml().unwrap())
    }

    /// Adds `--config` with a file that contains `text`.
    pub fn start_with_file(command: &mut Command, text: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(SETTINGS_FILE);
        fs::write(&file, text).unwrap();
        Self::spawn_in(command.arg("--config").arg(file), folder)
    }

    /// Starts any program.
    pub fn spawn(command: &mut Command) -> Self {
        Self::spawn_in(command, tempfile::tempdir().unwrap())
    }

    fn spawn_in(command: &mut Command, folder: TempDir) -> Self {
        let log = File::create(folder.path().join(LOG_FILE)).unwrap();
        // A node must not take itself for a pod if the tests run in one.
        command.env_remove("KUBERNETES_SERVICE_HOST");
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let child = command.spawn().unwrap_or_else(|error| panic!("can't start {command:?}: {error}"));
        Self { child, folder, may_panic: AtomicBool::new(false) }
    }

    /// Keeps a panic in the log from failing the test.
    pub(crate) fn allow_panics(&self) {
        self.may_panic.store(true, Ordering::Relaxed);
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn settings_file(&self) -> PathBuf {
        self.folder.path().join(SETTINGS_FILE)
    }

    /// Changes the settings of the running node.
    pub fn configure(&self, settings: &Settings) {
        self.replace_settings_file(&settings.to_yaml().unwrap());
    }

    /// Replaces the file atomically, as Kubernetes does.
    pub fn replace_settings_file(&self, text: &str) {
        let new = self.settings_file().with_extension("new");
        fs::write(&new, text).unwrap();
        fs::rename(new, self.settings_file()).unwrap();
    }

    /// Returns the standard output and standard error so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.path().join(LOG_FILE)).unwrap_or_default()).into_owned()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.id() as i32), signal).unwrap();
    }

    /// Sends SIGSTOP, and returns when all threads have stopped.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
        let states = || self.of_threads("stat");
        wait_until("the process has stopped", states, |states| states.iter().all(|state| state.contains(") T ")));
    }

    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Sends SIGTERM, and doesn't wait.
    pub fn terminate(&self) {
        self.signal(Signal::SIGTERM);
    }

    /// Waits until the process exits.
    #[track_caller]
    pub fn exited(&mut self) -> ExitStatus {
        wait_until("the process has exited", || self.child.try_wait().unwrap(), Option::is_some).unwrap()
    }

    /// Sends SIGTERM, and waits for a graceful shutdown.
    #[track_caller]
    pub fn stop(&mut self) {
        self.terminate();
        let status = self.exited();
        assert!(status.success(), "{status} after SIGTERM");
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).unwrap();
    }

    /// Reads a file of `/proc` for each thread.
    fn of_threads(&self, file: &str) -> Vec<String> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.id())).unwrap().flatten();
        threads.filter_map(|thread| fs::read_to_string(thread.path().join(file)).ok()).collect()
    }

    /// Returns the CPU time of all threads.
    pub fn cpu(&self) -> Duration {
        let nanos = |figures: &String| figures.split(' ').next()?.parse::<u64>().ok();
        Duration::from_nanos(self.of_threads("schedstat").iter().filter_map(nanos).sum())
    }

    /// Returns the most bytes that were ever resident.
    pub fn peak_memory(&self) -> u64 {
        self.bytes_in("status", "VmHWM:")
    }

    /// Returns the resident bytes that are in transparent huge pages.
    pub fn huge_page_memory(&self) -> u64 {
        self.bytes_in("smaps_rollup", "AnonHugePages:")
    }

    fn bytes_in(&self, file: &str, field: &str) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/{file}", self.id())).unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    pub fn threads(&self) -> usize {
        self.of_threads("comm").len()
    }

    /// Counts the threads that serve connections.
    pub fn connection_threads(&self) -> usize {
        self.of_threads("comm").iter().filter(|name| name.starts_with("connections-")).count()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let exit = self.child.try_wait().ok().flatten();
        self.kill();
        let log = self.log();
        // A test may also fail later, or by returning an error. nextest then shows what the test has printed.
        if thread::panicking() || ["NEXTEST", "MIZUYA_TEST_LOG"].iter().any(|name| env::var_os(name).is_some()) {
            let state = exit.map_or_else(|| "running".to_owned(), |status| status.to_string());
            eprintln!("--- log of process {} ({state})\n{log}", self.id());
        }
        let is_excused = thread::panicking() || *self.may_panic.get_mut();
        assert!(is_excused || !log.contains("panicked at"), "the program has panicked:\n{log}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic = "the program has panicked"]
    fn a_panic_that_the_program_survives_fails_the_test() {
        Process::spawn(Command::new("echo").arg("thread 'worker' panicked at src/lib.rs")).exited();
    }
}
