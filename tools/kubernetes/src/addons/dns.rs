//! Cluster DNS: two `CoreDNS` pods behind the Service that every pod uses as its name server.

use crate::addresses::{CLUSTER_DOMAIN, DNS_SERVICE};
use crate::artifacts::images::COREDNS_IMAGE;
use crate::kubectl::Kubectl;
use anyhow::Result;
use serde_json::json;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "coredns";
/// Two, on different nodes, so that DNS survives the loss of one.
pub(crate) const REPLICAS: u32 = 2;

pub(crate) fn apply(kubectl: &Kubectl<'_>) -> Result<()> {
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": [
        account(), role(), binding(), settings(), deployment(), service(),
    ]});
    kubectl.apply(&list)
}

/// How many of the [`REPLICAS`] are ready.
pub(crate) fn ready_replicas(kubectl: &Kubectl<'_>) -> Result<u32> {
    let path = ["-n", NAMESPACE, "get", "deployment", NAME, "-o", "jsonpath={.status.readyReplicas}"];
    Ok(kubectl.output(&path)?.trim().parse().unwrap_or(0))
}

fn account() -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": { "name": NAME, "namespace": NAMESPACE },
    })
}

fn role() -> serde_json::Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": { "name": "system:coredns" },
        "rules": [
            { "apiGroups": [""], "resources": ["services", "pods", "namespaces"], "verbs": ["list", "watch"] },
            { "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"] },
        ],
    })
}

fn binding() -> serde_json::Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": { "name": "system:coredns" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "system:coredns" },
        "subjects": [{ "kind": "ServiceAccount", "name": NAME, "namespace": NAMESPACE }],
    })
}

fn settings() -> serde_json::Value {
    // As with kubeadm, names of Services and pods have a TTL of 30 s and are not cached, so they are as stale here as
    // in users' clusters. Forwarding is left out, because pods can't reach anything outside this machine.
    let corefile = format!(
        ".:53 {{
    errors
    health {{
        lameduck 5s
    }}
    ready
    kubernetes {CLUSTER_DOMAIN} in-addr.arpa ip6.arpa {{
        pods insecure
        ttl 30
    }}
}}
"
    );
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": NAME, "namespace": NAMESPACE },
        "data": { "Corefile": corefile },
    })
}

fn deployment() -> serde_json::Value {
    let labels = json!({ "k8s-app": "kube-dns" });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": NAME, "namespace": NAMESPACE, "labels": labels },
        "spec": {
            "replicas": REPLICAS,
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": {
                "serviceAccountName": NAME,
                "priorityClassName": "system-cluster-critical",
                "dnsPolicy": "Default",
                "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [{
                    "topologyKey": "kubernetes.io/hostname",
                    "labelSelector": { "matchLabels": labels },
                }]}},
                // Moves to another node soon after its own is lost.
                "tolerations": [
                    { "key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5 },
                    { "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5 },
                ],
                "containers": [{
                    "name": NAME,
                    "image": COREDNS_IMAGE,
                    "imagePullPolicy": "Never",
                    "args": ["-conf", "/etc/coredns/Corefile"],
                    "ports": [
                        { "name": "dns", "containerPort": 53, "protocol": "UDP" },
                        { "name": "dns-tcp", "containerPort": 53, "protocol": "TCP" },
                    ],
                    "readinessProbe": { "httpGet": { "path": "/ready", "port": 8181 }, "periodSeconds": 1 },
                    "livenessProbe": { "httpGet": { "path": "/health", "port": 8080 }, "periodSeconds": 10, "failureThreshold": 6 },
                    "resources": { "requests": { "cpu": "50m", "memory": "64Mi" } },
                    "volumeMounts": [{ "name": "config", "mountPath": "/etc/coredns", "readOnly": true }],
                }],
                "volumes": [{ "name": "config", "configMap": { "name": NAME } }],
            }},
        },
    })
}

fn service() -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "kube-dns", "namespace": NAMESPACE, "labels": { "k8s-app": "kube-dns" } },
        "spec": {
            "clusterIP": DNS_SERVICE,
            "selector": { "k8s-app": "kube-dns" },
            "ports": [
                { "name": "dns", "port": 53, "protocol": "UDP" },
                { "name": "dns-tcp", "port": 53, "protocol": "TCP" },
            ],
        },
    })
}
