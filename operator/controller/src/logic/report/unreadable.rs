//! The status of a CacheCluster that can't be reconciled, because it or one of its objects can't be read.

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use mizuya_wire::Reason;
use serde_json::{Value, json};

use super::text_limits;

/// Returns `status` with the error in its conditions and everything else unchanged, or `None` if it already has the
/// error.
pub fn with_error(status: &Value, generation: Option<i64>, error: &str, now: Timestamp) -> Option<Value> {
    let error = text_limits::message(error);
    let mut changed = status.clone();
    changed["observedGeneration"] = json!(generation);
    let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    for (kind, value) in [("Ready", "False"), ("Reconciling", "False"), ("Stalled", "True")] {
        let known = conditions.iter().position(|condition| condition["type"] == kind);
        let known = known.map_or_default(|at| conditions.remove(at));
        let since = if known["status"] == value { known["lastTransitionTime"].clone() } else { json!(Time(now)) };
        conditions.push(json!({
            "type": kind,
            "status": value,
            "reason": Reason::Unreadable.as_str(),
            "message": error,
            "observedGeneration": generation,
            "lastTransitionTime": since,
        }));
    }
    changed["conditions"] = json!(conditions);
    (changed != *status).then_some(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_replaces_what_was_said_before_and_is_written_once() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let available = json!({ "type": "Available", "status": "True" });
        let status = json!({ "ready": "3/3", "conditions": [{ "type": "Ready", "status": "True" }, available] });
        let changed = with_error(&status, Some(2), "cannot read Secret users", at(1)).unwrap();
        assert_eq!((&changed["ready"], &changed["conditions"][0]), (&json!("3/3"), &available));
        let ready = &changed["conditions"][1];
        assert_eq!((&ready["status"], &ready["message"]), (&json!("False"), &json!("cannot read Secret users")));
        assert_eq!(changed["conditions"][3]["status"], "True");
        assert_eq!(with_error(&changed, Some(2), "cannot read Secret users", at(9)), None);
        let other = with_error(&changed, Some(2), "cannot read Secret certificate", at(9)).unwrap();
        assert_eq!(other["conditions"][1]["lastTransitionTime"], ready["lastTransitionTime"]);
    }
}
