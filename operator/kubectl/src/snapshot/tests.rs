//! The example from which the tests of `doctor` and `status` start.

use serde_json::{from_value, json};

use super::*;

impl Snapshot {
    /// Builds a healthy cache of three pods, after `change` has edited the JSON of `cache`, `pod` and `stats`. The last
    /// two belong to the first pod.
    pub(crate) fn example(change: impl FnOnce(&mut serde_json::Value)) -> Self {
        let healthy = json!({
            "cache": {
                "metadata": { "name": "shop", "namespace": "web", "generation": 1 },
                "spec": { "auth": {} },
                "status": { "observedGeneration": 1, "ready": "3/3", "endpoint": "shop.web.svc:3320", "conditions": [] },
            },
            "pod": {
                "metadata": { "creationTimestamp": "2026-01-01T00:00:00Z" },
                "spec": { "nodeName": "machine", "containers": [{ "name": "node", "resources": { "requests": { "memory": "256Mi" } } }] },
                "status": {
                    "conditions": [{ "type": "Ready", "status": "True" }],
                    "containerStatuses": [{ "name": "node", "state": { "running": {} } }],
                },
            },
            "stats": {
                "ready": true, "keys": 1000, "bytes": 16 << 20, "maxBytes": 160 << 20, "budgetBytes": 160 << 20,
                "connections": 4, "recentHits": 9000, "recentMisses": 1000,
                "traffic": { "commands": [{ "name": "get", "group": "read", "calls": 10_000 }] },
            },
        });
        let mut changed = healthy.clone();
        change(&mut changed);
        let pod = |(ordinal, source): (usize, &serde_json::Value)| {
            let mut pod: Pod = from_value(source["pod"].clone()).unwrap();
            pod.metadata.name = Some(format!("shop-{ordinal}"));
            let state = PodState::of(&pod);
            let stats = match source["stats"].as_str() {
                Some(error) => Err(error.to_owned()),
                None => Ok(from_value(source["stats"].clone()).unwrap()),
            };
            PodSnapshot { stats: state.running.then_some(stats), pod, state }
        };
        Self {
            at: "2026-01-01T01:00:00Z".parse().unwrap(),
            cache: from_value(changed["cache"].clone()).unwrap(),
            pods: [&changed, &healthy, &healthy].into_iter().enumerate().map(pod).collect(),
            events: from_value(changed["events"].clone()).unwrap_or_default(),
            scope: "-n web".to_owned(),
        }
    }
}
