//! The summary of a run of many histories.

use std::collections::BTreeMap;

use super::history::Played;
use crate::{
    invariants::{
        former_primary_is_silent, linearizable, monotonic_reads, no_acknowledged_write_lost, no_stale_read,
        planned_changes_hide_no_key, planned_changes_lose_nothing,
    },
    spec::FaultModel,
    world::{Statistics, Violation},
};

/// The effect of a violation on clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Lost,
    Wrong,
    Stale,
}

impl Kind {
    fn of(violation: &Violation) -> Self {
        match violation.invariant {
            no_acknowledged_write_lost::NAME
            | planned_changes_hide_no_key::NAME
            | planned_changes_lose_nothing::NAME => Self::Lost,
            no_stale_read::NAME | monotonic_reads::NAME | linearizable::NAME | former_primary_is_silent::NAME => {
                Self::Stale
            }
            _ => Self::Wrong,
        }
    }
}

#[derive(Default)]
pub(crate) struct Run {
    histories: u64,
    by_fault_model: BTreeMap<&'static str, (u64, Statistics)>,
    pub(super) total: Statistics,
    /// Fewest commands and fewest faults in one history.
    pub(super) fewest: Option<(u64, u64)>,
    /// A digest of all histories, independent of their order. See [`Run::summary`].
    digest: u64,
    /// By seed.
    pub(crate) violations: BTreeMap<u64, Violation>,
}

impl Run {
    pub(super) fn add(&mut self, seed: u64, played: Played) {
        self.histories += 1;
        self.digest = self.digest.wrapping_add(played.trace.digest);
        let (histories, statistics) = self.by_fault_model.entry(played.fault_model.name()).or_default();
        *histories += 1;
        statistics.add(&played.statistics);
        self.total.add(&played.statistics);
        let operations = played.statistics.operations;
        let faults = played.statistics.fault_count();
        if let Some(violation) = played.violation {
            self.violations.insert(seed, violation);
        } else {
            let (o, f) = self.fewest.unwrap_or((u64::MAX, u64::MAX));
            self.fewest = Some((o.min(operations), f.min(faults)));
        }
    }

    /// Counts the histories with lost writes, with wrong reads and with stale reads.
    fn violations_by_kind(&self) -> [String; 3] {
        let count = |kind| self.violations.values().filter(|violation| Kind::of(violation) == kind).count();
        [Kind::Lost, Kind::Wrong, Kind::Stale].map(|kind| count(kind).to_string())
    }

    /// The digest at the end stays the same as long as nodes behave the same: compare it before and after a
    /// refactoring.
    pub(super) fn summary(&self) -> String {
        let mut lines = vec![format!(
            "{:<28}{:>10}{:>10}{:>14}{:>10}{:>10}{:>8}{:>8}{:>8}{:>16}",
            "fault model",
            "histories",
            "faults",
            "acknowledged",
            "unknown",
            "emptied",
            "lost",
            "wrong",
            "stale",
            "unavailable ms"
        )];
        let mut line = |name: &str, histories: u64, statistics: &Statistics, [lost, wrong, stale]: [String; 3]| {
            lines.push(format!(
                "{name:<28}{histories:>10}{:>10}{:>14}{:>10}{:>10}{lost:>8}{wrong:>8}{stale:>8}{:>16}",
                statistics.fault_count(),
                statistics.acknowledged,
                statistics.unknown,
                statistics.emptied_partitions,
                statistics.longest_unavailable
            ));
        };
        for fault_model in FaultModel::ALL {
            if let Some((histories, statistics)) = self.by_fault_model.get(fault_model.name()) {
                line(fault_model.name(), *histories, statistics, Default::default());
            }
        }
        line("all", self.histories, &self.total, self.violations_by_kind());
        for (fault, times) in &self.total.faults {
            lines.push(format!("{:<38}{times:>10}", format!("  fault: {fault}")));
        }
        for (event, times) in self.total.required() {
            lines.push(format!("{:<38}{times:>10}", format!("  seen: {event}")));
        }
        lines.push(format!("{:<38}{:>10}", "  keys that could not be decided", self.total.undecided));
        let (operations, faults) = self.fewest.unwrap_or_default();
        let seconds = self.total.simulated_millis / 1000;
        lines.push(format!("fewest in one history: {operations} commands, {faults} faults; {seconds} s simulated"));
        lines.push(format!("digest of all histories: {:016x}", self.digest));
        lines.join("\n")
    }

    /// One line for the table of `make sim-mutants`.
    pub(super) fn mutant_line(&self) -> String {
        let [lost, wrong, stale] = self.violations_by_kind();
        format!(
            "{:>10}{:>10}{:>14}{lost:>8}{wrong:>8}{stale:>8}{:>16}",
            self.histories,
            self.total.fault_count(),
            self.total.acknowledged,
            self.total.longest_unavailable
        )
    }
}
