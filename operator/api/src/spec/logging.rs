//! The nodes' logs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What the nodes write to their logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Logging {
    /// How much detail the nodes log: `error`, `warn`, `info`, `debug` or `trace`, each with all before it. `debug` shows how nodes
    /// agree on members and copies.
    pub level: LogLevel,
}

/// How important a message must be to be logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Something failed.
    Error,
    /// Something may need attention.
    Warn,
    /// What happens in the cluster, such as nodes that join.
    #[default]
    Info,
    /// How the nodes decide.
    Debug,
    /// Everything.
    Trace,
}
