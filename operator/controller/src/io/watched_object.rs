//! The form in which watch caches store objects, and the predicates that filter their changes.

use std::{borrow::Cow, sync::Arc};

use k8s_openapi::api::{
    core::v1::{PersistentVolumeClaim, Pod},
    events::v1::Event,
};
use kube::{
    ResourceExt,
    api::{DynamicObject, TypeMeta},
    discovery::ApiResource,
    runtime::reflector::Lookup,
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    crd::{CacheCluster, KIND},
    logic::{kept_fields, names::ClusterName, queue::Trigger, volumes::Claim},
};

/// A watched kind: which cluster an object belongs to, and which of its changes trigger a reconcile.
pub trait Watched: Lookup<DynamicType = ()> + Clone + Send + Sync + 'static {
    const TRIGGER: Trigger = Trigger::Objects;
    /// Whether objects are indexed by cluster, because their names can't be derived from the cluster's name.
    const IS_INDEXED: bool = false;

    /// Returns the cluster to reconcile when this object changes, if any.
    fn cluster(&self) -> Option<ClusterName>;

    /// Whether the difference from `before` could change the result of a reconcile.
    fn differs_from(&self, before: &Self) -> bool;

    /// Estimates the object's memory in bytes, which counts toward its namespace's quota.
    fn weight(&self) -> usize;
}

/// Estimates the memory of a parsed object from the length of its JSON.
fn parsed_weight(object: &impl Serialize) -> usize {
    serde_json::to_vec(object).map_or(0, |json| json.len()) * 4
}

/// A child as JSON text: as parsed JSON it would take ten times as much memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChild {
    namespace: String,
    name: String,
    cluster: Option<ClusterName>,
    json: Arc<str>,
}

impl StoredChild {
    pub fn new(mut object: DynamicObject, kind: &ApiResource) -> Self {
        object.metadata.managed_fields = None;
        // Items of a list response lack `apiVersion` and `kind`.
        object.types = Some(TypeMeta { api_version: kind.api_version.clone(), kind: kind.kind.clone() });
        let owner = object.owner_references().iter().find(|owner| owner.controller == Some(true) && owner.kind == KIND);
        let cluster = owner.and_then(|owner| ClusterName::new(object.metadata.namespace.as_deref(), &owner.name));
        Self {
            namespace: object.metadata.namespace.clone().unwrap_or_default(),
            name: object.metadata.name.clone().unwrap_or_default(),
            cluster,
            json: serde_json::to_string(&object).unwrap_or_default().into(),
        }
    }

    pub fn parse(&self) -> Result<Value, serde_json::Error> {
        serde_json::from_str(&self.json)
    }
}

impl Lookup for StoredChild {
    type DynamicType = ();

    fn kind((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn name(&self) -> Option<Cow<'_, str>> {
        Some(self.name.as_str().into())
    }

    fn namespace(&self) -> Option<Cow<'_, str>> {
        Some(self.namespace.as_str().into())
    }

    fn resource_version(&self) -> Option<Cow<'_, str>> {
        None
    }

    fn uid(&self) -> Option<Cow<'_, str>> {
        None
    }
}

impl Watched for StoredChild {
    fn cluster(&self) -> Option<ClusterName> {
        self.cluster.clone()
    }

    fn differs_from(&self, before: &Self) -> bool {
        self != before
    }

    fn weight(&self) -> usize {
        self.json.len()
    }
}

impl Watched for CacheCluster {
    const TRIGGER: Trigger = Trigger::Spec;

    fn cluster(&self) -> Option<ClusterName> {
        ClusterName::new(self.metadata.namespace.as_deref(), self.metadata.name.as_deref()?)
    }

    /// Ignores the status, which the operator writes itself.
    fn differs_from(&self, before: &Self) -> bool {
        let now = &self.metadata;
        let before = &before.metadata;
        now.uid != before.uid
            || now.generation != before.generation
            || now.annotations != before.annotations
            || now.managed_fields != before.managed_fields
    }

    /// A CacheCluster that is left out would not be reconciled. A `ResourceQuota` limits their number.
    fn weight(&self) -> usize {
        0
    }
}

impl Watched for Pod {
    const IS_INDEXED: bool = true;

    /// The owner of a pod is a `StatefulSet`, so the CacheCluster's name comes from a label.
    fn cluster(&self) -> Option<ClusterName> {
        ClusterName::new(self.metadata.namespace.as_deref(), self.labels().get("app.kubernetes.io/instance")?)
    }

    fn differs_from(&self, before: &Self) -> bool {
        kept_fields::pod_has_changed(before, self)
    }

    fn weight(&self) -> usize {
        parsed_weight(self)
    }
}

impl Watched for PersistentVolumeClaim {
    const IS_INDEXED: bool = true;

    fn cluster(&self) -> Option<ClusterName> {
        ClusterName::new(self.metadata.namespace.as_deref(), self.labels().get("app.kubernetes.io/instance")?)
    }

    fn differs_from(&self, before: &Self) -> bool {
        Claim::of(self) != Claim::of(before)
    }

    fn weight(&self) -> usize {
        parsed_weight(self)
    }
}

impl Watched for Event {
    const IS_INDEXED: bool = true;

    /// Only events about `StatefulSet`s are watched, and a `StatefulSet` has the name of its cluster.
    fn cluster(&self) -> Option<ClusterName> {
        let about = self.regarding.as_ref()?;
        ClusterName::new(about.namespace.as_deref(), about.name.as_deref()?)
    }

    /// Ignores repeats: each attempt to create a pod emits the same event.
    fn differs_from(&self, before: &Self) -> bool {
        self.note != before.note
    }

    fn weight(&self) -> usize {
        parsed_weight(self)
    }
}
