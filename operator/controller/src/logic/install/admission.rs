//! Admission policies that protect data from well-meant commands such as `kubectl scale statefulset`, and from the
//! operator itself.
//!
//! - Only the operator may lower the replicas of a cache's `StatefulSet` (rule O7, leader and live reads).
//! - Only the operator may set the label that excludes a pod from the disruption budget.
//! - The operator may delete only objects that have its label, and change only such Secrets and volume claims.

use serde_json::{Value, json};

use super::{Install, labels};
use crate::logic::names::{HANDED_OVER_LABEL, MANAGER};

/// A request that matches `resources` and `condition` is denied unless `validation` holds.
struct Policy {
    name: &'static str,
    resources: Value,
    condition: String,
    validation: String,
    message: String,
}

/// The policies with their bindings.
pub(super) fn policies(install: &Install) -> Vec<Value> {
    let is_operator = format!(
        "request.userInfo.username == 'system:serviceaccount:{}:{}'",
        install.namespace, install.service_account
    );
    let is_managed = format!("oldObject.metadata.?labels[?'app.kubernetes.io/managed-by'].orValue('') == '{MANAGER}'");
    let is_handed_over = |object: &str| format!("{object}.metadata.?labels[?'{HANDED_OVER_LABEL}'].hasValue()");
    let rule = |group: &str, operations: &[&str], resources: &[&str]| json!({ "apiGroups": [group], "apiVersions": ["v1"], "operations": operations, "resources": resources });
    let policies = [
        Policy {
            name: "mizuya-only-the-operator-lowers-replicas",
            resources: json!([rule("apps", &["UPDATE"], &["statefulsets", "statefulsets/scale"])]),
            // An object of the subresource `scale` has no labels, but a selector.
            condition: format!(
                "has(request.subResource) && request.subResource == 'scale' ? \
                 oldObject.?status.?selector.orValue('').contains('app.kubernetes.io/managed-by={MANAGER}') : {is_managed}"
            ),
            validation: format!(
                "object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) || {is_operator}"
            ),
            message: "scaling the StatefulSet down directly would lose data, because only the operator drains nodes \
                      before it removes them: lower spec.replicas of the CacheCluster instead"
                .to_owned(),
        },
        Policy {
            name: "mizuya-only-the-operator-hands-over",
            resources: json!([rule("", &["UPDATE"], &["pods"])]),
            condition: format!("{} && !{}", is_handed_over("object"), is_handed_over("oldObject")),
            validation: is_operator.clone(),
            message: format!(
                "the label {HANDED_OVER_LABEL} excludes a pod from the disruption budget; only the operator may set \
                 it, after it has drained the node"
            ),
        },
        Policy {
            name: "mizuya-the-operator-changes-only-caches",
            resources: json!([
                rule("", &["UPDATE", "DELETE"], &["secrets", "persistentvolumeclaims"]),
                rule("", &["DELETE"], &["services", "serviceaccounts"]),
                rule("apps", &["DELETE"], &["statefulsets", "daemonsets", "deployments"]),
                rule("policy", &["DELETE"], &["poddisruptionbudgets"]),
                rule("networking.k8s.io", &["DELETE"], &["networkpolicies"]),
            ]),
            condition: is_operator,
            validation: is_managed,
            message: format!(
                "the operator may only change objects with the label app.kubernetes.io/managed-by={MANAGER}"
            ),
        },
    ];
    policies.into_iter().flat_map(|policy| objects(install, &policy)).collect()
}

fn objects(install: &Install, policy: &Policy) -> [Value; 2] {
    let name = install.cluster_scoped_name(policy.name);
    let mut constraints = json!({ "resourceRules": policy.resources });
    if let Some(namespace) = &install.watch_namespace {
        constraints["namespaceSelector"] = json!({ "matchLabels": { "kubernetes.io/metadata.name": namespace } });
    }
    let object = |kind: &str, spec: Value| {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": kind,
            "metadata": { "name": name, "labels": labels() },
            "spec": spec,
        })
    };
    let spec = json!({
        "failurePolicy": "Fail",
        "matchConstraints": constraints,
        "matchConditions": [{ "name": "applies", "expression": policy.condition }],
        "validations": [{ "expression": policy.validation, "message": policy.message }],
    });
    let binding = json!({ "policyName": name, "validationActions": ["Deny"] });
    [object("ValidatingAdmissionPolicy", spec), object("ValidatingAdmissionPolicyBinding", binding)]
}
