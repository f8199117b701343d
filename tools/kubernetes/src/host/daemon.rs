//! Background processes, which keep running after the command that started them.

use super::sysctl::boot_id;
use crate::folders::StateFolder;
use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// An environment variable that marks every process that we start, and their descendants. Its value is the state
/// folder.
const MARK: &str = "MIZUYA_KUBERNETES_MARK";
/// How long the kernel may take to end a killed process.
const KILL_LIMIT: Duration = Duration::from_secs(20);
/// Lines of a log that go into an error message.
const LOG_TAIL: usize = 15;

/// One background process. Its pid file tells whether it runs.
#[derive(Debug)]
pub(crate) struct Daemon<'a> {
    state: &'a StateFolder,
    name: String,
}

/// Identifies a process even after its pid has been reused.
#[derive(Debug, Serialize, Deserialize)]
struct PidFile {
    pid: i32,
    /// Clock ticks after boot, as in `/proc/<pid>/stat`.
    started: u64,
    boot_id: String,
}

impl<'a> Daemon<'a> {
    pub(crate) fn new(state: &'a StateFolder, name: impl Into<String>) -> Self {
        Self { state, name: name.into() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Starts the daemon in its own session, with output to its log. Does nothing if the daemon is running.
    pub(crate) fn start(&self, command: &Command) -> Result<()> {
        self.start_with(command, |_| {})
    }

    /// As [`Self::start`]. `configure` sets what can't be copied from `command`, such as the user.
    pub(crate) fn start_with(&self, command: &Command, configure: impl FnOnce(&mut Command)) -> Result<()> {
        if self.pid().is_some() {
            return Ok(());
        }
        self.state.folder("logs")?;
        self.state.folder("pids")?;
        let log = File::options().create(true).append(true).open(self.log())?;
        // setsid execs the daemon, so the daemon has the child's pid.
        let mut child = Command::new("setsid");
        child.arg(command.get_program()).args(command.get_args());
        for (key, value) in command.get_envs() {
            child.env(key, value.unwrap_or_default());
        }
        child.env(MARK, self.state.root()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        child.current_dir(self.state.root());
        configure(&mut child);
        let child = child.spawn().with_context(|| format!("can't start {}", self.name))?;
        let pid = child.id().cast_signed();
        let started = start_time(pid).with_context(|| format!("{} exited at once", self.name))?;
        let file = serde_json::to_string(&PidFile { pid, started, boot_id: boot_id()? })?;
        fs::write(self.pid_file(), file).with_context(|| format!("can't write {}", self.pid_file().display()))
    }

    /// Returns the daemon's pid, if it is running.
    pub(crate) fn pid(&self) -> Option<i32> {
        let file: PidFile = serde_json::from_str(&fs::read_to_string(self.pid_file()).ok()?).ok()?;
        let same = boot_id().ok()? == file.boot_id && start_time(file.pid)? == file.started;
        same.then_some(file.pid)
    }

    /// Fails with the tail of the log unless the daemon is running.
    pub(crate) fn check(&self) -> Result<()> {
        if self.pid().is_none() {
            bail!("{} is not running; its log {} ends with:\n{}", self.name, self.log().display(), self.log_tail());
        }
        Ok(())
    }

    /// Sends SIGTERM, and SIGKILL if it is still running after `grace`.
    pub(crate) fn stop(&self, grace: Duration) -> Result<()> {
        if let Some(pid) = self.pid() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            let deadline = Instant::now() + grace;
            while self.pid().is_some() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        self.kill()
    }

    /// Sends SIGKILL and waits for the daemon to exit.
    pub(crate) fn kill(&self) -> Result<()> {
        if let Some(pid) = self.pid() {
            kill_all(&[pid])?;
        }
        match fs::remove_file(self.pid_file()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn log(&self) -> PathBuf {
        self.state.path(&format!("logs/{}.log", self.name))
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n")
    }

    fn pid_file(&self) -> PathBuf {
        self.state.path(&format!("pids/{}.json", self.name))
    }
}

/// The processes with this state folder's [`MARK`], whether or not there is a pid file for them.
pub(crate) fn marked(state: &StateFolder) -> Vec<i32> {
    let mark = format!("{MARK}={}", state.root().display());
    processes().filter(|pid| environment_has(*pid, mark.as_bytes())).collect()
}

/// Those of the [`marked`] processes that have `argument` on their command line.
pub(crate) fn marked_with_argument(state: &StateFolder, argument: &str) -> Vec<i32> {
    let has = |pid: &i32| {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        arguments.split(|byte| *byte == 0).any(|one| one == argument.as_bytes())
    };
    marked(state).into_iter().filter(has).collect()
}

/// Sends SIGKILL to these processes and waits until they have exited.
pub(crate) fn kill_all(pids: &[i32]) -> Result<()> {
    let alive: Vec<_> = pids.iter().filter_map(|pid| Some((*pid, start_time(*pid)?))).collect();
    for (pid, _) in &alive {
        // Fails if the process has already exited.
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    let deadline = Instant::now() + KILL_LIMIT;
    while alive.iter().any(|(pid, started)| start_time(*pid) == Some(*started)) {
        if Instant::now() > deadline {
            bail!("some of the processes {pids:?} are still running {} s after SIGKILL", KILL_LIMIT.as_secs());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn environment_has(pid: i32, mark: &[u8]) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment.split(|byte| *byte == 0).any(|one| one == mark)
}

/// Returns when a process started, in clock ticks after boot. `None` if it has exited, even if it is still a zombie.
fn start_time(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the program's name in parentheses, which may itself hold spaces and parentheses.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let status = fields.next()?;
    if matches!(status, "Z" | "X") {
        return None;
    }
    // Field 22 in proc(5). The iterator began at field 3 and has returned one.
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_process_has_a_start_time() {
        let own = std::process::id().cast_signed();
        assert!(start_time(own).is_some_and(|ticks| ticks > 0));
        assert_eq!(start_time(i32::MAX), None);
    }
}
