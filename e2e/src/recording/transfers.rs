//! How many entries the nodes of a cache send each other to build copies.

use crate::testbed::Cache;
use crate::testbed::cache::admin::{Credentials, Node};
use mizuya_wire::admin::StatusRequest;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Polling interval for each node. A node that is removed sends its last entry well before its process exits, so no
/// transfer is missed.
const INTERVAL: Duration = Duration::from_millis(250);

/// Counts until it is stopped.
#[derive(Debug)]
pub struct TransferCounter {
    counts: Arc<Mutex<Counts>>,
    _task: AbortOnDropHandle<()>,
}

impl TransferCounter {
    /// Starts in the background. Earlier transfers are not counted.
    pub async fn start(cache: &Cache) -> Self {
        let mut clients = BTreeMap::new();
        let mut first = Counts::default();
        for (pod, sent) in sent_entries(cache, &mut clients).await {
            first.last.insert(pod, sent);
        }
        let counts = Arc::new(Mutex::new(first));
        let shared = Arc::clone(&counts);
        let cache = cache.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let seen = sent_entries(&cache, &mut clients).await;
                let mut counts = shared.lock().unwrap_or_else(PoisonError::into_inner);
                for (pod, sent) in seen {
                    counts.update(pod, sent);
                }
            }
        }));
        Self { counts, _task: task }
    }

    /// Stops and returns the number of entries that were sent. An entry with two new copies counts twice.
    pub fn stop(self) -> u64 {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).sum
    }
}

/// How many entries each pod has sent since its process started. Pods that don't answer are left out.
async fn sent_entries(cache: &Cache, clients: &mut BTreeMap<String, Node>) -> Vec<(String, u64)> {
    let mut seen = Vec::new();
    for pod in cache.pod_names().await.unwrap_or_default() {
        if !clients.contains_key(&pod) {
            let Ok(node) = cache.admin_client(&pod, Credentials::Operator).await else { continue };
            clients.insert(pod.clone(), node);
        }
        let Some(node) = clients.get_mut(&pod) else { continue };
        match node.status(StatusRequest {}).await {
            Ok(reply) => seen.push((pod, reply.into_inner().totals.unwrap_or_default().moved_keys)),
            // The pod may have another address after a restart.
            Err(_) => drop(clients.remove(&pod)),
        }
    }
    seen
}

/// Adds up counters that restart from zero with their process.
#[derive(Debug, Default)]
struct Counts {
    last: BTreeMap<String, u64>,
    sum: u64,
}

impl Counts {
    fn update(&mut self, pod: String, sent: u64) {
        let last = self.last.insert(pod, sent).unwrap_or_default();
        self.sum += sent.checked_sub(last).unwrap_or(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_process_counts_from_zero() {
        let mut counts = Counts { last: [("a".to_owned(), 100)].into(), sum: 0 };
        for (pod, sent) in [("a", 130), ("b", 5), ("a", 20), ("a", 20), ("b", 6)] {
            counts.update(pod.to_owned(), sent);
        }
        assert_eq!(counts.sum, 30 + 5 + 20 + 1);
    }
}
