//! Authentication, TLS and limits of clients.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{duration::Duration, field_schemas};

/// Client authentication and ACLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Auth {
    /// Name of the Secret with the passwords: each key is a user name, and its value is the password. A second line is
    /// a second valid password, for rotation. Clients that send only a password log in as the user `default`. A Secret
    /// with the keys `username` and `password` defines a single user. If unset, the operator generates a password for
    /// the user `default`, in the Secret NAME-password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    /// Accepts clients without a password, as the user `default`. Use it for clients that can't send one, or
    /// while you roll out passwords.
    pub allow_anonymous: bool,
    /// Redis ACL rules by user name. `~app:* +@read +set` allows reads and `SET` on keys with the prefix `app:`.
    /// Pub/sub needs a channel rule, such as `&app:*`. If unset, every user has all permissions; otherwise users
    /// without an entry have none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub permissions: BTreeMap<String, String>,
}

/// TLS of the client port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Tls {
    /// Name of the Secret with `tls.crt` and `tls.key`, as cert-manager creates it. The certificate must be valid for
    /// the name that clients connect to: NAME.NAMESPACE.svc, and with `origins` also NAME-http.NAMESPACE.svc. If unset,
    /// the operator issues and renews a certificate. Clients find its CA in the Secret NAME-connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    /// `required` rejects plaintext connections. `optional` accepts both, for migrating clients to TLS.
    pub mode: TlsMode,
    /// Requires mutual TLS: clients must present a certificate signed by a CA in the Secret's `ca.crt`. With
    /// `mode: optional`, plaintext clients are still accepted.
    pub require_client_certificate: bool,
}

/// Whether clients have to use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plaintext connections are rejected.
    #[default]
    Required,
    /// Both TLS and plaintext connections are accepted.
    Optional,
}

/// Per-node limits for clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientLimits {
    /// Maximum number of client connections per node. Further connections are rejected.
    pub max_connections: i32,
    /// Closes connections that have sent nothing for this long, such as `10m`, except subscribers and `MONITOR`
    /// clients. If unset, idle connections stay open. A change applies to an open connection from its next command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Duration>,
    /// Rate limit in commands per second and node, by user name (`default` without `auth`). All connections of a user
    /// share the limit. Clients above it are throttled, not rejected. Users without an entry have no limit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "field_schemas::rates")]
    pub commands_per_second: BTreeMap<String, i32>,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self { max_connections: 10_000, idle_timeout: None, commands_per_second: BTreeMap::new() }
    }
}
