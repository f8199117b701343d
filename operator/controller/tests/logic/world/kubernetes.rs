//! The parts of Kubernetes that the operator depends on: a StatefulSet controller, kubelets, a disruption controller
//! and the Eviction API. Each reacts one tick later.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
    sync::Arc,
};

use k8s_openapi::{
    api::{apps::v1::StatefulSet, policy::v1::PodDisruptionBudget},
    apimachinery::pkg::api::resource::Quantity,
    jiff::Timestamp,
};
use mizuya_operator::logic::{
    names::Child,
    observed::{
        PodState,
        resize::{ContainerResources, Resize, Revision},
    },
    quantity,
    volumes::Claim,
};
use mizuya_settings::Environments;
use serde_json::{Value, json};

use super::{
    NAME, START,
    nodes::Nodes,
    secrets::{Holder, Secrets},
};

/// The scheduler's message for a pod that fits no Kubernetes node.
pub const NO_ROOM: &str = "0/3 nodes are available: 3 Insufficient memory.";
const VOLUME_ELSEWHERE: &str = "0/3 nodes are available: 3 node(s) had volume node affinity conflict.";
/// Seconds after which a kubelet updates the files of a pod that has not changed.
const SYNC_PERIOD: u32 = 60;
pub const ARBITER_POD: &str = "quickstart-arbiter-0";

#[derive(Clone, Debug)]
pub struct ArbiterPod {
    pub phase: Phase,
    pub secret: Option<Arc<Holder>>,
    pub zone: Option<String>,
    pub refreshed: Option<String>,
    pub(super) revision: String,
    pub(super) has_bad_image: bool,
    pub(super) since: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The pod is unschedulable.
    Pending,
    Starting,
    CannotStart,
    Running,
    Terminating,
}

/// The simulated outcome of an in-place resize.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InPlace {
    /// The API server rejects the resize.
    #[default]
    Refused,
    /// The kubelet defers the resize forever.
    Deferred,
    /// The kubelet changes the limit, but the node keeps its budget.
    IgnoredByNodes,
    Works,
}

#[derive(Clone, Debug)]
pub struct Pod {
    pub uid: String,
    pub revision: String,
    pub image: String,
    /// The resources of the node's container, as the kubelet enforces them.
    pub resources: Value,
    /// The resources in the pod's spec.
    pub accepted_resources: Value,
    /// The `max_memory` setting that the node started with.
    pub max_memory: Option<u64>,
    /// The presets that the node started with.
    pub environments: Option<Environments>,
    /// The mounted version of the nodes' Secret.
    pub secret: Option<Arc<Holder>>,
    /// Name of its volume claim.
    pub claim: Option<String>,
    /// The annotation that records a resize.
    pub resizing: Option<String>,
    pub phase: Phase,
    pub ticks: u32,
    pub since: i64,
    pub was_ready: bool,
    /// The pod has been ready at least once.
    pub has_served: bool,
    pub surge: bool,
    pub zone: Option<String>,
    pub refreshed: Option<String>,
    /// When the pod's Kubernetes node was lost. From then on the pod is frozen.
    pub lost: Option<i64>,
}

impl Pod {
    /// Every visible change of the pod changes its version.
    pub fn version(&self) -> u64 {
        self.since as u64 * 10 + self.phase as u64 * 2 + u64::from(self.was_ready)
    }
}

/// Returns the memory limit in bytes.
pub fn memory_limit(resources: &Value) -> u64 {
    (quantity::thousandths(&resources["limits"]["memory"]).unwrap() / 1000) as u64
}

