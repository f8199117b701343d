//! The store of one watch, which also maps each event to the clusters to reconcile.
//!
//! After a long interruption, a watch relists all objects, and the store keeps the old state until the list is
//! complete. No reconcile is triggered before that: it would not find a new cluster, and would drop it from the queue.
//!
//! Anybody can put the operator's labels on objects, so each namespace has a quota in each store (rule O37, isolation
//! of caches).

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use kube::runtime::{
    reflector::{self, ObjectRef, Store, store::Writer},
    watcher::Event,
};
use parking_lot::Mutex;
use tracing::warn;

use super::watched_object::Watched;
use crate::logic::names::ClusterName;

/// Bytes of one kind in one namespace: enough for a thousand caches, or about as many pods.
pub const QUOTA: usize = 8 << 20;

/// The namespaces of which some store has left out an object.
pub type Incomplete = Arc<Mutex<BTreeSet<String>>>;

/// Names of the objects of each cluster.
type Index = Arc<Mutex<HashMap<ClusterName, BTreeSet<String>>>>;

/// The read side of a store.
pub struct WatchStore<K: Watched> {
    pub objects: Store<K>,
    index: Index,
}

/// The write side of a [`WatchStore`].
pub struct StoreWriter<K: Watched> {
    objects: Writer<K>,
    index: Index,
    /// The weight of the stored objects, by namespace.
    usage: HashMap<String, usize>,
    incomplete: Incomplete,
}

/// Creates an empty store.
pub fn watch_store<K: Watched>(incomplete: Incomplete) -> (WatchStore<K>, StoreWriter<K>) {
    let (objects, writer) = reflector::store();
    let index = Index::default();
    (
        WatchStore { objects, index: index.clone() },
        StoreWriter { objects: writer, index, usage: HashMap::new(), incomplete },
    )
}

impl<K: Watched> WatchStore<K> {
    /// Looks up a cluster's objects in the index, without scanning other clusters. Only for kinds with
    /// [`Watched::IS_INDEXED`].
    pub fn of_cluster(&self, cluster: &ClusterName) -> Vec<Arc<K>> {
        let index = self.index.lock();
        let names = index.get(cluster).into_iter().flatten();
        names.filter_map(|name| self.objects.get(&ObjectRef::new(name).within(&cluster.namespace))).collect()
    }
}

impl<K: Watched> StoreWriter<K> {
    /// Applies a watch event, and returns the clusters whose objects have changed in a relevant way.
    pub fn apply(&mut self, event: &Event<K>) -> BTreeSet<ClusterName> {
        match event {
            Event::Init => self.usage.clear(),
            Event::Apply(object) | Event::Delete(object) => self.refund(object),
            Event::InitApply(_) | Event::InitDone => {}
        }
        match event {
            Event::Apply(object) | Event::InitApply(object) if !self.charge(object) => {
                if matches!(event, Event::Apply(_)) {
                    self.store(&Event::Delete(object.clone()));
                }
                object.cluster().into_iter().collect()
            }
            _ => self.store(event),
        }
    }

    /// Returns false if the object doesn't fit into its namespace's quota.
    fn charge(&mut self, object: &K) -> bool {
        let namespace = object.namespace().unwrap_or_default();
        let used = self.usage.entry(namespace.to_string()).or_default();
        let total = *used + object.weight();
        if total <= QUOTA {
            *used = total;
        } else if self.incomplete.lock().insert(namespace.to_string()) {
            warn!(%namespace, "too many objects have the operator's labels; reading this namespace without a cache");
        }
        total <= QUOTA
    }

    /// Takes the stored version of an object off its namespace's usage.
    fn refund(&mut self, object: &K) {
        let namespace = object.namespace().unwrap_or_default();
        let weight = self.objects.as_reader().get(&object.to_object_ref(())).map_or(0, |stored| stored.weight());
        if let Some(used) = self.usage.remove(&*namespace).filter(|used| *used > weight) {
            self.usage.insert(namespace.into_owned(), used - weight);
        }
    }

