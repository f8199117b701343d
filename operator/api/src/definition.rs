//! Builds the `CustomResourceDefinition`: the schema derived from the Rust types, plus size limits and validation
//! rules.
//!
//! The API server estimates the cost of each CEL rule and rejects the CRD if the cost is too high. The estimate depends
//! on the maximum size of strings and lists, so every field gets a limit (rule O17, schema limits).

use std::fmt::Write;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;
use serde_json::{Map, Value, json};

use super::{
    CacheCluster, CacheClusterSpec,
    validation_rules::{RULES, Rule},
};

/// Default limits for fields that declare none.
const MAX_ITEMS: u64 = 32;
const MAX_PROPERTIES: u64 = 64;
const MAX_LENGTH: u64 = 1024;

/// A failure to build the CRD. Always a bug in this crate.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    /// The derived CRD is not JSON of the expected form.
    #[error("the derived schema is not JSON of the expected form: {0}")]
    Json(#[from] serde_json::Error),
    /// A validation rule refers to a field that does not exist.
    #[error("the schema has no field '{0}'; correct validation_rules.rs")]
    NoSuchField(String),
}

/// Builds the complete CRD, as published in `crds/`.
///
/// # Errors
///
/// Returns [`SchemaError`] if the derived schema is malformed, or if a validation rule names an unknown field.
pub fn crd() -> Result<CustomResourceDefinition, SchemaError> {
    let mut crd = serde_json::to_value(CacheCluster::crd())?;
    let root = crd
        .pointer_mut("/spec/versions/0/schema/openAPIV3Schema")
        .ok_or_else(|| SchemaError::NoSuchField("openAPIV3Schema".to_owned()))?;
    add_limits(root);
    remove_defaults_of_items(root, Position::Field);
    let spec = field_at(root, "spec")?;
    describe_defaults(spec);
    // Default the whole spec, so that a manifest needs only a name.
    spec["default"] = serde_json::to_value(CacheClusterSpec::default())?;
    root["required"] = json!([]);
    // Flux and Helm treat an object without a status as healthy. This default marks it as not yet reconciled.
    field_at(root, "status")?["default"] = json!({ "observedGeneration": -1 });
    for rule in RULES {
        add_rule(root, rule)?;
    }
    Ok(serde_json::from_value(crd)?)
}

/// The schema of the field at `path`, such as `spec.replication` or `spec.rules[]`.
fn field_at<'a>(root: &'a mut Value, path: &str) -> Result<&'a mut Value, SchemaError> {
    let mut field = root;
    for name in path.split('.').filter(|name| !name.is_empty()) {
        let pointer = format!("/properties/{}", name.replace("[]", "/items"));
        field = field.pointer_mut(&pointer).ok_or_else(|| SchemaError::NoSuchField(path.to_owned()))?;
    }
    Ok(field)
}

fn add_rule(root: &mut Value, rule: &Rule) -> Result<(), SchemaError> {
    let field = field_at(root, rule.path)?;
    let mut entry = json!({ "rule": rule.rule, "message": rule.message });
    if !rule.field.is_empty() {
        entry["fieldPath"] = json!(rule.field);
    }
    match &mut field["x-kubernetes-validations"] {
        Value::Array(list) => list.push(entry),
        missing => *missing = json!([entry]),
    }
    Ok(())
}

/// Adds limits to all lists, maps, strings and 32-bit numbers that have none. `nullable` is removed, so that the API
/// server drops null values and validation rules need not check for them. Line breaks in descriptions become spaces.
fn add_limits(schema: &mut Value) {
    let Some(object) = schema.as_object_mut() else { return };
    object.remove("nullable");
    if let Some(Value::String(text)) = object.get_mut("description") {
        *text = text.replace("\n\n", "\u{0}").replace('\n', " ").replace('\u{0}', "\n\n");
    }
    match object.get("type").and_then(Value::as_str) {
        Some("array") => limit(object, "maxItems", MAX_ITEMS),
        Some("string") if !object.contains_key("enum") && !object.contains_key("format") => {
            limit(object, "maxLength", MAX_LENGTH);
        }
        Some("object") if object.contains_key("additionalProperties") => limit(object, "maxProperties", MAX_PROPERTIES),
        // The API server doesn't check the format.
        Some("integer") if object.get("format").is_some_and(|format| format == "int32") => {
            limit(object, "maximum", i32::MAX as u64);
        }
        _ => {}
    }
    for key in ["items", "additionalProperties"] {
        if let Some(inner) = object.get_mut(key) {
            add_limits(inner);
        }
    }
    if let Some(properties) = object.get_mut("properties").and_then(Value::as_object_mut) {
        properties.values_mut().for_each(add_limits);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Field,
    InList,
}

/// Removes defaults inside list items. GitOps tools compare a list as a whole, so a default that the API server adds to
/// an item would show as permanent drift.
fn remove_defaults_of_items(schema: &mut Value, position: Position) {
    let Some(object) = schema.as_object_mut() else { return };
    if position == Position::InList {
        object.remove("default");
    }
    if let Some(items) = object.get_mut("items") {
        remove_defaults_of_items(items, Position::InList);
    }
    for field in object.get_mut("properties").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        remove_defaults_of_items(field, position);
    }
}

