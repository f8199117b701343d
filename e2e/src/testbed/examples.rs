//! Every `CacheCluster` in the samples and the documentation.

use crate::source_tree;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the examples as complete objects, named after their files. They are paused, so that they start no pods.
pub fn paused_examples() -> Result<Vec<Value>> {
    let mut paths = vec![source_tree().join("README.md")];
    collect(&source_tree().join("docs"), &mut paths)?;
    collect(&source_tree().join("manifests/samples"), &mut paths)?;
    let mut examples = Vec::new();
    for path in paths {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
        for mut spec in specs(&path).with_context(|| path.display().to_string())? {
            spec["paused"] = true.into();
            let metadata = json!({ "name": format!("{stem}-{}", examples.len()) });
            examples.push(json!({
                "apiVersion": "cache.mizuya.dev/v1alpha1", "kind": "CacheCluster", "metadata": metadata, "spec": spec,
            }));
        }
    }
    ensure!(examples.len() >= 25, "only {} examples were found", examples.len());
    Ok(examples)
}

fn collect(folder: &Path, paths: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, paths)?;
        } else if path.extension().is_some_and(|extension| extension == "md" || extension == "yaml") {
            paths.push(path);
        }
    }
    Ok(())
}

/// Extracts the specs of a file's examples. In Markdown, an example is a YAML block or a here-document. An example
/// without a `kind` counts as a fragment of a `CacheCluster`.
fn specs(path: &Path) -> Result<Vec<Value>> {
    let text = fs::read_to_string(path)?;
    let between = |start: &'static str, end| text.split(start).skip(1).filter_map(move |rest| rest.split(end).next());
    let blocks: Vec<&str> = if path.extension().is_some_and(|extension| extension == "yaml") {
        vec![&text]
    } else {
        between("```yaml\n", "```").chain(between("-f - <<END\n", "\nEND")).collect()
    };
    let mut specs = Vec::new();
    for document in blocks.into_iter().flat_map(serde_yaml_ng::Deserializer::from_str) {
        let mut object = Value::deserialize(document)?;
        if object["kind"] == "CacheCluster" || (object["kind"].is_null() && object["spec"].is_object()) {
            specs.push(object["spec"].take());
        }
    }
    Ok(specs)
}