    fn store(&mut self, event: &Event<K>) -> BTreeSet<ClusterName> {
        let store = self.objects.as_reader();
        let shown = || match event {
            Event::Apply(object) | Event::Delete(object) => store.get(&object.to_object_ref(())).into_iter().collect(),
            Event::Init | Event::InitApply(_) => Vec::new(),
            Event::InitDone => store.state(),
        };
        let mut before: HashMap<_, _> = shown().into_iter().map(|object| (object.to_object_ref(()), object)).collect();
        self.objects.apply_watcher_event(event);
        let mut changed = BTreeSet::new();
        for now in shown() {
            let before = before.remove(&now.to_object_ref(()));
            if before.as_ref().is_none_or(|before| now.differs_from(before)) {
                changed.extend(before.and_then(|before| self.remove_from_index(&before)));
                changed.extend(self.add_to_index(&now));
            }
        }
        changed.extend(before.values().filter_map(|vanished| self.remove_from_index(vanished)));
        changed
    }

    /// Indexes an object, and returns the cluster that it belongs to.
    fn add_to_index(&self, object: &K) -> Option<ClusterName> {
        let cluster = object.cluster()?;
        if K::IS_INDEXED {
            self.index.lock().entry(cluster.clone()).or_default().insert(object.name()?.into_owned());
        }
        Some(cluster)
    }

    /// Removes an object from the index, and returns the cluster that it belonged to.
    fn remove_from_index(&self, object: &K) -> Option<ClusterName> {
        let cluster = object.cluster()?;
        let mut index = self.index.lock();
        if let Some(names) = index.get_mut(&cluster) {
            names.remove(object.name()?.as_ref());
            if names.is_empty() {
                index.remove(&cluster);
            }
        }
        Some(cluster)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn pod(name: &str, cluster: &str) -> Pod {
        let metadata =
            json!({ "name": name, "namespace": "shop", "labels": { "app.kubernetes.io/instance": cluster } });
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn cluster(name: &str) -> ClusterName {
        ClusterName::new(Some("shop"), name).unwrap()
    }

    #[test]
    fn a_new_list_wakes_clusters_when_the_store_shows_it() {
        let (store, mut writer) = watch_store(Incomplete::default());
        writer.apply(&Event::Apply(pod("same-0", "same")));
        writer.apply(&Event::Apply(pod("vanished-0", "vanished")));
        for event in [Event::Init, Event::InitApply(pod("same-0", "same")), Event::InitApply(pod("new-0", "new"))] {
            assert_eq!(writer.apply(&event), BTreeSet::new());
        }
        assert_eq!(writer.apply(&Event::InitDone), [cluster("new"), cluster("vanished")].into());
        assert_eq!(["same", "new", "vanished"].map(|name| store.of_cluster(&cluster(name)).len()), [1, 1, 0]);
    }

    #[test]
    fn a_namespace_has_a_quota_that_updates_and_deletions_give_back() {
        let incomplete = Incomplete::default();
        let (store, mut writer) = watch_store(incomplete.clone());
        let large = |name: &str| {
            let mut pod = pod(name, "a");
            pod.metadata.finalizers = Some(vec!["x".repeat(QUOTA / 10)]);
            pod
        };
        for event in [Event::Apply(large("0")), Event::Delete(large("0")), Event::Apply(pod("small", "a"))] {
            writer.apply(&event);
        }
        for name in ["1", "2", "1", "2"] {
            writer.apply(&Event::Apply(large(name)));
        }
        assert!(incomplete.lock().is_empty());

        assert_eq!(writer.apply(&Event::Apply(large("small"))), [cluster("a")].into());
        assert_eq!(store.of_cluster(&cluster("a")).len(), 2, "the outdated version is gone");
        let mut elsewhere = large("1");
        elsewhere.metadata.namespace = Some("other".to_owned());
        writer.apply(&Event::Apply(elsewhere));
        assert_eq!(*incomplete.lock(), ["shop".to_owned()].into());
    }

    #[test]
    fn each_cluster_finds_its_own_objects() {
        let (store, mut writer) = watch_store(Incomplete::default());
        let counts = || ["a", "b"].map(|name| store.of_cluster(&cluster(name)).len());
        assert_eq!(writer.apply(&Event::Apply(pod("a-0", "a"))), [cluster("a")].into());
        assert_eq!(writer.apply(&Event::Apply(pod("a-0", "a"))), BTreeSet::new());
        writer.apply(&Event::Apply(pod("a-1", "a")));
        assert_eq!(counts(), [2, 0]);
        assert_eq!(writer.apply(&Event::Apply(pod("a-1", "b"))), [cluster("a"), cluster("b")].into());
        assert_eq!(counts(), [1, 1]);
        assert_eq!(writer.apply(&Event::Delete(pod("a-0", "a"))), [cluster("a")].into());
        writer.apply(&Event::Delete(pod("a-1", "b")));
        assert!(store.index.lock().is_empty());
    }
}
