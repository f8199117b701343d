//! RBAC roles and bindings. The operator gets exactly the permissions that it uses.

use serde_json::{Value, json};

use super::{Install, labels};
use crate::{crd::GROUP, logic::names::MANAGER};

fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Value {
    json!({ "apiGroups": groups, "resources": resources, "verbs": verbs })
}

/// Permissions in the namespaces that the operator manages.
fn rules_for_clusters() -> Vec<Value> {
    // Server-side apply is a patch, but creating an object with it also needs `create`.
    let child = ["get", "list", "watch", "create", "patch"];
    let removable = ["get", "list", "watch", "create", "patch", "delete"];
    vec![
        rule(&[GROUP], &["cacheclusters"], &["get", "list", "watch"]),
        // `scale` lets the operator change `replicas`, but no other field of the spec.
        rule(&[GROUP], &["cacheclusters/status", "cacheclusters/scale"], &["patch"]),
        // Needed for owner references if the admission plugin OwnerReferencesPermissionEnforcement is on.
        rule(&[GROUP], &["cacheclusters/finalizers"], &["update"]),
        // A `StatefulSet` is replaced when its volume claims change (rule O16).
        rule(&["apps"], &["statefulsets", "daemonsets", "deployments"], &removable),
        rule(&[""], &["configmaps"], &child),
        rule(&[""], &["services", "serviceaccounts"], &removable),
        // To learn whether the platform assigns the pods' group (rule O38, user IDs).
        rule(&[""], &["namespaces"], &["get"]),
        rule(&["networking.k8s.io"], &["networkpolicies"], &removable),
        rule(&["policy"], &["poddisruptionbudgets"], &removable),
        // An admission policy limits changes of Secrets and claims to those of caches.
        rule(&[""], &["secrets"], &["get", "create", "patch"]),
        rule(&[""], &["pods"], &["list", "watch", "patch"]),
        rule(&[""], &["pods/eviction"], &["create"]),
        // To resize pods whose template differs only in its resources (rule O12).
        rule(&["apps"], &["controllerrevisions"], &["get"]),
        rule(&[""], &["pods/resize"], &["patch"]),
        rule(&[""], &["persistentvolumeclaims"], &["list", "watch", "patch", "delete"]),
        // Events are sometimes the only source for why a pod can't be created.
        rule(&["events.k8s.io"], &["events"], &["list", "watch", "create", "patch"]),
    ]
}

/// Returns a role, and its binding to the operator's account.
fn bound_role(kind: &str, name: &str, namespace: Option<&str>, rules: &[Value], install: &Install) -> [Value; 2] {
    let role = role(kind, name, namespace, rules);
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": format!("{kind}Binding"),
        "metadata": role["metadata"],
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name },
        "subjects": [{ "kind": "ServiceAccount", "name": install.service_account, "namespace": install.namespace }],
    });
    [role, binding]
}

fn role(kind: &str, name: &str, namespace: Option<&str>, rules: &[Value]) -> Value {
    let mut metadata = json!({ "name": name, "labels": labels() });
    if let Some(namespace) = namespace {
        metadata["namespace"] = json!(namespace);
    }
    json!({ "apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": metadata, "rules": rules })
}

/// Roles and bindings of the operator: in the managed namespaces, and in its own for its Lease and its pod.
pub(super) fn of_operator(install: &Install) -> Vec<Value> {
    let rules_for_itself = [
        rule(&["coordination.k8s.io"], &["leases"], &["create"]),
        json!({ "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "resourceNames": [MANAGER], "verbs": ["get", "update"] }),
        rule(&[""], &["pods"], &["get"]),
    ];
    let own = Some(install.namespace.as_str());
    let own_name = format!("{}-itself", install.name);
    let mut rules = rules_for_clusters();
    let (kind, watched) = match &install.watch_namespace {
        None => {
            // To read the zones and sizes of Kubernetes nodes (rules O13 and O31). Only a ClusterRole can grant this.
            rules.push(rule(&[""], &["nodes"], &["get", "list", "watch"]));
            ("ClusterRole", None)
        }
        Some(namespace) => ("Role", Some(namespace.as_str())),
    };
    let for_clusters = bound_role(kind, &install.name, watched, &rules, install);
    let for_itself = bound_role("Role", &own_name, own, &rules_for_itself, install);
    [for_clusters, for_itself].concat()
}

/// Roles for users, aggregated into Kubernetes' own roles `view`, `edit` and `admin`.
pub(super) fn of_users(install: &Install) -> Vec<Value> {
    let user = |name: &str, into: &[&str], rules: &[Value]| {
        let mut role = role("ClusterRole", &install.cluster_scoped_name(name), None, rules);
        for aggregate in into {
            role["metadata"]["labels"][format!("rbac.authorization.k8s.io/aggregate-to-{aggregate}")] = json!("true");
        }
        role
    };
    let view =
        [rule(&[GROUP], &["cacheclusters", "cacheclusters/status", "cacheclusters/scale"], &["get", "list", "watch"])];
    let edit = [
        rule(&[GROUP], &["cacheclusters"], &["create", "update", "patch", "delete", "deletecollection"]),
        rule(&[GROUP], &["cacheclusters/scale"], &["update", "patch"]),
    ];
    vec![user("mizuya-view", &["view", "edit", "admin"], &view), user("mizuya-edit", &["edit", "admin"], &edit)]
}