#[derive(Clone, Debug, Default)]
pub struct Kubernetes {
    pub children: BTreeMap<Child, Value>,
    /// The API server's responses to the operator's writes.
    pub stored: BTreeMap<Child, Arc<Value>>,
    /// The registry to which a mutating webhook rewrites all images.
    pub mirror: Option<String>,
    /// The memory limit that a policy gives the pod template.
    pub raised_memory: Option<&'static str>,
    pub pods: BTreeMap<u32, Pod>,
    pub arbiter: Option<ArbiterPod>,
    pub has_no_room_for_arbiter: bool,
    pub evicted_by_users: BTreeMap<u32, String>,
    /// Pods that are unschedulable.
    pub without_room: BTreeSet<u32>,
    /// The number of pods that a `ResourceQuota` allows. Of several missing pods, the highest is then created first.
    pub quota: Option<usize>,
    /// The number of pods that the Kubernetes nodes have room for.
    pub places: Option<usize>,
    pub secrets: Secrets,
    /// By the ordinal of their pod.
    pub claims: BTreeMap<u32, Claim>,
    /// Pods whose volume is on a machine that is gone.
    pub lost_volumes: BTreeSet<u32>,
    /// Pods whose volume was deleted.
    pub deleted_volumes: BTreeSet<u32>,
    /// Memory of the largest schedulable pod, in bytes. `None`: unlimited.
    pub room: Option<u64>,
    pub in_place: InPlace,
    pub revisions: BTreeMap<String, Revision>,
    next: u64,
    /// Written by `kubectl rollout restart`.
    restarted_at: Option<String>,
}

impl Kubernetes {
    pub fn ordinal(pod: &str) -> u32 {
        pod.strip_prefix(NAME).and_then(|rest| rest.strip_prefix('-')).unwrap().parse().unwrap()
    }

