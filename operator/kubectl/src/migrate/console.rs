//! The progress on standard error, and the Enter key on standard input.

use std::{
    io::{self, BufRead, IsTerminal, Write},
    sync::mpsc::{Receiver, TryRecvError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::output::units;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
const BAR_WIDTH: usize = 15;
const CLEAR_LINE: &str = "\r\x1b[K";

pub(super) struct Status {
    pub(super) activity: &'static str,
    /// The keys that a running scan has seen, and how many it expects.
    pub(super) scanned: Option<(u64, Option<u64>)>,
    /// The age of the oldest change that is not copied yet, and the number of such keys.
    pub(super) lag: Option<(Duration, usize)>,
    pub(super) failed: u64,
}

impl Status {
    fn line(&self) -> String {
        let scanned = match self.scanned {
            None => String::new(),
            Some((scanned, None)) => format!(" {} keys", units::count(scanned)),
            Some((scanned, Some(total))) => {
                let share = units::share(scanned, total).unwrap_or(1.0);
                let bar = "#".repeat((share * BAR_WIDTH as f64) as usize);
                format!(" [{bar:-<BAR_WIDTH$}] {}", units::percent(share))
            }
        };
        let lag = self.lag.map(|(age, keys)| match keys {
            0 => ", lag 0".to_owned(),
            _ => format!(", lag {:.1}s ({} keys)", age.as_secs_f64(), units::count(keys as u64)),
        });
        let failed = (self.failed > 0).then(|| format!(", {} not copied", units::count(self.failed)));
        format!("{}{scanned}{}{}", self.activity, lag.unwrap_or_default(), failed.unwrap_or_default())
    }
}

/// Redraws one line on a terminal, and otherwise prints a line from time to time.
pub(super) struct Progress {
    is_terminal: bool,
    shown: Option<(&'static str, Instant)>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), shown: None }
    }

    pub(super) fn show(&mut self, status: &Status) {
        let interval = if self.is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL };
        if self.shown.is_none_or(|(activity, at)| activity != status.activity || at.elapsed() >= interval) {
            self.shown = Some((status.activity, Instant::now()));
            self.print(&status.line(), if self.is_terminal { "" } else { "\n" });
        }
    }

    /// Prints a line that stays.
    pub(super) fn say(&self, text: &str) {
        self.print(text, "\n");
    }

    fn print(&self, text: &str, end: &str) {
        let start = if self.is_terminal { CLEAR_LINE } else { "" };
        // A closed log must not abort a migration.
        let _ = io::stderr().write_all(format!("{start}{text}{end}").as_bytes());
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.print("", "");
    }
}

/// The lines of standard input, with which the user says that the writers are stopped.
pub(super) struct Confirmations {
    lines: Receiver<()>,
    is_pending: bool,
}

impl Confirmations {
    pub(super) fn listen() -> Self {
        let (sender, lines) = sync_channel(1);
        // Not a task, because the runtime would wait for its read at exit. The channel closes when the thread ends.
        thread::spawn(move || {
            while io::stdin().lock().skip_until(b'\n').is_ok_and(|bytes| bytes > 0) {
                let _ = sender.try_send(());
            }
        });
        Self { lines, is_pending: false }
    }

    /// Fails if no confirmation can come any more.
    pub(super) fn poll(&mut self) -> Result<()> {
        match self.lines.try_recv() {
            Ok(()) => self.is_pending = true,
            Err(TryRecvError::Disconnected) if !self.is_pending => bail!(
                "standard input is closed, so nothing can say when the writers are stopped: keep it open, or add --once"
            ),
            Err(_) => {}
        }
        Ok(())
    }

    /// Forgets what a person has typed before being asked. A script's line stays valid.
    pub(super) fn forget_typed(&mut self) {
        if io::stdin().is_terminal() {
            while self.lines.try_recv().is_ok() {}
            self.is_pending = false;
        }
    }

    pub(super) fn take(&mut self) -> bool {
        std::mem::take(&mut self.is_pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_shows_the_share_the_lag_and_the_failures() {
        let lag = Some((Duration::from_millis(1500), 20_000));
        let status = Status { activity: "copying", scanned: Some((40, Some(100))), lag, failed: 2 };
        assert_eq!(status.line(), "copying [######---------] 40%, lag 1.5s (20.0k keys), 2 not copied");
        let status = Status { activity: "following", scanned: None, lag: Some((Duration::ZERO, 0)), failed: 0 };
        assert_eq!(status.line(), "following, lag 0");
    }
}
