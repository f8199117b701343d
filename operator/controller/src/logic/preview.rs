//! Previews the effects of a spec change before it is applied (rule O36, previews).
//!
//! `status.plan` and `kubectl mizuya plan` both show the result. It describes the first reconcile of the real planner,
//! and predicts later steps with the planner's own checks.
//!
//! The previous spec is not known. To find what breaks clients, deletes data or weakens a guarantee, the submodules
//! compare the objects that exist with those that the plan writes.

mod access;
mod durability;
mod keys;
mod risks;

use std::collections::BTreeSet;

use mizuya_settings::{Environments, Settings, credentials::DEFAULT_USER, invalidation, memory};
use mizuya_wire::{Reason, sizing::is_settled, wording::counted};
use serde_json::Value;

use self::risks::{Diff, Risks};
use super::{
    children,
    names::{Child, RESOURCES_ANNOTATION, TEMPLATE_ANNOTATION},
    observed::{
        Observed,
        resize::{ContainerResources, Revision},
    },
    plan::{
        self, Plan,
        capacity::{self, ClusterSize},
        client_secrets, environment,
        progress::ClusterProgress,
        refused_resources::memory_budget_of,
        step::{KubernetesWrite, NodeCall, SecretChange, Step},
        surge,
        volume_changes::claim_templates_differ,
    },
    quantity::{human_readable, rough_time},
};
use crate::crd::{ChangeKind, LoadedRows, PlannedChange};
use mizuya_wire::{sizing::curve::Curve, wording::percent};

/// Bytes per second that one node is assumed to send or receive. `make bench-transfer` measures the real rate.
const TRANSFER_RATE: u64 = 100 << 20;
/// Seconds for a pod to stop and start, apart from its data.
const RESTART_SECONDS: u64 = 15;

/// Returns the effects that the observed spec would have if it were not paused. Empty if the cache matches it.
pub fn preview(observed: &Observed) -> Vec<PlannedChange> {
    let mut observed = observed.clone();
    let kubernetes = &mut observed.kubernetes;
    kubernetes.cluster.spec.paused = false;
    // A new generation alone would count as a change of the settings file.
    kubernetes.cluster.metadata.generation = kubernetes.settings_generation();
    // The first reconcile only generates the password or certificate. The second has the changes.
    if client_secrets::generating(&observed).is_some() {
        observed.credentials.problem = None;
        if observed.credentials.users.is_empty() {
            observed.credentials.users.insert(DEFAULT_USER.to_owned());
        }
    }
    let plan = plan::plan(&observed);
    let preview = Preview { observed: &observed, plan: &plan };
    let blocked = preview.blocked();
    if plan.invalid_spec.is_some() {
        return blocked.into_iter().collect();
    }
    if matches!(plan.progress, ClusterProgress::InProgress { reason: Reason::Adopting, .. }) {
        let message = "adopts what a deleted CacheCluster of this name left, and then applies the differences. To \
                       preview those, apply the manifest with paused: true first";
        return vec![change(ChangeKind::Start, message)];
    }
    let risks = preview.risks(blocked.as_ref());
    if let Some(start_or_stop) = preview.start_or_stop() {
        let first = [blocked.unwrap_or(start_or_stop)];
        return first.into_iter().chain(risks.into_changes()).chain(preview.database()).collect();
    }
    let capacity =
        [preview.later_check(), preview.moves(), preview.misses()].map(|it| it.filter(|_| blocked.is_none()));
    let others = [preview.database(), preview.live(), preview.pods(&risks)].into_iter().chain(capacity).flatten();
    blocked.into_iter().chain(risks.into_changes()).chain(others).chain(preview.later_stop()).collect()
}

/// Returns the size of the largest value that a node with this memory for entries accepts.
pub fn max_value_bytes(max_bytes: u64) -> u64 {
    max_bytes.min(memory::VALUE.of(max_bytes) as u64)
}

fn change(kind: ChangeKind, message: impl Into<String>) -> PlannedChange {
    PlannedChange { kind, message: message.into() }
}

struct Preview<'a> {
    observed: &'a Observed,
    plan: &'a Plan,
}

