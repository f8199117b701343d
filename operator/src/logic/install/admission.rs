//! Admission policies that protect data from well-meant commands such as `kubectl scale statefulset`.
//!
//! - Only the operator may lower the replicas of a cache's `StatefulSet` (rule O7, leader and live reads).
//! - Only the operator may set the label that excludes a pod from the disruption budget.

use serde_json::{Value, json};

use super::{Install, labels};
use crate::logic::names::{HANDED_OVER_LABEL, MANAGER};

/// Two policies with their bindings.
pub(super) fn policies(install: &Install) -> Vec<Value> {
    let operator = format!("request.userInfo.username == 'system:serviceaccount:{}:{MANAGER}'", install.namespace);
    let managed = format!("app.kubernetes.io/managed-by={MANAGER}");
    let lowering = "mizuya-only-the-operator-lowers-replicas";
    let policy = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingAdmissionPolicy",
        "metadata": { "name": lowering, "labels": labels() },
        "spec": {
            "failurePolicy": "Fail",
            "matchConstraints": { "resourceRules": [{
                "apiGroups": ["apps"],
                "apiVersions": ["v1"],
                "operations": ["UPDATE"],
                "resources": ["statefulsets", "statefulsets/scale"],
            }] },
            // An object of the subresource `scale` has no labels, but a selector.
            "matchConditions": [{
                "name": "managed",
                "expression": format!(
                    "has(request.subResource) && request.subResource == 'scale' ? oldObject.?status.?selector.orValue('').contains('{managed}') : \
                     oldObject.metadata.?labels[?'app.kubernetes.io/managed-by'].orValue('') == '{MANAGER}'"
                ),
            }],
            "validations": [{
                "expression": format!("object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) || {operator}"),
                "message": "the nodes hold data, which only the operator can move away before it removes them: lower spec.replicas of the CacheCluster instead",
            }],
        },
    });
    let labelling = "mizuya-only-the-operator-hands-over";
    let has = |object: &str| format!("{object}.metadata.?labels[?'{HANDED_OVER_LABEL}'].hasValue()");
    let label_policy = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingAdmissionPolicy",
        "metadata": { "name": labelling, "labels": labels() },
        "spec": {
            "failurePolicy": "Fail",
            "matchConstraints": { "resourceRules": [{
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "operations": ["UPDATE"],
                "resources": ["pods"],
            }] },
            "matchConditions": [{ "name": "adds-the-label", "expression": format!("{} && !{}", has("object"), has("oldObject")) }],
            "validations": [{
                "expression": operator,
                "message": format!("the label {HANDED_OVER_LABEL} excludes a pod from the disruption budget; only the operator may set it, after it has drained the node"),
            }],
        },
    });
    vec![policy, binding(lowering), label_policy, binding(labelling)]
}

fn binding(policy: &str) -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": { "name": policy, "labels": labels() },
        "spec": { "policyName": policy, "validationActions": ["Deny"] },
    })
}
