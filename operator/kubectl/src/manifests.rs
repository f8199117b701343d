//! Reads each CacheCluster in a file, for the verbs that take `--filename`.

use std::{fs, io, path::Path};

use anyhow::{Context, Result, ensure};
use mizuya_api::KIND;
use serde::Deserialize;
use serde_json::Value;

/// Reads standard input if `file` is `-`. Skips objects of other kinds.
pub(crate) fn read(file: &Path) -> Result<Vec<Value>> {
    let text = if file.as_os_str() == "-" { io::read_to_string(io::stdin()) } else { fs::read_to_string(file) };
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    let mut manifests: Vec<Value> =
        serde_yaml_ng::Deserializer::from_str(&text).map(Value::deserialize).collect::<Result<_, _>>()?;
    manifests.retain(|manifest| manifest["kind"] == KIND);
    ensure!(!manifests.is_empty(), "{} has no {KIND}", file.display());
    Ok(manifests)
}

pub(crate) fn name(manifest: &Value) -> Result<&str> {
    manifest["metadata"]["name"].as_str().context("a CacheCluster has no metadata.name")
}
