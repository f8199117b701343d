//! Reads the API writes from the local cluster's audit log, which has one JSON event per line.

use super::operator;
use anyhow::{Context, Result, ensure};
use mizuya_local_kubernetes::Cluster;
use serde::Deserialize;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

/// One write. These are the fields of an audit event that tests use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Write {
    /// `create`, `update`, `patch`, `delete` or `deletecollection`.
    pub verb: String,
    /// The sender of the request.
    pub user: User,
    /// The object that was written.
    pub object_ref: Object,
    /// The API server's response.
    pub response_status: Status,
}

/// See [`Write::user`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct User {
    /// Such as `system:serviceaccount:mizuya-system:mizuya-operator`.
    pub username: String,
}

/// See [`Write::object_ref`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Object {
    /// Such as `pods`.
    pub resource: String,
    /// Such as `eviction`.
    pub subresource: String,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// Empty if the API server generates the name.
    pub name: String,
}

/// See [`Write::response_status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Status {
    /// HTTP status.
    pub code: u16,
}

/// The part of the audit log that was written after `from_now`.
#[derive(Debug)]
pub struct AuditLog {
    path: PathBuf,
    /// Position in the file.
    from: u64,
}

impl AuditLog {
    /// Starts at the current end of the log.
    pub fn from_now() -> Result<Self> {
        Cluster::require_local("reading the audit log")?;
        let path = mizuya_local_kubernetes::audit_log()?;
        let from = std::fs::metadata(&path).with_context(|| format!("there is no audit log {}", path.display()))?.len();
        Ok(Self { path, from })
    }

    /// Returns all writes since `from_now`.
    pub fn writes(&self) -> Result<Vec<Write>> {
        let mut file = File::open(&self.path)?;
        ensure!(file.metadata()?.len() >= self.from, "the audit log was rotated during the test");
        file.seek(SeekFrom::Start(self.from.saturating_sub(1)))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        // The first line began before `from_now`, and the API server may still be writing the last line.
        let lines = text.split_inclusive('\n').skip(usize::from(self.from > 0)).filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).with_context(|| format!("invalid audit event: {line}"))).collect()
    }

    /// Returns the operator's writes in one namespace since `from_now`.
    pub fn operator_writes(&self, namespace: &str) -> Result<Vec<Write>> {
        let mut writes = self.writes()?;
        writes.retain(|write| write.is_by_operator() && write.object_ref.namespace == namespace);
        Ok(writes)
    }
}

impl Write {
    /// Whether the operator's service account sent the request.
    pub fn is_by_operator(&self) -> bool {
        self.user.username == format!("system:serviceaccount:{0}:mizuya-operator", operator::NAMESPACE)
    }

    /// One line, such as `create pods/eviction a/b-0 → 201`.
    pub fn summary(&self) -> String {
        let object = &self.object_ref;
        let slash = if object.subresource.is_empty() { "" } else { "/" };
        format!(
            "{} {}{slash}{} {}/{} → {}",
            self.verb, object.resource, object.subresource, object.namespace, object.name, self.response_status.code
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audit_event_is_parsed_and_summarized() {
        let event = r#"{"kind":"Event","verb":"create","user":{"username":"system:serviceaccount:mizuya-system:mizuya-operator"},
            "objectRef":{"resource":"pods","subresource":"eviction","namespace":"a","name":"b-0"},"responseStatus":{"code":201}}"#;
        let write: Write = serde_json::from_str(event).unwrap();
        assert!(write.is_by_operator());
        assert_eq!(write.summary(), "create pods/eviction a/b-0 → 201");
    }
}