/// Appends each default to the field's description, because `kubectl explain` does not show defaults.
fn describe_defaults(schema: &mut Value) {
    for field in schema.get_mut("properties").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        describe_defaults(field);
        let default = match field.get("default") {
            Some(Value::String(text)) => text.clone(),
            Some(other @ (Value::Number(_) | Value::Bool(_))) => other.to_string(),
            _ => continue,
        };
        if let Some(Value::String(description)) = field.get_mut("description") {
            let _ = write!(description, " Default: `{default}`.");
        }
    }
}

fn limit(object: &mut Map<String, Value>, key: &str, max: u64) {
    object.entry(key).or_insert_with(|| json!(max));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maximum size of the CRD as JSON: the size limit of the annotation in which `kubectl apply` stores a copy.
    const MAX_CRD_BYTES: usize = 262_144;

    fn schema() -> Value {
        let crd = serde_json::to_value(crd().unwrap()).unwrap();
        crd.pointer("/spec/versions/0/schema/openAPIV3Schema").unwrap().clone()
    }

    fn each(path: &str, schema: &Value, visit: &mut dyn FnMut(&str, &Value)) {
        visit(path, schema);
        for (name, inner) in schema.get("properties").and_then(Value::as_object).into_iter().flatten() {
            each(&format!("{path}.{name}"), inner, visit);
        }
        for key in ["items", "additionalProperties"] {
            if let Some(inner) = schema.get(key) {
                each(&format!("{path}[]"), inner, visit);
            }
        }
    }

    #[test]
    fn every_field_of_ours_has_a_description_and_everything_has_a_limit() {
        let schema = schema();
        each("", &schema, &mut |path, field| {
            let is_from_kubernetes = [
                "affinity",
                "tolerations",
                "imagePullSecrets",
                "topologySpreadConstraints",
                "conditions",
                "egress.rules",
            ]
            .iter()
            .any(|f| path.contains(f));
            let object = field.as_object().unwrap();
            if path.starts_with(".spec.") && !path.ends_with("[]") && !is_from_kubernetes {
                assert!(object.contains_key("description"), "{path} has no description");
            }
            assert!(!path.contains("[]") || !object.contains_key("default"), "{path} has a default");
            match object.get("type").and_then(Value::as_str) {
                Some("array") => assert!(object.contains_key("maxItems"), "{path}"),
                Some("string") => {
                    assert!(["maxLength", "enum", "format"].iter().any(|k| object.contains_key(*k)), "{path}");
                }
                _ => {}
            }
        });
    }

    /// The rules count a day as 100 hours.
    #[test]
    fn durations_are_compared_only_with_limits_below_a_day() {
        let limits: Vec<&str> = RULES.iter().flat_map(|rule| rule.rule.split("duration('").skip(1)).collect();
        assert!(!limits.is_empty());
        for limit in limits {
            let limit: crate::Duration = limit.split('\'').next().unwrap().to_owned().try_into().unwrap();
            assert!(limit.0 < std::time::Duration::from_hours(24), "{limit}");
        }
    }

    #[test]
    fn the_crd_fits_into_the_annotation_of_a_client_side_apply() {
        let size = serde_json::to_vec(&crd().unwrap()).unwrap().len();
        assert!(size < MAX_CRD_BYTES, "{size} bytes");
    }

    #[test]
    fn the_defaults_make_an_empty_spec_three_nodes_with_two_copies() {
        let schema = schema();
        let default = |path: &str| schema.pointer(path).cloned().unwrap_or_default();
        assert_eq!(default("/properties/spec/properties/replicas/default"), 3);
        assert_eq!(default("/properties/spec/properties/replication/default/factor"), 2);
        assert_eq!(default("/properties/spec/properties/replication/default/memberCountQuorum"), "auto");
        assert_eq!(default("/properties/spec/properties/environment/default"), "lan");
        assert!(schema.pointer("/properties/spec/properties/ports/properties/gossip/default").is_none());
    }
}