impl Preview<'_> {
    /// Returns the cluster's size before and after the change. `None` if the cache is unclustered, or either size has
    /// no nodes.
    fn cluster_sizes(&self) -> Option<(ClusterSize, ClusterSize)> {
        let kubernetes = &self.observed.kubernetes;
        let before = ClusterSize { nodes: kubernetes.current_replicas(), budget: kubernetes.template_memory_budget()? };
        let after = ClusterSize { nodes: self.plan.replicas, budget: self.memory_budget() };
        (kubernetes.is_clustered() && before.nodes > 0 && after.nodes > 0).then_some((before, after))
    }

    /// Returns each node's memory for entries after the change. What a policy has added to the template is expected to
    /// stay, unless the spec's memory falls.
    fn memory_budget(&self) -> u64 {
        let kubernetes = &self.observed.kubernetes;
        let wanted = memory_budget_of(&kubernetes.cluster.spec);
        let applied = kubernetes.spec_with_current_resources().map(|spec| memory_budget_of(&spec));
        let kept = kubernetes.template_memory_budget().filter(|_| applied <= Some(wanted));
        wanted.max(kept.unwrap_or_default())
    }

    fn blocked(&self) -> Option<PlannedChange> {
        let refused_restart = surge::refused_restart(self.observed).filter(|_| self.changes(TEMPLATE_ANNOTATION));
        if let ClusterProgress::Blocked { reason, message } = refused_restart.as_ref().unwrap_or(&self.plan.progress) {
            return Some(change(ChangeKind::Blocked, format!("{reason}: {message}")));
        }
        // The planner would only check the scale-down after the new template is applied, so check it here.
        let (_, after) = self.cluster_sizes().filter(|(before, after)| after.nodes < before.nodes)?;
        let shortfall = capacity::check(self.observed, after).err()?;
        Some(change(ChangeKind::Blocked, format!("ScaleInBlocked: {shortfall}")))
    }

    /// Returns a child as it is and as the plan leaves it. Null stands for one that doesn't exist.
    fn child(&self, wanted: Child) -> Diff<&Value> {
        let old = self.observed.kubernetes.children.get(&wanted).unwrap_or(&Value::Null);
        let written = self.plan.steps.iter().find_map(|step| match step {
            Step::Kubernetes(KubernetesWrite::ApplyChild { child, manifest, .. }) if *child == wanted => Some(manifest),
            Step::Kubernetes(KubernetesWrite::DeleteChild { child, .. }) if *child == wanted => Some(&Value::Null),
            _ => None,
        });
        Diff { old, new: written.unwrap_or(old) }
    }

    /// Returns the nodes' settings as they are and as the plan leaves them. `None` for a cache without any.
    fn settings(&self) -> Diff<Option<Settings>> {
        let file = self.child(Child::Settings).map(|config_map| &config_map["data"][children::config_map::FILE]);
        file.map(|file| Some(Settings::load(file.as_str()?).ok()?.settings))
    }

    /// Returns the invalidation pod's settings as they are and as the plan leaves them.
    fn invalidation(&self) -> Diff<Option<invalidation::Settings>> {
        let file = self.child(Child::Settings).map(|config_map| &config_map["data"][children::invalidation::FILE]);
        file.map(|file| serde_yaml_ng::from_str(file.as_str()?).ok())
    }

    /// Says that the preflight has yet to count the keys of a new rule, if they could block the change.
    fn later_check(&self) -> Option<PlannedChange> {
        let (before, after) = self.cluster_sizes()?;
        let Diff { old: Some(old), new: Some(new) } = &self.settings() else { return None };
        let prefixes = keys::newly_protected(Diff { old, new });
        let is_smaller = after.nodes < before.nodes
            || after.budget < before.budget
            || self.present_copies(before).is_some_and(|copies| after.copies(self.observed) > copies);
        (is_smaller && after.is_full(self.observed) && !prefixes.is_empty()).then(|| {
            let message = format!(
                "loads the new eviction rules first ({}). If the keys that they protect don't fit into {}, the cache \
                 keeps its capacity (ScaleInBlocked). To know that in advance, apply the rules alone first",
                prefixes.join(", "),
                human_readable(after.capacity(self.observed))
            );
            change(ChangeKind::Live, message)
        })
    }

    fn risks(&self, blocked: Option<&PlannedChange>) -> Risks {
        let kubernetes = &self.observed.kubernetes;
        let mut risks = Risks::default();
        let settings = self.settings();
        // A new cache has nothing to lose.
        let Diff { old: Some(old), new: Some(new) } = &settings else { return risks };
        let settings = Diff { old, new };
        access::of_settings(&mut risks, settings, &self.observed.credentials.users);
        keys::of_settings(&mut risks, settings);
        durability::of_settings(&mut risks, settings);
        let streams = self.invalidation();
        if let Some(old) = &streams.old {
            keys::of_invalidation(&mut risks, old, streams.new.as_ref());
        }
        let service = self.child(Child::ClientService);
        if !service.old.is_null() {
            access::of_service(&mut risks, service);
        }
        let has_same_servers = !settings.changes(|it| (&it.origins, &it.loads));
        access::of_policy(&mut risks, self.child(Child::NetworkPolicy), has_same_servers);

        let running = kubernetes.surged_from().unwrap_or_else(|| kubernetes.current_replicas());
        let before = if running > 0 { running } else { kubernetes.stopped_replicas().unwrap_or(self.plan.replicas) };
        // A stop and a blocked scale-down remove no member.
        let keeps_members = self.plan.replicas == 0 || blocked.is_some();
        let after = if keeps_members { before.max(self.plan.replicas) } else { self.plan.replicas };
        if before > 0 && old.is_clustered() && new.is_clustered() {
            durability::of_quorums(&mut risks, &kubernetes.id(), settings, Diff { old: before, new: after });
        }
        durability::of_volumes(&mut risks, kubernetes, if self.plan.replicas == 0 { 0 } else { after });
        self.add_risks_of_pods(&mut risks);
        risks
    }

    fn add_risks_of_pods(&self, risks: &mut Risks) {
        let kubernetes = &self.observed.kubernetes;
        let spec = &kubernetes.cluster.spec;
        let Some(pod) = kubernetes.current_pod_spec() else { return };
        durability::of_placement(risks, pod, spec);
        let id = self.observed.id();
        let is_replaced = |volume: &str, secret: Option<String>| {
            let mounted = pod.volumes.iter().flatten().find(|it| it.name == volume);
            let mounted = mounted.and_then(|volume| volume.secret.as_ref()?.secret_name.as_ref());
            mounted.zip(secret).is_some_and(|(old, new)| *old != new)
        };
        let mut roll = risks.of(ChangeKind::Roll);
        let has_new_users = is_replaced("users", spec.auth.as_ref().map(|auth| id.users_secret(auth)));
        roll.breaks(has_new_users, "only the passwords in the new Secret are accepted");
        let has_new_certificate = is_replaced("tls", spec.tls.as_ref().map(|tls| id.tls_secret(tls)));
        roll.breaks(has_new_certificate, "clients must trust the CA of the certificate in the new Secret");
        let Some(old) = kubernetes.template_memory_budget() else { return };
        let largest = Diff { old, new: self.memory_budget() }.map(max_value_bytes);
        let text = format!("values above {} are refused", human_readable(largest.new));
        risks.of(ChangeKind::Resize).breaks(largest.new < largest.old, &text);
        let collection = Diff { old, new: self.memory_budget() }.map(|it| memory::COLLECTION.of(it) as u64);
        let text = format!("hashes, sets and lists can't grow beyond {}", human_readable(collection.new));
        let is_lower = collection.new < collection.old && collection.old > largest.old;
        risks.of(ChangeKind::Resize).breaks(is_lower, &text);
    }

    fn start_or_stop(&self) -> Option<PlannedChange> {
        let kubernetes = &self.observed.kubernetes;
        let keys = if kubernetes.cluster.spec.storage.is_some() && kubernetes.current_volume_size().is_some() {
            "the keys stay on the volumes"
        } else {
            "all keys are lost"
        };
        match (kubernetes.current_replicas(), self.plan.replicas) {
            (0, 1..) if kubernetes.cluster.spec.placement.per_node => {
                Some(change(ChangeKind::Start, "starts a pod on each Kubernetes node"))
            }
            (0, replicas @ 1..) => Some(change(ChangeKind::Start, format!("starts {}", counted(replicas, "pod")))),
            (current @ 1.., 0) => Some(change(ChangeKind::Stop, format!("stops {}; {keys}", counted(current, "pod")))),
            _ => None,
        }
    }

    /// A cache that gets volumes with its stop keeps running until every pod has one (rule O32, stopping).
    fn later_stop(&self) -> Option<PlannedChange> {
        let is_deferred = self.observed.kubernetes.cluster.spec.replicas == 0 && self.plan.replicas > 0;
        let message = format!("then stops {}; the keys stay on the new volumes", counted(self.plan.replicas, "pod"));
        is_deferred.then(|| change(ChangeKind::Stop, message))
    }

    /// Mentions the SQL that the invalidation pod's role is usually not allowed to run.
    fn database(&self) -> Option<PlannedChange> {
        let kubernetes = &self.observed.kubernetes;
        let before = self.invalidation().old;
        let Some(postgres) = &kubernetes.cluster.spec.postgres else {
            let message = format!(
                "stops reading the publication {}; `kubectl mizuya sql --cleanup` with the previous manifest prints \
                 the SQL that drops it",
                before?.publication
            );
            return Some(change(ChangeKind::Database, message));
        };
        let publication = children::invalidation::publication(&self.observed.id().name, postgres);
        let before = before.filter(|before| before.publication == publication);
        let is_watched = |name: &String| before.iter().flat_map(|before| &before.tables).any(|it| it.name == *name);
        let is_loaded = |rows: &&LoadedRows| {
            let mut loaded = before.iter().flat_map(|before| &before.loads);
            loaded.any(|it| it.table == rows.table && it.key.to_string() == rows.key && it.columns == rows.columns)
        };
        let watched = postgres.invalidated_tables().iter().map(|table| &table.name).filter(|name| !is_watched(name));
        let loaded = postgres.loads.iter().flat_map(|loads| &loads.rows).filter(|rows| !is_loaded(rows));
        let new: BTreeSet<&str> = watched.chain(loaded.map(|rows| &rows.table)).map(String::as_str).collect();
        (!new.is_empty()).then(|| {
            let message = format!(
                "needs {} in the publication {publication}; first, the owner has to run the SQL that \
                 `kubectl mizuya sql` prints",
                Vec::from_iter(new).join(", ")
            );
            change(ChangeKind::Database, message)
        })
    }

    fn live(&self) -> Option<PlannedChange> {
        let name = self.observed.id().name;
        let is_shown = |child: &Child| !child.is_workload() && *child != Child::DisruptionBudget;
        let describe = |step: &Step| match step {
            Step::Node(NodeCall::ApplySettings(_)) => {
                Some("changes the replication factor, the quorums or readFrom".to_owned())
            }
            Step::Kubernetes(write) => match write {
                KubernetesWrite::ApplyChild { child: Child::Settings, .. } => {
                    Some("updates the nodes' settings".to_owned())
                }
                KubernetesWrite::ApplyChild { child, changed_field, .. } if is_shown(child) => Some(format!(
                    "{} {}",
                    if changed_field.is_some() { "updates" } else { "creates" },
                    child.describe(&name)
                )),
                KubernetesWrite::DeleteChild { child, .. } if is_shown(child) => {
                    Some(format!("deletes {}", child.describe(&name)))
                }
                KubernetesWrite::PatchClaim { .. } => Some("changes the size or retention of the volumes".to_owned()),
                KubernetesWrite::DeleteClaim { claim, .. } => Some(format!("deletes the volume {claim}")),
                KubernetesWrite::WriteSecret { change: SecretChange::Trust, .. } => {
                    Some("rotates the certificates".to_owned())
                }
                _ => None,
            },
            Step::Node(_) => None,
        };
        let mut parts: Vec<String> = self.plan.steps.iter().filter_map(describe).collect();
        parts.dedup();
        (!parts.is_empty()).then(|| change(ChangeKind::Live, parts.join(", ")))
    }

    /// The `StatefulSet` or `DaemonSet` as the plan writes it.
    fn workload(&self) -> Option<&Value> {
        self.plan.steps.iter().find_map(|step| match step {
            Step::Kubernetes(KubernetesWrite::ApplyChild { child, manifest, .. }) if child.is_workload() => {
                Some(manifest)
            }
            _ => None,
        })
    }

    /// Whether the plan gives this annotation of the workload another value.
    fn changes(&self, annotation: &str) -> bool {
        let new = self.workload().and_then(|manifest| manifest["metadata"]["annotations"][annotation].as_str());
        new.is_some_and(|new| Some(new) != self.observed.kubernetes.workload_annotation(annotation))
    }

    fn pods(&self, risks: &Risks) -> Option<PlannedChange> {
        let kubernetes = &self.observed.kubernetes;
        let spec = &kubernetes.cluster.spec;
        let staying = kubernetes.current_replicas().min(self.plan.replicas);
        let has_new_template = self.changes(TEMPLATE_ANNOTATION);
        let changes_volumes = claim_templates_differ(kubernetes, spec)
            && kubernetes.current_volume_size().is_some() != spec.storage.is_some();
        let present = ContainerResources::of(kubernetes.current_container()?.resources.as_ref());
        let has_new_resources = self.changes(RESOURCES_ANNOTATION)
            && self.workload().and_then(Revision::of).is_some_and(|new| !present.include(&new.resources));
        let pods = if has_new_template || changes_volumes || (has_new_resources && spec.placement.per_node) {
            staying
        } else if has_new_resources {
            let pods = counted(staying, "pod");
            return Some(change(
                ChangeKind::Resize,
                format!("resizes {pods} in place, or replaces them where Kubernetes can't"),
            ));
        } else {
            kubernetes.outdated_pods()?.range(..staying).count() as u32
        };
        let Environments { nearest, farthest } = environment::environments(self.observed);
        let times = if nearest == farthest { "" } else { " twice" };
        let shrinks = self.cluster_sizes().is_some_and(|(before, after)| {
            let copies = self.present_copies(before).unwrap_or_else(|| before.copies(self.observed));
            let capacity = after.capacity(self.observed);
            capacity < before.budget * u64::from(before.nodes) / u64::from(copies)
                && capacity < self.bytes() / u64::from(copies)
        });
        let keys = match kubernetes.is_clustered() {
            false => "each starts empty",
            true if risks.delete_data() || shrinks => "each hands its keys over",
            true => "no key is lost",
        };
        let per_pod = RESTART_SECONDS + self.bytes() / u64::from(staying.max(1)) / TRANSFER_RATE;
        let time = rough_time(per_pod * u64::from(pods) * if nearest == farthest { 1 } else { 2 });
        (pods > 0).then(|| {
            change(
                ChangeKind::Roll,
                format!("replaces {}{times}, one at a time; {keys}; takes {time}", counted(pods, "pod")),
            )
        })
    }

    /// Bytes of all entries with their copies.
    fn bytes(&self) -> u64 {
        let members = self.observed.nodes.newest_reply().into_iter().flat_map(|reply| &reply.members);
        members.filter_map(|member| member.totals).map(|totals| totals.bytes).sum()
    }

    fn present_copies(&self, before: ClusterSize) -> Option<u32> {
        Some(self.observed.nodes.newest_reply()?.settings?.factor.min(before.nodes).max(1))
    }

    fn moves(&self) -> Option<PlannedChange> {
        let (before, after) = self.cluster_sizes()?;
        let copies = self.present_copies(before).unwrap_or_else(|| before.copies(self.observed));
        let new_copies = after.copies(self.observed);
        if before.nodes == after.nodes && copies == new_copies {
            return None;
        }
        // Estimate the share of the entries that the remaining nodes already have and keep. Everything else moves.
        let share = |copies: u32, cluster_size: ClusterSize| f64::from(copies) / f64::from(cluster_size.nodes);
        let kept = f64::from(before.nodes.min(after.nodes)) * share(copies, before).min(share(new_copies, after));
        let moved = self.bytes() as f64 / f64::from(copies) * (f64::from(new_copies) - kept);
        let message = format!(
            "goes from {} to {}, with {} of each key; moves about {} in {}",
            before.nodes,
            counted(after.nodes, "node"),
            counted(new_copies, "copy"),
            human_readable(moved as u64),
            rough_time(moved as u64 / TRANSFER_RATE)
        );
        Some(change(ChangeKind::Move, message))
    }

    fn misses(&self) -> Option<PlannedChange> {
        let (before, after) = self.cluster_sizes()?;
        let copies = u64::from(self.present_copies(before)?);
        let present = before.budget * u64::from(before.nodes) / copies;
        let capacity = after.capacity(self.observed);
        let windows = &self.observed.nodes.newest_reply()?.sizing_windows;
        let caveat = if is_settled(windows) { "" } else { ", by an early estimate" };
        let curve = Curve::of(windows).filter(|_| capacity != present);
        let estimate = curve.and_then(|curve| {
            let then = curve.miss_ratio_at(f64::from(curve.nodes()) * capacity as f64 / present as f64)?;
            Some(format!(
                "{} of reads would miss instead of {}{caveat}",
                percent(then),
                percent(curve.present_miss_ratio())
            ))
        });
        let evicted = (self.bytes() / copies).checked_sub(capacity).filter(|_| capacity < present);
        let evicted = evicted.map(|bytes| format!("about {} of entries are evicted", human_readable(bytes)));
        let parts: Vec<String> = evicted.into_iter().chain(estimate).collect();
        (!parts.is_empty()).then(|| change(ChangeKind::Misses, parts.join("; ")))
    }
}
