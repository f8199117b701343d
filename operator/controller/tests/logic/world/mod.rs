//! A simulated environment for the planner: one CacheCluster, a Kubernetes that reacts one step later, cache nodes that
//! hold copies of partitions, and users who scale, restart and drain. It checks that the operator never removes a pod
//! with data.
//!
//! One `tick` is about a second. Random choices come from a seed, so that a failing run can be repeated.

pub mod arbiter;
pub mod kubernetes;
pub mod nodes;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::{
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{FieldsV1, ManagedFieldsEntry},
    },
    jiff::Timestamp,
};
use kubernetes::{Kubernetes, Phase};
use mizuya_operator::{
    crd::{CacheCluster, CacheClusterSpec, OperatorFacts, Resources},
    logic::{
        names::{Child, Identity, LATE_ZONE_REVISION, MANAGER, ROTATED_AT_ANNOTATION},
        observed::{
            Credentials, Diagnosis, KubernetesState, NodeReplies, Observed,
            diagnosis::{Subject, Warning},
            exited_processes,
            node_sizes::{self, Size},
            nodes::NodeReply,
        },
        plan::{
            Plan, plan,
            progress::ClusterProgress,
            rotation,
            step::{KubernetesWrite, NodeCall, Step},
        },
        report::{ApplyOutcome, report},
    },
};
use mizuya_wire::admin::{MemberState, StatusReply};
use nodes::Nodes;
use serde_json::{Value, json};

pub const NAME: &str = "quickstart";
pub const NAMESPACE: &str = "default";
pub const START: i64 = 1_800_000_000;
/// How long a test waits for a step, in simulated time.
const STEP_TIMEOUT_SECONDS: i64 = 600;

/// `spec.resources` with this memory limit.
pub fn memory(limit: &str) -> Resources {
    Resources { limits: [("memory".to_owned(), Quantity(limit.to_owned()))].into(), ..Resources::default() }
}

/// A size for the spec, such as `1.5Gi`.
pub fn quantity(text: &str) -> Quantity {
    Quantity(text.to_owned())
}

/// A small random number generator with a seed.
#[derive(Clone, Debug)]
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    pub fn roll(&mut self, below: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % below.max(1)
    }
}

#[derive(Clone, Debug)]
pub struct World {
    pub cluster: CacheCluster,
    pub kubernetes: Kubernetes,
    pub nodes: Nodes,
    pub now: i64,
    pub operator: OperatorFacts,
    /// Every step that was carried out, as text such as `cordon 2`.
    pub story: Vec<String>,
    /// Members that do not answer the operator, until this time.
    pub silent: BTreeMap<u32, i64>,
    pub writes: usize,
    /// Zones by Kubernetes node, as far as the operator may read them.
    pub zones: BTreeMap<String, String>,
    /// Sizes of the Kubernetes nodes, as far as the operator may read them.
    pub node_sizes: BTreeSet<Size>,
    /// The facts derived from user-provided Secrets.
    pub credentials: Credentials,
    /// Events that say why a pod was not created.
    pub warnings: BTreeMap<Subject, Warning>,
}

impl World {
    pub fn new(spec: CacheClusterSpec) -> Self {
        let mut cluster = CacheCluster::new(NAME, spec);
        cluster.metadata.namespace = Some(NAMESPACE.into());
        cluster.metadata.uid = Some("cluster-uid".into());
        cluster.metadata.generation = Some(1);
        let mut world = Self {
            cluster,
            kubernetes: Kubernetes::default(),
            nodes: Nodes::default(),
            now: START,
            operator: OperatorFacts {
                node_image: "node:1".into(),
                namespace: "mizuya-system".into(),
                reads_nodes: false,
                ..OperatorFacts::default()
            },
            story: Vec::new(),
            silent: BTreeMap::new(),
            writes: 0,
            zones: BTreeMap::new(),
            node_sizes: BTreeSet::new(),
            credentials: Credentials::default(),
            warnings: BTreeMap::new(),
        };
        world.somebody_applies(&json!({ "f:spec": { "f:replicas": {} } }));
        world
    }

    /// A cluster of this size that is ready and in steady state.
    pub fn settled(replicas: i32) -> Self {
        Self::settled_with(CacheClusterSpec { replicas, ..CacheClusterSpec::default() })
    }

    /// A cluster with this spec that is ready and in steady state.
    pub fn settled_with(spec: CacheClusterSpec) -> Self {
        let mut world = Self::new(spec);
        world.run_until_rest(120);
        world.story.clear();
        world
    }