    fn fresh(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Patches a claim, expanding its volume immediately. Returns `None` if the claim is gone.
    pub fn patch_claim(&mut self, name: &str, patch: &Value) -> Option<String> {
        let (ordinal, claim) = self.claims.iter_mut().find(|(_, claim)| claim.name == name)?;
        if let Some(size) = patch["spec"]["resources"]["requests"]["storage"].as_str() {
            claim.requested = Some(Quantity(size.to_owned()));
            claim.capacity.clone_from(&claim.requested);
            return Some(format!("enlarge volume {ordinal} to {size}"));
        }
        let owner = &patch["metadata"]["ownerReferences"][0];
        let is_removed = owner["$patch"] == "delete";
        claim.owners = owner["uid"].as_str().filter(|_| !is_removed).map(str::to_owned).into_iter().collect();
        Some(format!("{} volume {ordinal}", if is_removed { "release" } else { "own" }))
    }

    /// Returns `None` if the claim has been replaced.
    pub fn delete_claim(&mut self, name: &str, uid: &str) -> Option<String> {
        let (&ordinal, _) = self.claims.iter().find(|(_, claim)| claim.name == name && claim.uid == uid)?;
        let is_used = self.pods.get(&ordinal).is_some_and(|pod| pod.claim.is_some() && pod.phase != Phase::Pending);
        assert!(!is_used, "{name} is deleted while its pod uses it");
        self.claims.remove(&ordinal);
        self.lost_volumes.remove(&ordinal);
        self.deleted_volumes.insert(ordinal);
        Some(format!("delete volume {ordinal}"))
    }

    /// The name of the claim for this pod, which is created if it is missing. `None` if the `StatefulSet` has no
    /// claims.
    fn claim_for(&mut self, ordinal: u32) -> Option<String> {
        let template = self.children[&Child::StatefulSet].pointer("/spec/volumeClaimTemplates/0")?;
        let size = template["spec"]["resources"]["requests"]["storage"].as_str().map(|size| Quantity(size.to_owned()));
        let name = format!("data-{NAME}-{ordinal}");
        if !self.claims.contains_key(&ordinal) {
            let uid = format!("claim-{}", self.fresh());
            let claim = Claim { name: name.clone(), uid, requested: size.clone(), capacity: size, ..Claim::default() };
            self.claims.insert(ordinal, claim);
        }
        Some(name)
    }

    /// Simulates server-side apply. Returns false on a resource version conflict.
    pub fn apply(&mut self, child: Child, manifest: &Value) -> bool {
        let old = self.children.get(&child).cloned();
        let given = manifest.pointer("/metadata/resourceVersion");
        let live_version = old.as_ref().and_then(|old| old.pointer("/metadata/resourceVersion"));
        if given.is_some() && given != live_version {
            return false;
        }
        let claims = |set: &Value| set.pointer("/spec/volumeClaimTemplates").cloned();
        assert!(old.as_ref().is_none_or(|old| claims(old) == claims(manifest)), "volumeClaimTemplates are immutable");
        let mut new = manifest.clone();
        if let Some(mirror) = self.mirror.as_ref().filter(|_| child == Child::StatefulSet) {
            let image = &mut new["spec"]["template"]["spec"]["containers"][0]["image"];
            let path = image.as_str().unwrap().trim_start_matches(mirror).to_owned();
            *image = json!(format!("{mirror}{path}"));
        }
        if let Some(limit) = self.raised_memory.filter(|_| child == Child::StatefulSet) {
            new["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"] = json!(limit);
        }
        let spec_changed = old.as_ref().is_none_or(|old| old["spec"] != new["spec"]);
        let generation =
            old.as_ref().map_or(0, |old| old["metadata"]["generation"].as_i64().unwrap()) + i64::from(spec_changed);
        new["metadata"]["generation"] = json!(generation);
        new["metadata"]["uid"] = json!(format!("{child:?}"));
        new["metadata"]["resourceVersion"] = json!(self.fresh().to_string());
        if child == Child::StatefulSet
            && let Some(at) = &self.restarted_at
        {
            new["spec"]["template"]["metadata"]["annotations"]["kubectl.kubernetes.io/restartedAt"] = json!(at);
        }
        if let Some(status) = old.and_then(|old| old.get("status").cloned()) {
            new["status"] = status;
        }
        self.stored.insert(child, Arc::new(new.clone()));
        self.children.insert(child, new);
        true
    }

    /// `kubectl rollout restart`.
    pub fn restart(&mut self) {
        let at = format!("t{}", self.fresh());
        self.restarted_at = Some(at.clone());
        let version = self.fresh();
        if let Some(set) = self.children.get_mut(&Child::StatefulSet) {
            set["spec"]["template"]["metadata"]["annotations"]["kubectl.kubernetes.io/restartedAt"] = json!(at);
            set["metadata"]["generation"] = json!(set["metadata"]["generation"].as_i64().unwrap() + 1);
            set["metadata"]["resourceVersion"] = json!(version.to_string());
        }
    }

    pub fn stateful_set(&self) -> Option<StatefulSet> {
        self.children.get(&Child::StatefulSet).map(|set| serde_json::from_value(set.clone()).unwrap())
    }

    pub fn budget(&self) -> Option<PodDisruptionBudget> {
        self.children.get(&Child::DisruptionBudget).map(|budget| serde_json::from_value(budget.clone()).unwrap())
    }

    pub fn replicas(&self) -> u32 {
        self.children.get(&Child::StatefulSet).map_or(0, |set| set["spec"]["replicas"].as_u64().unwrap() as u32)
    }

    fn template(&self) -> Option<(String, String)> {
        let template = &self.children.get(&Child::StatefulSet)?["spec"]["template"];
        let image = template["spec"]["containers"][0]["image"].as_str().unwrap().to_owned();
        Some((mizuya_operator::logic::drift::hash(template), image))
    }

    pub fn template_resources(&self) -> &Value {
        &self.children[&Child::StatefulSet]["spec"]["template"]["spec"]["containers"][0]["resources"]
    }

    fn has_room(&self, ordinal: u32, resources: &Value) -> bool {
        let is_held = self.without_room.contains(&ordinal) || self.lost_volumes.contains(&ordinal);
        let scheduled = self.pods.values().filter(|pod| pod.phase != Phase::Pending).count();
        let is_full = self.places.is_some_and(|places| scheduled >= places);
        !is_held && !is_full && self.room.is_none_or(|room| memory_limit(resources) <= room)
    }

    /// A value in the nodes' settings file.
    fn setting<T: FromStr>(&self, name: &str) -> Option<T> {
        let file = self.children.get(&Child::Settings)?["data"]["settings.yaml"].as_str()?;
        file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
    }

    pub fn is_ready(&self, ordinal: u32, nodes: &Nodes) -> bool {
        let runs = |pod: &Pod| pod.phase == Phase::Running && pod.lost.is_none();
        self.pods.get(&ordinal).is_some_and(runs) && nodes.is_serving(ordinal)
    }

    pub fn pod_states(&self, nodes: &Nodes) -> BTreeMap<u32, PodState> {
        let states = self.pods.iter().map(|(ordinal, pod)| {
            let running = matches!(pod.phase, Phase::Running | Phase::Terminating);
            let state = PodState {
                name: format!("{NAME}-{ordinal}"),
                uid: pod.uid.clone(),
                resource_version: pod.version().to_string(),
                address: running.then(|| format!("10.0.0.{ordinal}")),
                ready: self.is_ready(*ordinal, nodes),
                ready_changed_at: Timestamp::from_second(pod.since).ok(),
                terminating: pod.phase == Phase::Terminating,
                terminating_since: None,
                running,
                ever_ran: running,
                finished: false,
                handed_over: false,
                surge: pod.surge,
                revision: pod.revision.clone(),
                memory_limit: Some(memory_limit(&pod.accepted_resources)),
                resize: self.resize_of(pod),
                waiting: match pod.phase {
                    Phase::Pending if self.lost_volumes.contains(ordinal) => {
                        Some(("Unschedulable".to_owned(), VOLUME_ELSEWHERE.to_owned()))
                    }
                    Phase::Pending => Some(("Unschedulable".to_owned(), NO_ROOM.to_owned())),
                    Phase::CannotStart => Some(("ImagePullBackOff".to_owned(), "no such image".to_owned())),
                    _ => None,
                },
                sidecar: None,
                claim: pod.claim.clone(),
                kubernetes_node: (pod.phase != Phase::Pending).then(|| format!("machine-{ordinal}")),
                zone: pod.zone.clone(),
                refreshed: pod.refreshed.clone(),
            };
            (*ordinal, state)
        });
        states.collect()
    }

    fn resize_of(&self, pod: &Pod) -> Option<Resize> {
        let (revision, started_at) = pod.resizing.as_ref()?.split_once('/')?;
        let typed =
            |resources: &Value| ContainerResources::of(Some(&serde_json::from_value(resources.clone()).unwrap()));
        Some(Resize {
            revision: revision.to_owned(),
            started_at: started_at.parse().unwrap(),
            accepted: typed(&pod.accepted_resources),
            actual: typed(&pod.resources),
            infeasible: self.is_infeasible(pod).then(|| "Node didn't have enough capacity: memory".to_owned()),
        })
    }

    fn is_infeasible(&self, pod: &Pod) -> bool {
        self.room.is_some_and(|room| memory_limit(&pod.accepted_resources) > room)
    }

    /// Returns `None` if the pod has been replaced.
    pub fn resize(&mut self, name: &str, uid: &str, resources: &Value, annotation: &str) -> Option<String> {
        let ordinal = Self::ordinal(name);
        let pod = self.pods.get_mut(&ordinal).filter(|pod| pod.uid == uid)?;
        if self.in_place != InPlace::Refused {
            for (kind, amounts) in resources.as_object().unwrap() {
                for (name, amount) in amounts.as_object().unwrap() {
                    pod.accepted_resources[kind][name] = amount.clone();
                }
            }
        }
        pod.resizing = Some(annotation.to_owned());
        Some(format!("resize {ordinal}"))
    }

    /// Returns `None` if the pod has been replaced.
    pub fn finish_resize(&mut self, name: &str, uid: &str, revision: &str) -> Option<String> {
        let ordinal = Self::ordinal(name);
        let pod = self.pods.get_mut(&ordinal).filter(|pod| pod.uid == uid)?;
        revision.clone_into(&mut pod.revision);
        pod.resizing = None;
        Some(format!("finish the resize of {ordinal}"))
    }

    fn apply_resizes(&mut self, nodes: &mut Nodes) {
        if self.in_place == InPlace::Deferred {
            return;
        }
        let is_due = |pod: &Pod| pod.resources != pod.accepted_resources && !self.is_infeasible(pod);
        let due: Vec<u32> = self.pods.iter().filter(|(_, pod)| is_due(pod)).map(|(ordinal, _)| *ordinal).collect();
        for ordinal in due {
            let pod = self.pods.get_mut(&ordinal).unwrap();
            pod.resources = pod.accepted_resources.clone();
            let bytes = nodes.members.get(&ordinal).map_or(0, |member| member.bytes);
            assert!(bytes < memory_limit(&pod.resources), "pod {ordinal} is killed by a limit below its usage");
        }
    }

    /// Running nodes follow the lower of their cgroup's limit and the one in the settings file.
    fn follow_limits(&self, nodes: &mut Nodes) {
        if self.in_place == InPlace::IgnoredByNodes {
            return;
        }
        for (ordinal, pod) in self.pods.iter().filter(|(_, pod)| pod.phase == Phase::Running) {
            let limit = memory_limit(&pod.resources).min(self.setting("memory_limit").unwrap_or(u64::MAX));
            if let Some(member) = nodes.members.get_mut(ordinal) {
                member.max_bytes = mizuya_settings::memory::entries_budget(limit, pod.max_memory);
            }
        }
    }

    pub fn annotate_zone(&mut self, pod: &str, zone: &str) -> String {
        if pod == ARBITER_POD {
            self.arbiter.iter_mut().for_each(|pod| pod.zone = Some(zone.to_owned()));
        } else if let Some(pod) = self.pods.get_mut(&Self::ordinal(pod)) {
            pod.zone = Some(zone.to_owned());
        }
        format!("annotate {pod} with zone {zone}")
    }

    pub fn refresh(&mut self, pod: &str, value: &str) -> String {
        if pod == ARBITER_POD {
            if let Some(pod) = &mut self.arbiter {
                pod.refreshed = Some(value.to_owned());
                pod.secret = self.secrets.holders.get(&Child::SecuritySecret).cloned().or(pod.secret.take());
            }
        } else if let Some(pod) = self.pods.get_mut(&Self::ordinal(pod)) {
            pod.refreshed = Some(value.to_owned());
            pod.secret = self.secrets.holders.get(&Child::SecuritySecret).cloned().or(pod.secret.take());
        }
        format!("refresh {pod}")
    }

    /// A power failure of the pod's Kubernetes node. Kubernetes then deletes the pod, but its object stays.
    pub fn lose_node(&mut self, ordinal: u32, now: i64, nodes: &mut Nodes) {
        if let Some(pod) = self.pods.get_mut(&ordinal) {
            pod.phase = Phase::Terminating;
            pod.since = now;
            pod.lost = Some(now);
            nodes.crash(ordinal);
        }
    }

    /// `kubectl delete node`, or the taint `out-of-service`: Kubernetes removes the pod's object.
    pub fn give_up_node(&mut self, ordinal: u32) {
        self.pods.remove(&ordinal);
    }

    pub fn lost_pods(&self) -> Vec<u32> {
        self.pods.iter().filter(|(_, pod)| pod.lost.is_some()).map(|(ordinal, _)| *ordinal).collect()
    }

    /// Returns the Kubernetes nodes that are not ready, and since when.
    pub fn lost_nodes(&self) -> BTreeMap<String, Timestamp> {
        let lost =
            self.pods.iter().filter_map(|(ordinal, pod)| Some((ordinal, Timestamp::from_second(pod.lost?).ok()?)));
        lost.map(|(ordinal, since)| (format!("machine-{ordinal}"), since)).collect()
    }

    pub fn terminate(&mut self, ordinal: u32) {
        if self.pods.get(&ordinal).is_some_and(|pod| pod.phase == Phase::Pending) {
            self.pods.remove(&ordinal);
        }
        let now = self.now();
        if let Some(pod) = self.pods.get_mut(&ordinal)
            && pod.phase != Phase::Terminating
        {
            pod.phase = Phase::Terminating;
            pod.ticks = 0;
            pod.since = now;
        }
    }

    fn now(&self) -> i64 {
        self.pods.values().map(|pod| pod.since).max().unwrap_or(START)
    }

    /// `kubectl drain` tries to evict a pod. The API server refuses unless the budget's status is current and allows
    /// it.
    pub fn user_evicts(&mut self, ordinal: u32, nodes: &Nodes) -> bool {
        let Some(pod) = self.pods.get(&ordinal).filter(|pod| pod.phase == Phase::Running) else { return false };
        let uid = pod.uid.clone();
        if let Some(budget) = self.children.get_mut(&Child::DisruptionBudget) {
            let current = budget["status"]["observedGeneration"] == budget["metadata"]["generation"];
            let allowed = budget["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
            if !current || allowed <= 0 {
                return false;
            }
            budget["status"]["disruptionsAllowed"] = json!(allowed - 1);
            budget["status"]["disruptedPods"][format!("{NAME}-{ordinal}")] = json!("2026-01-01T00:00:00Z");
            self.assert_nobody_else_is_down(ordinal, nodes);
        }
        self.evicted_by_users.insert(ordinal, uid);
        self.terminate(ordinal);
        true
    }

    /// Asserts that evictions take down at most one pod at a time. A pod that never started does not count.
    pub fn assert_nobody_else_is_down(&self, ordinal: u32, nodes: &Nodes) {
        for (other, pod) in &self.pods {
            let gone =
                pod.has_served && pod.phase == Phase::Terminating || (pod.was_ready && !self.is_ready(*other, nodes));
            let wanted = *other < self.replicas();
            assert!(
                *other == ordinal || !gone || !wanted || pod.lost.is_some() || nodes.crashed.contains(other),
                "{ordinal} is evicted while {other} is away"
            );
        }
    }

    pub fn tick(&mut self, now: i64, nodes: &mut Nodes) {
        self.stateful_set_controller(now);
        self.kubelets(now, nodes);
        self.tick_arbiter(now, nodes);
        self.apply_resizes(nodes);
        self.follow_limits(nodes);
        self.disruption_controller(nodes);
    }

    fn stateful_set_controller(&mut self, now: i64) {
        let Some((revision, image)) = self.template() else { return };
        let set = &self.children[&Child::StatefulSet];
        self.revisions.entry(revision.clone()).or_insert_with(|| Revision::of(set).unwrap());
        let replicas = self.replicas();
        // The controller stops at the first pod that lacks a volume, because the API server refuses to add one.
        let has_claims = self.children[&Child::StatefulSet].pointer("/spec/volumeClaimTemplates/0").is_some();
        let lacks_volume = |pod: &Pod| has_claims && pod.claim.is_none() && pod.phase != Phase::Terminating;
        let refused = self.pods.range(..replicas).find(|(_, pod)| lacks_volume(pod)).map(|(ordinal, _)| *ordinal);
        let mut ordinals: Vec<u32> = (0..refused.unwrap_or(replicas)).collect();
        if self.quota.is_some() {
            ordinals.reverse();
        }
        for ordinal in ordinals {
            let claim = self.claim_for(ordinal);
            if !self.pods.contains_key(&ordinal) && self.has_quota_for_a_pod() {
                let pod = Pod {
                    uid: format!("pod-{}", self.fresh()),
                    revision: revision.clone(),
                    image: image.clone(),
                    resources: self.template_resources().clone(),
                    accepted_resources: self.template_resources().clone(),
                    max_memory: None,
                    environments: None,
                    secret: None,
                    claim,
                    resizing: None,
                    phase: if self.has_room(ordinal, self.template_resources()) {
                        Phase::Starting
                    } else {
                        Phase::Pending
                    },
                    ticks: 0,
                    since: now,
                    was_ready: false,
                    has_served: false,
                    surge: false,
                    zone: None,
                    refreshed: None,
                    lost: None,
                };
                self.pods.insert(ordinal, pod);
            }
        }
        let surplus: Vec<u32> = self.pods.keys().copied().filter(|ordinal| *ordinal >= replicas).collect();
        for ordinal in surplus.into_iter().filter(|_| refused.is_none()) {
            self.terminate(ordinal);
        }
        if let Some(set) = self.children.get_mut(&Child::StatefulSet) {
            let generation = set["metadata"]["generation"].clone();
            let status = json!({ "replicas": replicas, "observedGeneration": generation, "updateRevision": revision });
            if set.get("status") != Some(&status) {
                set["status"] = status;
                self.next += 1;
                set["metadata"]["resourceVersion"] = json!(self.next.to_string());
            }
        }
    }

    fn kubelets(&mut self, now: i64, nodes: &mut Nodes) {
        let ordinals: Vec<u32> = self.pods.keys().copied().collect();
        for ordinal in ordinals {
            let ready = self.is_ready(ordinal, nodes);
            let has_room = self.has_room(ordinal, &self.pods[&ordinal].resources);
            let max_memory = self.setting("max_memory");
            let environments =
                self.setting("environment").map(|it| Environments::new(it, self.setting("compatible_environment")));
            let secret = self.secrets.holders.get(&Child::SecuritySecret).cloned();
            let Some(pod) = self.pods.get_mut(&ordinal).filter(|pod| pod.lost.is_none()) else { continue };
            pod.ticks += 1;
            if secret.is_some() && (pod.phase == Phase::Starting || pod.ticks.is_multiple_of(SYNC_PERIOD)) {
                pod.secret = secret;
            }
            pod.has_served |= ready;
            if ready != pod.was_ready && pod.phase == Phase::Running {
                pod.was_ready = ready;
                pod.since = now;
            }
            match pod.phase {
                Phase::Pending if has_room => (pod.phase, pod.ticks) = (Phase::Starting, 0),
                Phase::Starting if pod.ticks >= 2 && pod.image.starts_with("bad") => {
                    pod.phase = Phase::CannotStart;
                    pod.since = now;
                }
                Phase::Starting if pod.ticks >= 2 && pod.secret.is_some() => {
                    pod.environments = environments;
                    pod.phase = Phase::Running;
                    pod.since = now;
                    pod.max_memory = max_memory;
                    nodes.start(
                        ordinal,
                        mizuya_settings::memory::entries_budget(memory_limit(&pod.resources), max_memory),
                    );
                }
                Phase::Terminating => {
                    nodes.stop(ordinal);
                    // A node hands its last copies over before it exits. The operator must not rely on that.
                    let is_drained_by_user = self.evicted_by_users.get(&ordinal) == Some(&pod.uid);
                    let hands_over = is_drained_by_user && !nodes.only_copies_of(ordinal).is_empty();
                    if pod.ticks >= if hands_over { 30 } else { 3 } {
                        nodes.ended(ordinal);
                        self.pods.remove(&ordinal);
                    }
                }
                _ => {}
            }
        }
    }

    fn disruption_controller(&mut self, nodes: &Nodes) {
        let ready = self.pods.iter().filter(|(ordinal, _)| self.is_ready(**ordinal, nodes)).count() as i64;
        let arbiter = self.observe_arbiter(nodes).pod;
        let ready = ready + i64::from(arbiter.as_ref().is_some_and(PodState::is_serving));
        let expected = i64::from(self.replicas()) + i64::from(arbiter.is_some());
        let still_there: Vec<String> = self
            .pods
            .iter()
            .filter(|(ordinal, pod)| {
                self.evicted_by_users.get(ordinal) == Some(&pod.uid) && pod.phase != Phase::Terminating
            })
            .map(|(ordinal, _)| format!("{NAME}-{ordinal}"))
            .collect();
        if let Some(budget) = self.children.get_mut(&Child::DisruptionBudget) {
            let most_away = budget["spec"]["maxUnavailable"].as_i64().unwrap();
            let disrupted: Value =
                still_there.iter().map(|name| (name.clone(), json!("2026-01-01T00:00:00Z"))).collect();
            budget["status"] = json!({
                "observedGeneration": budget["metadata"]["generation"],
                "currentHealthy": ready,
                "desiredHealthy": expected - most_away,
                "expectedPods": expected,
                // Kubernetes allows no disruption while no pod is expected, as while the StatefulSet is replaced.
                "disruptionsAllowed": if expected == 0 { 0 } else { (ready - (expected - most_away)).max(0) },
                "disruptedPods": disrupted,
            });
        }
    }
}
