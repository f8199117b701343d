//! The objects of `manifests/monitoring.yaml`, or of the Helm chart.

use anyhow::{Context, Result};
use mizuya_e2e::source_tree;
use serde::Deserialize;
use serde_json::Value;

pub(crate) struct Manifest {
    pub(crate) text: String,
    objects: Vec<Value>,
}

impl Manifest {
    pub(crate) fn read() -> Result<Self> {
        Self::parse(std::fs::read_to_string(source_tree().join("manifests/monitoring.yaml"))?)
    }

    pub(crate) fn parse(text: String) -> Result<Self> {
        let objects = serde_yaml_ng::Deserializer::from_str(&text).map(Value::deserialize).collect::<Result<_, _>>()?;
        Ok(Self { text, objects })
    }

    pub(crate) fn all(&self, kind: &str) -> Vec<&Value> {
        self.objects.iter().filter(|object| object["kind"] == kind).collect()
    }

    pub(crate) fn first(&self, kind: &str) -> Result<&Value> {
        self.all(kind).first().copied().with_context(|| format!("there is no {kind}"))
    }

    pub(crate) fn rules(&self) -> Result<Vec<Value>> {
        Ok(items(&self.first("PrometheusRule")?["spec"]["groups"][0]["rules"]).cloned().collect())
    }

    pub(crate) fn dashboard(&self) -> Result<&str> {
        self.first("ConfigMap")?["data"]["mizuya.json"].as_str().context("the ConfigMap has no dashboard")
    }
}

/// Iterates over an array's elements. Yields nothing for other JSON values.
pub(crate) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
