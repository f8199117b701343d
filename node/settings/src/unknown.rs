//! Finds settings that don't exist, at every depth of the file.

use serde::de::DeserializeOwned;
use serde_path_to_error::{Path, Segment};
use serde_yaml_ng::Value;

use super::SettingsError;

/// Minimum similarity, from 0 to 1, for suggesting a known name.
const SIMILAR: f64 = 0.8;

/// Parses a type whose structs all have `deny_unknown_fields`. An unknown setting is removed from the document, so that
/// parsing can be repeated.
pub(super) fn parse<T: DeserializeOwned>(yaml: &mut Value) -> Result<T, SettingsError> {
    serde_path_to_error::deserialize(&*yaml).map_err(|error| {
        let message = error.inner().to_string();
        if !message.starts_with("unknown field") || remove(yaml, error.path()).is_none() {
            return SettingsError::Yaml(error.to_string());
        }
        // Serde lists the unknown name and then the known ones, each in backticks.
        let mut names = message.split('`').skip(1).step_by(2);
        let unknown = names.next().unwrap_or_default();
        SettingsError::Unknown { path: error.path().to_string(), hint: hint(unknown, &names.collect::<Vec<_>>()) }
    })
}

fn remove(yaml: &mut Value, path: &Path) -> Option<Value> {
    let mut segments = path.iter();
    let Segment::Map { key } = segments.next_back()? else { return None };
    let parent = segments.try_fold(yaml, |value, segment| match segment {
        Segment::Map { key } => value.get_mut(key),
        Segment::Seq { index } => value.get_mut(index),
        Segment::Enum { .. } | Segment::Unknown => None,
    })?;
    parent.as_mapping_mut()?.remove(key)
}

fn hint(unknown: &str, known: &[&str]) -> String {
    let similarity = |name: &str| strsim::jaro_winkler(&unknown.to_lowercase(), &name.replace('_', ""));
    match known.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).filter(|name| similarity(name) >= SIMILAR)
    {
        Some(nearest) => format!("did you mean '{nearest}'?"),
        None => format!("remove it or correct its name (known: {})", known.join(", ")),
    }
}
