//! Renders the desired state of the objects that a CacheCluster owns (its children). Each kind with more than a
//! few fields has its own file. A field that is null is left out.

pub mod arbiter;
pub mod config_map;
pub mod disruption_budget;
pub mod invalidation;
pub mod loads;
pub mod network_policy;
pub mod pod_additions;
pub mod pod_size;
pub mod pod_template;
pub mod secrets;
pub mod services;
pub mod stateful_set;

use std::collections::BTreeSet;

use k8s_openapi::{
    api::core::v1::PodTemplateSpec,
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::LabelSelectorRequirement},
};
use mizuya_settings::Environments;
use serde::Serialize;
use serde_json::{Value, json};

use self::disruption_budget::Budget;
use super::{
    drift,
    names::{Child, Identity, RESOURCES_ANNOTATION, TEMPLATE_ANNOTATION, TEMPLATE_VERSION_ANNOTATION},
    quantity,
};
use crate::crd::{CacheCluster, NOT_A_SIZE, OperatorFacts};

/// Everything that the children are rendered from.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent decisions of the plan")]
pub struct DesiredState<'a> {
    pub cluster: &'a CacheCluster,
    /// Names and labels derived from the CacheCluster.
    pub id: Identity,
    /// `spec.replicas` of the `StatefulSet`. Higher than the user asked for while a scale-down is in progress.
    pub replicas: i32,
    /// Number of pods before the cache was stopped, until it serves again.
    pub stopped_replicas: Option<u32>,
    /// Number of pods without the surge pod, which is also that pod's ordinal. Set before the pod is added.
    pub surged_from: Option<u32>,
    /// Whether `replicas` omits pods that wait for room, until the pod of a member has been replaced.
    pub is_lowered_for_room: bool,
    /// Number of members that the settings file lists as peers. Pods that are still stopping count too.
    pub peers: u32,
    /// Number of pods before a scale-up, until the added pods have joined.
    pub former_size: Option<u32>,
    /// Whether the cache needs an arbiter (rule O42, arbiter).
    pub has_arbiter: bool,
    /// Whether the arbiter's `StatefulSet` asks for a pod.
    pub runs_arbiter: bool,
    /// Image of the nodes.
    pub image: String,
    /// At most [`pod_template::NEWEST_VERSION`].
    pub template_version: u32,
    /// `None` if the cache has no disruption budget.
    pub budget: Option<Budget>,
    /// `spec.environment`, plus the previous value during a transition.
    pub environments: Environments,
    /// The `hash_seed` of the nodes' settings.
    pub hash_seed: u64,
    /// The cluster whose keys are on the volumes.
    pub stored_cluster_id: Option<&'a str>,
    /// Removing `spec.auth` leaves the cache with a generated password, instead of none.
    pub has_default_password: bool,
    /// A reduced memory limit that running nodes must get under before their pods are resized (rule O12).
    pub memory_limit: Option<u64>,
    /// Whether a volume may have a snapshot from before `storage.encryptionSecretName`.
    pub adds_encryption: bool,
    /// Size of each volume, if the spec asks for volumes.
    pub volume_size: Quantity,
    /// The platform gives the pods their `fsGroup` (rule O38, user IDs).
    pub assigns_groups: bool,
    /// `host:port` of the database and of the other caches that `spec.postgres.loads` connects to.
    pub load_servers: &'a BTreeSet<String>,
    /// How the operator was installed.
    pub operator: &'a OperatorFacts,
}

/// Why a child cannot be rendered, or the nodes would refuse their settings. The text names the field and how to fix
/// it.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct RenderError(pub String);

/// Converts the size in the spec's field `field`, if it is set. The API server also accepts sizes that are too large,
/// or have too many decimals.
pub fn bytes(field: &str, size: Option<&Quantity>) -> Result<Option<u64>, RenderError> {
    let convert = |size: &Quantity| {
        quantity::bytes(size).ok_or_else(|| RenderError(format!("{field}: '{}' {NOT_A_SIZE}", size.0)))
    };
    size.map(convert).transpose()
}