    /// A cluster in steady state whose entries take this share of its memory.
    pub fn filled(replicas: i32, memory_limit: &str, percent: u64) -> Self {
        let resources = Some(memory(memory_limit));
        let mut world = Self::settled_with(CacheClusterSpec { replicas, resources, ..CacheClusterSpec::default() });
        world.nodes.is_kept_full = true;
        world.run(1);
        world.nodes.is_kept_full = false;
        world.nodes.weight = world.nodes.weight * percent / 100;
        world.run(1);
        world
    }

    /// The steps in the story that begin with one of these words.
    pub fn steps(&self, words: &[&str]) -> Vec<&str> {
        self.story.iter().map(String::as_str).filter(|step| words.iter().any(|word| step.starts_with(word))).collect()
    }

    /// Server-side apply by a user who then owns these fields and no others.
    pub fn somebody_applies(&mut self, fields: &Value) {
        self.cluster.metadata.managed_fields = Some(vec![ManagedFieldsEntry {
            manager: Some("agent".into()),
            operation: Some("Apply".into()),
            fields_v1: Some(FieldsV1(fields.clone())),
            ..ManagedFieldsEntry::default()
        }]);
    }

    /// A write through `/scale`. It takes `spec.replicas` from its owners; if there are none, it records no owner.
    pub fn scale(&mut self, manager: &str, replicas: i32) {
        let owners = self.cluster.metadata.managed_fields.get_or_insert_default();
        let mut had_owner = false;
        for fields in owners.iter_mut().filter_map(|owner| owner.fields_v1.as_mut()) {
            had_owner |= fields.0["f:spec"].as_object_mut().unwrap().remove("f:replicas").is_some();
        }
        owners.extend(had_owner.then(|| ManagedFieldsEntry {
            manager: Some(manager.into()),
            subresource: Some("scale".into()),
            fields_v1: Some(FieldsV1(json!({ "f:spec": { "f:replicas": {} } }))),
            ..ManagedFieldsEntry::default()
        }));
        self.edit(|spec| spec.replicas = replicas);
    }

    /// `kubectl delete --cascade=orphan`, and a new CacheCluster of the same name.
    pub fn replace_without_children(&mut self, spec: CacheClusterSpec) {
        let former = std::mem::replace(&mut self.cluster, CacheCluster::new(NAME, spec));
        self.cluster.metadata = former.metadata;
        self.cluster.metadata.uid = Some("another-uid".into());
        self.cluster.metadata.generation = Some(1);
        let labels = json!(Identity::of(&self.cluster).labels());
        for child in self.kubernetes.children.values_mut() {
            child["metadata"]["labels"] = labels.clone();
            child["metadata"].as_object_mut().unwrap().remove("ownerReferences");
        }
        self.kubernetes.stored.clear();
    }

    /// Annotates the CacheCluster with the present time.
    pub fn ask_for_rotation(&mut self) {
        let annotations = self.cluster.metadata.annotations.get_or_insert_default();
        annotations.insert(ROTATED_AT_ANNOTATION.to_owned(), self.now.to_string());
    }

    /// `kubectl delete secret`.
    pub fn delete_secret(&mut self, child: Child) {
        self.kubernetes.children.remove(&child);
        self.kubernetes.secrets.delete(child);
    }

    /// Whether any two nodes that run could open a new connection.
    pub fn nodes_accept_each_other(&self) -> bool {
        let running = self.kubernetes.pods.values().filter(|pod| pod.phase == Phase::Running && pod.lost.is_none());
        let arbiter = self.kubernetes.arbiter.iter().filter(|pod| pod.phase == Phase::Running);
        let secrets: Vec<_> = running.map(|pod| &pod.secret).chain(arbiter.map(|pod| &pod.secret)).flatten().collect();
        secrets.iter().all(|one| secrets.iter().all(|other| one.can_talk_to(other, self.now)))
    }

    /// A user edits the spec.
    pub fn edit(&mut self, change: impl FnOnce(&mut CacheClusterSpec)) {
        change(&mut self.cluster.spec);
        self.cluster.metadata.generation = self.cluster.metadata.generation.map(|g| g + 1);
    }

