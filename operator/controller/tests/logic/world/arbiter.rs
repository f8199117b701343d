//! The arbiter of a cache with two nodes: its `StatefulSet` controller, its kubelet, and its member.

use k8s_openapi::jiff::Timestamp;
use mizuya_operator::logic::{
    drift,
    names::Child,
    observed::{self, PodState},
};
use mizuya_wire::admin::MemberState;
use serde_json::json;

use super::{
    kubernetes::{ARBITER_POD, ArbiterPod, Kubernetes, NO_ROOM, Phase},
    nodes::Nodes,
};

impl Kubernetes {
    pub fn observe_arbiter(&self, nodes: &Nodes) -> observed::arbiter::Arbiter {
        let pod = self.arbiter.as_ref().map(|pod| PodState {
            name: ARBITER_POD.to_owned(),
            ready: pod.phase == Phase::Running && nodes.arbiter == Some(MemberState::Active),
            ready_changed_at: Timestamp::from_second(pod.since).ok(),
            running: matches!(pod.phase, Phase::Running | Phase::Terminating),
            terminating: pod.phase == Phase::Terminating,
            revision: pod.revision.clone(),
            waiting: (pod.phase == Phase::Pending).then(|| ("Unschedulable".to_owned(), NO_ROOM.to_owned())),
            kubernetes_node: (pod.phase != Phase::Pending).then(|| "machine-2".to_owned()),
            zone: pod.zone.clone(),
            refreshed: pod.refreshed.clone(),
            ..PodState::default()
        });
        let stateful_set = self.children.get(&Child::Arbiter).map(|set| serde_json::from_value(set.clone()).unwrap());
        observed::arbiter::Arbiter { stateful_set, pod }
    }

    pub fn terminate_arbiter(&mut self, now: i64) {
        if let Some(pod) = self.arbiter.as_mut().filter(|pod| pod.phase != Phase::Terminating) {
            (pod.phase, pod.since) = (Phase::Terminating, now);
        }
    }

    pub(super) fn has_quota_for_a_pod(&self) -> bool {
        self.quota.is_none_or(|quota| self.pods.len() + usize::from(self.arbiter.is_some()) < quota)
    }

    pub(super) fn tick_arbiter(&mut self, now: i64, nodes: &mut Nodes) {
        let has_quota = self.has_quota_for_a_pod();
        match self.children.get_mut(&Child::Arbiter) {
            Some(set) if set["spec"]["replicas"] == 1 => {
                let template = &set["spec"]["template"];
                let revision = drift::hash(template);
                let has_bad_image = template["spec"]["containers"][0]["image"].as_str().unwrap().starts_with("bad");
                set["status"] = json!({ "replicas": 1, "observedGeneration": set["metadata"]["generation"], "updateRevision": revision });
                let new = ArbiterPod {
                    phase: Phase::Pending,
                    secret: None,
                    zone: None,
                    refreshed: None,
                    revision,
                    has_bad_image,
                    since: now,
                };
                self.arbiter = self.arbiter.take().or(has_quota.then_some(new));
            }
            _ => self.terminate_arbiter(now),
        }
        let Some(pod) = &mut self.arbiter else { return };
        let has_waited = now >= pod.since + 2;
        match pod.phase {
            Phase::Pending if !self.has_no_room_for_arbiter => (pod.phase, pod.since) = (Phase::Starting, now),
            Phase::Starting if has_waited && pod.has_bad_image => pod.phase = Phase::CannotStart,
            Phase::Starting if has_waited => {
                (pod.phase, pod.since) = (Phase::Running, now);
                pod.secret = self.secrets.holders.get(&Child::SecuritySecret).cloned();
                nodes.set_arbiter(Some(MemberState::Active));
            }
            Phase::Terminating if has_waited => self.arbiter = None,
            Phase::Terminating if nodes.arbiter == Some(MemberState::Active) => {
                nodes.set_arbiter(Some(MemberState::Away))
            }
            _ => {}
        }
    }
}
