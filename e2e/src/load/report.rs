//! The results of a load.

use super::ledger::Millis;
use std::fmt;

/// A load's counters and findings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Acknowledged changes, including deletes.
    pub writes: u64,
    /// Reads while the load ran, without those of the verification.
    pub reads: u64,
    /// From the start to the last change.
    pub duration: Millis,
    /// Keys that were verified at the end.
    pub verified: usize,
    /// Addresses through which each key was verified.
    pub addresses: usize,
    /// Keys whose acknowledged value was missing in any read.
    pub lost: usize,
    /// Keys with a value that was never written to them.
    pub wrong: usize,
    /// Keys with an older value than the newest acknowledged one.
    pub stale: usize,
    /// Keys with a value after their delete was acknowledged, or after they had expired.
    pub came_back: usize,
    /// Commands that failed. With retries, only those whose retry failed too.
    pub errors: u64,
    /// Commands that failed once and succeeded when they were retried.
    pub retried: u64,
    /// The longest time without a successful write, for each group of keys.
    pub downtimes: Vec<Millis>,
    /// Descriptions of the first wrong reads and errors.
    pub examples: Vec<String>,
}

impl Report {
    /// Acknowledged changes per second.
    pub fn rate(&self) -> u64 {
        self.writes * 1_000 / self.duration.0.max(1)
    }

    /// Whether no read has found lost, wrong, stale or resurrected data.
    pub fn is_correct(&self) -> bool {
        self.lost + self.wrong + self.stale + self.came_back == 0
    }

    /// The longest of the [`Self::downtimes`].
    pub fn longest_downtime(&self) -> Millis {
        self.downtimes.iter().copied().max().unwrap_or_default()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            to,
            "{} writes in {:.1} s ({}/s), {} reads, {} keys verified through {}: lost {}, wrong {}, stale {}, \
             came back {}, errors {}, retried {}; longest time without a write {}",
            self.writes,
            self.duration.0 as f64 / 1_000.0,
            self.rate(),
            self.reads,
            self.verified,
            if self.addresses == 1 { "1 address".to_owned() } else { format!("{} addresses", self.addresses) },
            self.lost,
            self.wrong,
            self.stale,
            self.came_back,
            self.errors,
            self.retried,
            self.longest_downtime(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_is_one_line_with_all_numbers() {
        let report = Report {
            writes: 12_000,
            reads: 900,
            duration: Millis(5_000),
            verified: 100,
            addresses: 3,
            lost: 1,
            downtimes: vec![Millis(3), Millis(41)],
            ..Report::default()
        };
        assert_eq!(
            report.to_string(),
            "12000 writes in 5.0 s (2400/s), 900 reads, 100 keys verified through 3 addresses: lost 1, wrong 0, \
             stale 0, came back 0, errors 0, retried 0; longest time without a write 41 ms"
        );
        assert!(!report.is_correct());
    }
}
