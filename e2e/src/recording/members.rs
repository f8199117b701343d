//! The states of a cache's members, polled many times a second. So a test knows the state of a member just before its
//! pod was deleted.

use crate::testbed::Cache;
use crate::testbed::cache::admin::{Credentials, Node};
use mizuya_wire::admin::{MemberState, MemberSummary, StatusRequest};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// Time between two samples.
const INTERVAL: Duration = Duration::from_millis(25);

/// The states of all members, as one of them reported them.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When the report arrived.
    pub at: Instant,
    /// The state of each member, including the reporting member.
    pub members: Vec<MemberSummary>,
}

/// Takes samples until it is stopped.
#[derive(Debug)]
pub struct MemberSampler {
    samples: Arc<Mutex<Vec<Sample>>>,
    _task: AbortOnDropHandle<()>,
}

impl MemberSampler {
    /// Starts in the background.
    pub fn start(cache: &Cache) -> Self {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&samples);
        let cache = cache.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut ticks = tokio::time::interval(INTERVAL);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            let mut nodes: Vec<Node> = Vec::new();
            loop {
                ticks.tick().await;
                // A node that doesn't answer is dropped. Once none is left, the pods are looked up again.
                let Some(node) = nodes.last_mut() else {
                    nodes = clients(&cache).await;
                    continue;
                };
                match node.status(StatusRequest {}).await {
                    Ok(reply) => {
                        let sample = Sample { at: Instant::now(), members: reply.into_inner().members };
                        recorded.lock().unwrap_or_else(PoisonError::into_inner).push(sample);
                    }
                    Err(_) => drop(nodes.pop()),
                }
            }
        }));
        Self { samples, _task: task }
    }

    /// Stops and returns all samples.
    pub fn stop(self) -> Vec<Sample> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn clients(cache: &Cache) -> Vec<Node> {
    let mut clients = Vec::new();
    for pod in cache.pod_names().await.unwrap_or_default() {
        clients.extend(cache.admin_client(&pod, Credentials::Operator).await);
    }
    // The sampler queries the last client. A scale-down removes the highest ordinals first, so the lowest ordinal is
    // put last.
    clients.reverse();
    clients
}

/// Whether the pod's member was leaving and drained at that time.
pub fn handed_over(samples: &[Sample], pod: &str, then: Instant) -> bool {
    around(samples, pod, then).any(|member| member.state() == MemberState::Leaving && member.drained)
}

/// Whether the pod's member had no copy of any partition at that time.
pub fn was_empty(samples: &[Sample], pod: &str, then: Instant) -> bool {
    around(samples, pod, then).any(|member| member.primaries == 0 && member.replicas == 0)
}

/// Returns the pod's member from the last sample before `then` and from the first sample after it, because samples
/// arrive late on a busy machine.
fn around<'a>(samples: &'a [Sample], pod: &'a str, then: Instant) -> impl Iterator<Item = &'a MemberSummary> {
    let first_after = samples.partition_point(|sample| sample.at <= then);
    let own = |sample: &'a Sample| sample.members.iter().find(|member| is_pod(member, pod));
    let before = samples[..first_after].iter().rev().find_map(own);
    before.into_iter().chain(samples.get(first_after).and_then(own))
}

fn is_pod(member: &MemberSummary, pod: &str) -> bool {
    member.name.split('.').next() == Some(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: Instant, state: MemberState, primaries: u32) -> Sample {
        let drained = primaries == 0;
        let name = "q-2.q-peers.default.svc".to_owned();
        let member = MemberSummary { name, state: state.into(), drained, primaries, ..MemberSummary::default() };
        Sample { at, members: vec![member] }
    }

    #[test]
    fn only_samples_around_the_given_time_count() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let samples = [
            sample(at(0), MemberState::Active, 80),
            sample(at(10), MemberState::Leaving, 40),
            sample(at(17), MemberState::Leaving, 1),
            sample(at(20), MemberState::Leaving, 0),
        ];
        assert!(!handed_over(&samples, "q-2", at(15)));
        assert!(!was_empty(&samples, "q-2", at(15)));
        assert!(handed_over(&samples, "q-2", at(18)) && handed_over(&samples, "q-2", at(25)));
        assert!(was_empty(&samples, "q-2", at(25)));
        assert!(!handed_over(&samples, "q-1", at(25)));
    }
}
