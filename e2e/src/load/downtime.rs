//! The longest time without a successful write, for each group of keys.

use super::ledger::Millis;

/// Measures downtime from the times of successful writes. It has no clock of its own.
#[derive(Debug)]
pub struct Downtime {
    last_success: Vec<Millis>,
    longest: Vec<Millis>,
}

impl Downtime {
    /// Measures from `now` on.
    pub fn new(groups: usize, now: Millis) -> Self {
        Self { last_success: vec![now; groups], longest: vec![Millis(0); groups] }
    }

    /// Records a successful write to a key of this group.
    pub fn success(&mut self, group: usize, now: Millis) {
        let downtime = Millis(now.0.saturating_sub(self.last_success[group].0));
        self.longest[group] = self.longest[group].max(downtime);
        self.last_success[group] = self.last_success[group].max(now);
    }

    /// Returns and resets the longest downtime of any group since the last call, including an ongoing one.
    pub fn take_longest(&mut self, now: Millis) -> Millis {
        let since = self.last_success.iter().map(|last| Millis(now.0.saturating_sub(last.0)));
        let longest = self.longest.iter().copied().chain(since).max().unwrap_or_default();
        self.longest.fill(Millis(0));
        longest
    }

    /// Ends the measurement. The time since each group's last successful write counts as downtime too.
    pub fn end(&mut self, now: Millis) {
        for group in 0..self.last_success.len() {
            self.success(group, now);
        }
    }

    /// When a key of this group was last written.
    pub fn last_success(&self, group: usize) -> Millis {
        self.last_success[group]
    }

    /// The longest downtime of each group.
    pub fn longest(&self) -> &[Millis] {
        &self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_downtime_of_each_group_may_be_at_the_end() {
        let mut downtime = Downtime::new(2, Millis(100));
        for at in [150, 160, 400, 410] {
            downtime.success(0, Millis(at));
        }
        downtime.end(Millis(1_000));
        assert_eq!(downtime.longest(), [Millis(590), Millis(900)]);
    }

    #[test]
    fn the_longest_downtime_can_be_measured_again_and_again() {
        let mut downtime = Downtime::new(1, Millis(0));
        downtime.success(0, Millis(70));
        downtime.success(0, Millis(90));
        assert_eq!(downtime.take_longest(Millis(95)), Millis(70));
        assert_eq!(downtime.take_longest(Millis(95)), Millis(5));
    }
}