    /// Observes as `io::observe` does, but from this world.
    pub fn observe(&self) -> Observed {
        let random = (self.now % 7) as u32;
        let id = Identity::of(&self.cluster);
        let mut kubernetes = KubernetesState {
            cluster: self.cluster.clone(),
            children: self.kubernetes.children.clone(),
            stored: self.kubernetes.stored.clone(),
            stateful_set: self.kubernetes.stateful_set().filter(|set| id.controls(&set.metadata)),
            disruption_budget: self.kubernetes.budget().filter(|budget| id.controls(&budget.metadata)),
            pods: self.kubernetes.pod_states(&self.nodes),
            arbiter: self.kubernetes.observe_arbiter(&self.nodes),
            zones: self.zones.clone(),
            daemon_set: None,
            due_secrets: BTreeMap::new(),
            secrets: self.kubernetes.secrets.observed.clone(),
            volume_claims: self.kubernetes.claims.values().cloned().collect(),
            revisions: self.kubernetes.revisions.clone(),
            assigns_groups: false,
            has_default_password: false,
            foreign_claim: None,
        };
        let to_read = kubernetes.revisions_to_read();
        kubernetes.revisions.retain(|name, _| to_read.contains(name));
        let first = self.ask(&kubernetes, kubernetes.nodes_to_poll(random));
        let mut nodes = NodeReplies::new(Identity::of(&self.cluster), first);
        nodes.extend(self.ask(&kubernetes, kubernetes.more_nodes_to_poll(&nodes, &self.credentials)));
        let of_arbiter = self.kubernetes.arbiter.as_ref().and_then(|pod| pod.secret.as_ref());
        nodes.of_arbiter = of_arbiter
            .map(|secret| Ok(StatusReply { secrets: secret.fingerprint.clone().into(), ..StatusReply::default() }));
        let now = Timestamp::from_second(self.now).unwrap();
        let mut exited = exited_processes::unreachable_incarnations(&nodes);
        exited.retain(|incarnation| exited_processes::cannot_have_a_process(kubernetes.pods.get(&incarnation.member)));
        let diagnosis = Diagnosis {
            lost_nodes: self.kubernetes.lost_nodes(),
            warnings: self.warnings.clone(),
            node_sizes: if node_sizes::are_needed(&kubernetes) { self.node_sizes.clone() } else { BTreeSet::new() },
            ..Diagnosis::default()
        };
        Observed {
            kubernetes,
            nodes,
            exited,
            diagnosis,
            credentials: self.credentials.clone(),
            operator: self.operator.clone(),
            now,
            random,
        }
        .with_effective_max_age()
    }

    fn ask(&self, kubernetes: &KubernetesState, ordinals: BTreeSet<u32>) -> BTreeMap<u32, NodeReply> {
        let is_silent = |ordinal: u32| {
            let is_lost = self.kubernetes.pods.get(&ordinal).is_some_and(|pod| pod.lost.is_some());
            is_lost || self.silent.get(&ordinal).is_some_and(|until| *until > self.now)
        };
        let reply = |ordinal: u32| {
            if is_silent(ordinal) {
                return (ordinal, Err("timed out".to_owned()));
            }
            let pod = &self.kubernetes.pods[&ordinal];
            let operator = self.kubernetes.secrets.holders.get(&Child::OperatorSecret).zip(pod.secret.as_ref());
            let Some((_, node)) = operator.filter(|(operator, node)| operator.can_talk_to(node, self.now)) else {
                return (ordinal, Err("invalid peer certificate".to_owned()));
            };
            let mut reply = self.nodes.reply(ordinal, &self.cluster, self.kubernetes.is_ready(ordinal, &self.nodes));
            if reply.settings_revision.is_empty() {
                kubernetes.settings_revision().unwrap_or_default().clone_into(&mut reply.settings_revision);
            }
            reply.secrets = node.fingerprint.clone().into();
            reply.environment = pod.environments.map_or_default(|it| it.to_string());
            (ordinal, Ok(reply))
        };
        ordinals.into_iter().map(reply).collect()
    }

    /// What the operator would do now.
    pub fn decide(&self) -> (Observed, Plan) {
        let observed = self.observe();
        let decided = plan(&observed);
        (observed, decided)
    }

    /// Runs one reconcile, in which the operator dies after `at_most` steps.
    pub fn reconcile(&mut self, at_most: usize) -> Plan {
        let (observed, decided) = self.decide();
        self.apply(&observed, &decided, at_most);
        decided
    }

    pub fn apply(&mut self, observed: &Observed, decided: &Plan, at_most: usize) {
        let mut done = Vec::new();
        for step in decided.steps.iter().take(at_most) {
            if !self.step(step) {
                return; // a conflict: the next reconcile observes again
            }
            self.writes += 1;
            done.push(step.clone());
        }
        if at_most < decided.steps.len() {
            return;
        }
        let report = report(observed, decided, &ApplyOutcome { done, failure: None });
        if self.cluster.status.as_ref() != Some(&report.status) {
            self.writes += 1;
            self.cluster.status = Some(report.status);
        }
    }

