//! The scripts and transactions that write step by step. A cluster closes only between them, or its snapshots would
//! have half of one (rule V6, closed clusters).

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct StepwiseOperations(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The number of running operations of each connection that has any.
    running: BTreeMap<u64, usize>,
    /// All members are leaving, and the cluster is not closed yet.
    is_closing: bool,
}

/// A running operation, which ends when this is dropped.
pub(crate) struct StepwiseOperation {
    state: Arc<Mutex<State>>,
    connection: u64,
}

impl StepwiseOperations {
    /// Returns `None` while the cluster is closing, unless the connection already runs an operation: a transaction may
    /// contain a script.
    pub(crate) fn begin(&self, connection: u64) -> Option<StepwiseOperation> {
        let mut state = self.0.lock();
        let is_refused = state.is_closing && !state.running.contains_key(&connection);
        if is_refused && !mutant!("script_begins_while_the_cluster_closes") {
            return None;
        }
        *state.running.entry(connection).or_default() += 1;
        Some(StepwiseOperation { state: self.0.clone(), connection })
    }

    pub(crate) fn set_closing(&self, is_closing: bool) {
        self.0.lock().is_closing = is_closing;
    }

    /// Whether no operation runs, and none can begin.
    pub(crate) fn is_ready_to_close(&self) -> bool {
        let state = self.0.lock();
        state.is_closing && (state.running.is_empty() || mutant!("cluster_closes_during_a_script"))
    }
}

impl Drop for StepwiseOperation {
    fn drop(&mut self) {
        let running = &mut self.state.lock().running;
        if let Some(count) = running.remove(&self.connection).filter(|count| *count > 1) {
            running.insert(self.connection, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closing_cluster_admits_only_the_scripts_of_a_running_transaction() {
        let operations = StepwiseOperations::default();
        assert!(!operations.is_ready_to_close());
        let transaction = operations.begin(1);
        operations.set_closing(true);
        assert!(operations.begin(2).is_none());
        assert!(operations.begin(1).is_some());
        assert!(!operations.is_ready_to_close());
        drop(transaction);
        assert!(operations.is_ready_to_close() && operations.begin(1).is_none());
    }
}
