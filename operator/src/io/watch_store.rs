//! The store of one watch, which also maps each event to the clusters to reconcile.
//!
//! After a long interruption, a watch relists all objects, and the store keeps the old state until the list is
//! complete. No reconcile is triggered before that: it would not find a new cluster, and would drop it from the queue.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use kube::runtime::{
    reflector::{self, ObjectRef, Store, store::Writer},
    watcher::Event,
};
use parking_lot::Mutex;

use super::watched_object::Watched;
use crate::logic::names::ClusterName;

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
}

/// Creates an empty store.
pub fn watch_store<K: Watched>() -> (WatchStore<K>, StoreWriter<K>) {
    let (objects, writer) = reflector::store();
    let index = Index::default();
    (WatchStore { objects, index: index.clone() }, StoreWriter { objects: writer, index })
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
        let (store, mut writer) = watch_store();
        writer.apply(&Event::Apply(pod("same-0", "same")));
        writer.apply(&Event::Apply(pod("vanished-0", "vanished")));
        for event in [Event::Init, Event::InitApply(pod("same-0", "same")), Event::InitApply(pod("new-0", "new"))] {
            assert_eq!(writer.apply(&event), BTreeSet::new());
        }
        assert_eq!(writer.apply(&Event::InitDone), [cluster("new"), cluster("vanished")].into());
        assert_eq!(["same", "new", "vanished"].map(|name| store.of_cluster(&cluster(name)).len()), [1, 1, 0]);
    }

    #[test]
    fn each_cluster_finds_its_own_objects() {
        let (store, mut writer) = watch_store();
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
