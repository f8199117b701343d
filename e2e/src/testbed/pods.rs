//! The state of pods.

use k8s_openapi::api::core::v1::Pod;

/// Whether a pod is ready and not being deleted.
pub fn is_up(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.into_iter().any(|condition| condition.type_ == "Ready" && condition.status == "True");
    ready && pod.metadata.deletion_timestamp.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(ready: &str) -> Pod {
        let pod = serde_json::json!({
            "metadata": { "name": "a" },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn a_pod_that_is_being_deleted_is_down_although_it_is_ready() {
        assert!(is_up(&pod("True")));
        let mut deleted = pod("True");
        deleted.metadata.deletion_timestamp = serde_json::from_value("2026-01-01T00:00:00Z".into()).unwrap();
        assert!(!is_up(&deleted));
        assert!(!is_up(&pod("False")));
    }
}
