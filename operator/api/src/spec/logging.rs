//! Log settings of the nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Log settings of the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Logging {
    /// Minimum severity that is logged: `error`, `warn`, `info`, `debug` or `trace`. `debug` shows membership and
    /// replication decisions.
    pub level: LogLevel,
}

/// The minimum severity that is logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Failures.
    Error,
    /// Conditions that may need attention.
    Warn,
    /// Cluster events, such as a node joining.
    #[default]
    Info,
    /// Membership and replication decisions.
    Debug,
    /// Everything.
    Trace,
}