    /// Executes one step as the API server and the nodes would. Returns false on a conflict.
    fn step(&mut self, step: &Step) -> bool {
        let text = match step {
            Step::Kubernetes(write) => self.write(write),
            Step::Node(call) => Some(self.call(call)),
        };
        let is_done = text.is_some();
        self.story.extend(text);
        is_done
    }

    /// Returns `None` on a conflict.
    fn write(&mut self, write: &KubernetesWrite) -> Option<String> {
        let text = match write {
            KubernetesWrite::WriteSecret { change, resource_version } => {
                let present = self.kubernetes.secrets.observed.get(&change.target());
                (present.map(|secret| &secret.resource_version) == resource_version.as_ref()).then_some(())?;
                let id = Identity::of(&self.cluster);
                let observed = self.observe();
                self.kubernetes.secrets.write(*change, &id, rotation::request(&observed), self.now);
                let metadata = || json!({ "metadata": { "ownerReferences": [id.owner()] } });
                self.kubernetes.children.entry(change.target()).or_insert_with(metadata);
                format!("secret {change:?}")
            }
            KubernetesWrite::WriteClientSecret(child) => format!("secret {child:?}"),
            KubernetesWrite::PatchClaim { claim, patch } => self.kubernetes.patch_claim(claim, patch)?,
            KubernetesWrite::DeleteClaim { claim, uid } => self.kubernetes.delete_claim(claim, uid)?,
            KubernetesWrite::ApplyChild { child, manifest, .. } => {
                self.kubernetes.apply(*child, manifest).then_some(())?;
                let budget = manifest.pointer("/spec/maxUnavailable").filter(|_| *child == Child::DisruptionBudget);
                match budget {
                    Some(budget) => format!("budget {budget}"),
                    None => format!("apply {child:?}"),
                }
            }
            KubernetesWrite::AdoptChild { child, .. } => {
                let owner = json!([Identity::of(&self.cluster).owner()]);
                self.kubernetes.children.get_mut(child).unwrap()["metadata"]["ownerReferences"] = owner;
                format!("adopt {child:?}")
            }
            KubernetesWrite::DeleteChild { child, .. } => {
                self.kubernetes.children.remove(child);
                format!("delete {child:?}")
            }
            KubernetesWrite::LowerReplicas { to: 0, manifest } => {
                self.kubernetes.apply(Child::StatefulSet, manifest).then_some(())?;
                "stop".to_owned()
            }
            KubernetesWrite::LowerReplicas { to, manifest } => {
                let only_copies = self.nodes.only_copies_of(*to);
                assert!(only_copies.is_empty(), "pod {to} is removed and has the only copy of {only_copies:?}");
                self.kubernetes.apply(Child::StatefulSet, manifest).then_some(())?;
                format!("lower to {to}")
            }
            KubernetesWrite::CorrectScale { replicas } => {
                self.scale(MANAGER, *replicas as i32);
                format!("scale to {replicas}")
            }
            KubernetesWrite::EvictPod { pod, uid, resource_version } => self.evict(pod, uid, resource_version)?,
            KubernetesWrite::ResizePod { pod, uid, resources, annotation } => {
                self.kubernetes.resize(pod, uid, &json!(resources), annotation)?
            }
            KubernetesWrite::FinishResize { pod, uid, revision } => {
                self.kubernetes.finish_resize(pod, uid, revision)?
            }
            KubernetesWrite::RemoveHandedOverLabel { pod, .. } => format!("return {pod} to the budget"),
            KubernetesWrite::LabelSurgePod { pod, is_surge_pod, .. } => {
                self.kubernetes.pods.get_mut(&Kubernetes::ordinal(pod))?.surge = *is_surge_pod;
                format!("label {pod} as surge pod: {is_surge_pod}")
            }
            KubernetesWrite::OutdateForZone { pod, .. } => {
                self.kubernetes.pods.get_mut(&Kubernetes::ordinal(pod))?.revision = LATE_ZONE_REVISION.into();
                format!("outdate {pod}")
            }
            KubernetesWrite::RefreshFiles { pod, value, .. } => self.kubernetes.refresh(pod, value),
            KubernetesWrite::AnnotateZone { pod, zone, .. } => self.kubernetes.annotate_zone(pod, zone),
        };
        Some(text)
    }

