//! Keeps one CacheCluster that fails to deserialize, for example with an out-of-range number or a value from a newer
//! version, from breaking the watch for all others. The error goes to its status, a warning event and the log.

use kube::{
    Client, Resource,
    runtime::{
        events::{Event as KubernetesEvent, EventType, Recorder},
        watcher::Event,
    },
};
use tracing::warn;

use super::{
    bounded::{Bounded, Unreadable},
    error_status::write_error,
};
use crate::crd::CacheCluster;

type Guarded = Bounded<CacheCluster>;

/// Passes a watch event on, unless its object fails to deserialize. Such an object is reported, and the store keeps its
/// last valid version.
pub async fn readable(event: Event<Guarded>, client: &Client, events: &Recorder) -> Option<Event<CacheCluster>> {
    match split(event) {
        Ok(event) => Some(event),
        Err(invalid) => {
            report(&invalid, client, events).await;
            None
        }
    }
}

fn split(event: Event<Guarded>) -> Result<Event<CacheCluster>, Box<Unreadable>> {
    Ok(match event {
        Event::Apply(object) => Event::Apply(object.parse()?),
        Event::InitApply(object) => Event::InitApply(object.parse()?),
        // The name is enough to remove the object from the store.
        Event::Delete(object) => Event::Delete(object.parse().unwrap_or_else(|invalid| placeholder(&invalid))),
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
    })
}

fn placeholder(invalid: &Unreadable) -> CacheCluster {
    CacheCluster { metadata: invalid.metadata.clone(), ..CacheCluster::default() }
}

async fn report(invalid: &Unreadable, client: &Client, events: &Recorder) {
    let name = invalid.metadata.name.as_deref();
    let namespace = invalid.metadata.namespace.as_deref();
    warn!(
        cluster = name,
        namespace,
        error = invalid.error,
        "cannot read this CacheCluster; correct it, or update the operator"
    );
    let text = format!("the operator cannot read this object ({}): correct it, or update the operator", invalid.error);
    if let (Some(namespace), Some(name)) = (namespace, name) {
        write_error(client, namespace, name, &text).await;
    }
    let event = KubernetesEvent {
        type_: EventType::Warning,
        reason: "Unreadable".to_owned(),
        note: Some(text),
        action: "Reconcile".to_owned(),
        secondary: None,
    };
    if let Err(error) = events.publish(&event, &placeholder(invalid).object_ref(&())).await {
        warn!(cluster = name, namespace, %error, "cannot publish an event");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(spec: &serde_json::Value) -> Guarded {
        let object = json!({
            "apiVersion": "cache.mizuya.dev/v1alpha1", "kind": "CacheCluster", "metadata": { "name": "a" }, "spec": spec,
        });
        serde_json::from_str(&object.to_string()).unwrap()
    }

    fn with_quorum(quorum: u64) -> Guarded {
        object(&json!({ "replication": { "memberCountQuorum": quorum } }))
    }

    #[test]
    fn an_unreadable_object_is_left_out_until_it_is_deleted() {
        assert!(matches!(split(Event::Apply(with_quorum(2))), Ok(Event::Apply(_))));
        let invalid = split(Event::Apply(with_quorum(5_000_000_000))).unwrap_err();
        assert!(invalid.error.contains("member_count_quorum"), "{}", invalid.error);
        assert!(split(Event::InitApply(with_quorum(5_000_000_000))).is_err());
        let Ok(Event::Delete(deleted)) = split(Event::Delete(with_quorum(5_000_000_000))) else {
            panic!("it is forgotten")
        };
        assert_eq!(deleted.metadata.name.as_deref(), Some("a"));
        let newer =
            split(Event::Apply(object(&json!({ "memory": { "eviction": "of-a-newer-version" } })))).unwrap_err();
        assert!(newer.error.contains("of-a-newer-version"), "{}", newer.error);
    }
}
