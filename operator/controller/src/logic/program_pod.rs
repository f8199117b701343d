//! The unprivileged pod spec that the operator and the invalidation pod share.

use serde_json::{Value, json};

/// Mode of mounted Secrets. Their owner is root, and the process has no fixed user or group (rule O38, user IDs).
pub const FILE_MODE: i32 = 0o444;

pub fn container_security() -> Value {
    json!({ "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] } })
}

/// Builds the base pod spec, which callers extend.
pub fn spec(name: &str, image: &str, service_account: &str, http_port: i32) -> Value {
    let probe =
        |path: &str| json!({ "httpGet": { "path": path, "port": "http" }, "periodSeconds": 5, "timeoutSeconds": 5 });
    json!({
        "serviceAccountName": service_account,
        "automountServiceAccountToken": true,
        "enableServiceLinks": false,
        "securityContext": {
            "runAsNonRoot": true,
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "containers": [{
            "name": name,
            "image": image,
            "imagePullPolicy": "IfNotPresent",
            "ports": [{ "name": "http", "containerPort": http_port, "protocol": "TCP" }],
            "livenessProbe": probe("/healthz"),
            "readinessProbe": probe("/readyz"),
            "resources": { "requests": { "cpu": "20m", "memory": "32Mi" }, "limits": { "memory": "256Mi" } },
            "securityContext": container_security(),
        }],
    })
}