    fn evict(&mut self, pod: &str, uid: &str, resource_version: &str) -> Option<String> {
        if pod == kubernetes::ARBITER_POD {
            self.kubernetes.terminate_arbiter(self.now);
            return Some("evict the arbiter".to_owned());
        }
        let ordinal = Kubernetes::ordinal(pod);
        let found = self.kubernetes.pods.get(&ordinal)?;
        if found.uid != uid || found.version().to_string() != resource_version {
            return None;
        }
        let is_alone = self.kubernetes.pods.len() == 1;
        if found.phase == Phase::Running && !is_alone {
            if self.nodes.is_serving(ordinal) {
                assert_eq!(self.nodes.primaries(ordinal), 0, "{pod} is evicted and still has primaries");
                let needs_arbiter = self.nodes.members.len() == 2 && self.nodes.quorum() == 2;
                assert!(!needs_arbiter || self.nodes.arbiter != Some(MemberState::Away), "{pod} ends the quorum");
            }
            self.kubernetes.assert_nobody_else_is_down(ordinal, &self.nodes);
        }
        self.kubernetes.terminate(ordinal);
        Some(format!("evict {ordinal}"))
    }

    fn call(&mut self, call: &NodeCall) -> String {
        match call {
            NodeCall::Cordon { member } => self.nodes.cordon(*member),
            NodeCall::Uncordon { member } => self.nodes.uncordon(*member),
            NodeCall::Drain { member, intent } => self.nodes.drain(*member, *intent),
            NodeCall::Forget { member } => {
                let pod = self.kubernetes.pods.get(member);
                self.nodes.forget(*member, pod.is_some_and(|pod| pod.lost.is_none()))
            }
            NodeCall::ForgetArbiter => {
                self.nodes.set_arbiter(None);
                "forget the arbiter".to_owned()
            }
            NodeCall::Close => "close".to_owned(),
            NodeCall::ApplySettings(settings) => self.nodes.apply_settings(*settings),
            NodeCall::ReportEnded(run) => self.nodes.report_ended(*run),
        }
    }

    /// Advances the simulation by one second.
    pub fn tick(&mut self) {
        self.now += 1;
        self.kubernetes.tick(self.now, &mut self.nodes);
        self.nodes.tick(&self.cluster, self.kubernetes.replicas());
    }

    pub fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.reconcile(usize::MAX);
            self.tick();
        }
    }

    /// Runs until the operator has executed this step.
    pub fn run_until(&mut self, step: &str) {
        self.run_until_state(&format!("the step '{step}'"), |world| world.story.iter().any(|done| done == step));
    }

    pub fn run_until_state(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        let deadline = self.now + STEP_TIMEOUT_SECONDS;
        while !is_reached(self) {
            assert!(self.now < deadline, "waited in vain for {what}: {:?}", self.story);
            self.run(1);
        }
    }

    /// Runs until the operator has been idle for ten seconds.
    pub fn run_until_rest(&mut self, most: usize) {
        let mut quiet = 0;
        for _ in 0..most {
            let before = self.writes;
            let decided = self.reconcile(usize::MAX);
            self.tick();
            quiet = if self.writes == before && decided.progress == ClusterProgress::Complete { quiet + 1 } else { 0 };
            if quiet >= 10 {
                return;
            }
        }
        let (_, decided) = self.decide();
        panic!(
            "no rest after {most} s: {:?} {:?}, {} nodes are desired\n{}\n{:?}\n{:?}",
            decided.progress,
            decided.steps,
            decided.replicas,
            self.story.join("\n"),
            self.nodes,
            self.kubernetes.pods
        );
    }

    /// Asserts the invariants of a cluster in steady state.
    pub fn assert_healthy(&self) {
        let replicas = self.observe().kubernetes.desired_replicas();
        let (_, decided) = self.decide();
        assert_eq!(decided.steps, [], "the plan of a cluster at rest is empty");
        assert_eq!(self.kubernetes.replicas(), replicas);
        assert_eq!(self.kubernetes.pods.len() as u32, replicas);
        assert!(self.nodes.all_active(replicas), "{:#?}", self.nodes);
        let is_pair = replicas == 2 && Child::Arbiter.is_part_of(&self.cluster.spec) && !self.nodes.are_old;
        assert_eq!(self.nodes.arbiter.filter(|_| replicas > 0), is_pair.then_some(MemberState::Active));
        let budget = self.observe().kubernetes.current_max_unavailable();
        assert_eq!(budget, (replicas > 1).then_some(1));
    }
}