impl DesiredState<'_> {
    /// Renders the child's manifest, with a hash of its rendered fields. Returns `None` for Secrets, and for a child
    /// that must not exist.
    pub fn render(&self, child: Child) -> Result<Option<Value>, RenderError> {
        let mut json = match child {
            Child::ArbiterService | Child::Arbiter if !self.has_arbiter => return Ok(None),
            Child::ArbiterService => arbiter::service(self),
            Child::Arbiter => arbiter::stateful_set(self, &self.pod_template()?),
            _ if !child.is_part_of(&self.cluster.spec) => return Ok(None),
            Child::OperatorSecret
            | Child::SecuritySecret
            | Child::Password
            | Child::ClientAuthority
            | Child::ClientCertificate
            | Child::Connection => return Ok(None),
            // The accounts have no rights, and their tokens are not mounted by default.
            Child::ServiceAccount | Child::InvalidationAccount => json!({
                "apiVersion": "v1",
                "kind": "ServiceAccount",
                "metadata": self.id.metadata(child),
                "automountServiceAccountToken": false,
            }),
            Child::Settings => json!(config_map::render(self)?),
            Child::PeersService => services::peers(self),
            Child::ClientService => services::client(self),
            Child::OriginsService => services::origins(self),
            Child::NetworkPolicy => network_policy::render(self),
            Child::InvalidationPolicy => network_policy::of_invalidation(self),
            Child::DaemonSet if self.replicas == 0 => return Ok(None),
            // The nodes of `placement.perNode` share no keys, so Kubernetes' own rolling update is safe.
            Child::DaemonSet => {
                let selector = json!({ "matchLabels": self.id.labels() });
                self.id.manifest(child, &json!({ "selector": selector, "template": self.pod_template()? }))
            }
            Child::StatefulSet => stateful_set::render(self, &self.pod_template()?),
            Child::Invalidation => match &self.cluster.spec.postgres {
                Some(spec) => invalidation::deployment(self, spec),
                None => return Ok(None),
            },
            Child::DisruptionBudget => match self.budget {
                Some(budget) => disruption_budget::render(self, budget),
                None => return Ok(None),
            },
        };
        remove_nulls(&mut json);
        if child.is_workload() {
            json["metadata"]["annotations"][TEMPLATE_VERSION_ANNOTATION] = self.template_version.to_string().into();
            json["metadata"]["annotations"][TEMPLATE_ANNOTATION] =
                template_hash(json["spec"]["template"].clone()).into();
            json["metadata"]["annotations"][RESOURCES_ANNOTATION] =
                json["spec"]["template"]["spec"]["containers"][0]["resources"].to_string().into();
        }
        Ok(Some(drift::with_rendered_hash(json)))
    }

    /// Renders the pod template with the user's additions.
    fn pod_template(&self) -> Result<PodTemplateSpec, RenderError> {
        let mut template = pod_template::render(self)?;
        if let Some(additions) = &self.cluster.spec.pod_template {
            pod_additions::add(&mut template, &self.id, additions)?;
        }
        Ok(template)
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Returns null for an empty list or map.
fn unless_empty(items: &impl Serialize) -> Value {
    Some(json!(items)).filter(|items| *items != json!([]) && *items != json!({})).into()
}

fn without_label(label: &str) -> LabelSelectorRequirement {
    LabelSelectorRequirement { key: label.to_owned(), operator: "DoesNotExist".to_owned(), values: None }
}

/// Hashes a pod template without the node container's resource amounts, which can be resized in place.
fn template_hash(mut template: Value) -> String {
    let resources = template["spec"]["containers"][0]["resources"].as_object_mut().into_iter().flatten();
    for (_, amount) in resources.filter_map(|(_, amounts)| amounts.as_object_mut()).flatten() {
        amount.take();
    }
    drift::hash(&template)
}
