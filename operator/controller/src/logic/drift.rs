//! Drift detection: compares a live child with the manifest that the operator rendered (rule O14, only differences).
//!
//! Only rendered fields count, because the API server and other controllers add more. Values are compared semantically,
//! because the API server normalizes some: `0.5` CPUs to `500m`, `1024Mi` to `1Gi`.
//!
//! A field that the operator no longer renders would go unnoticed, so each manifest has an annotation with a hash of
//! all rendered fields. Example: the spec drops its `nodeSelector`. Every field that is still rendered equals the live
//! one, but the hash differs, so the object is applied again, and server-side apply removes the selector.
//!
//! A mutating webhook may change an applied object, such as the registry of an image, which would look like permanent
//! drift. So the API server's response is remembered, and a live object that equals it is left alone.

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::quantity::thousandths;

/// Annotation with the hash of all rendered fields.
pub const RENDERED_HASH_ANNOTATION: &str = "cache.mizuya.dev/rendered";

/// Adds the annotation with the manifest's own hash.
pub fn with_rendered_hash(mut rendered: Value) -> Value {
    let hash = hash(&rendered);
    rendered["metadata"]["annotations"][RENDERED_HASH_ANNOTATION] = hash.into();
    rendered
}

/// 64 bits of SHA-256 as hexadecimal digits. The order of keys does not matter.
pub fn hash(value: &Value) -> String {
    let mut hasher = Sha256::new();
    hash_value(value, &mut hasher);
    let digest = hasher.finalize();
    let first = digest.iter().take(8).fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    format!("{first:016x}")
}

fn hash_value(value: &Value, hasher: &mut Sha256) {
    match value {
        Value::Object(map) => {
            let mut keys: Vec<&String> = map.keys().collect();
            keys.sort();
            hasher.update(b"{");
            for key in keys {
                hasher.update(key.as_bytes());
                hasher.update(b":");
                hash_value(&map[key], hasher);
                hasher.update(b",");
            }
            hasher.update(b"}");
        }
        Value::Array(items) => {
            hasher.update(b"[");
            for item in items {
                hash_value(item, hasher);
                hasher.update(b",");
            }
            hasher.update(b"]");
        }
        other => hasher.update(other.to_string().as_bytes()),
    }
}

/// Returns the path of the first rendered field that is missing or different in the live object, such as
/// `.spec.ports[redis].port`.
pub fn first_difference(rendered: &Value, live: &Value) -> Option<String> {
    // Fast path: usually nothing differs, and checking that needs no copy of the manifest.
    compare(rendered, live, "")?;
    let mut without_hash = rendered.clone();
    if let Some(annotations) = without_hash.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(RENDERED_HASH_ANNOTATION);
    }
    // The hash differs whenever any field does, so report it only if nothing else differs.
    compare(&without_hash, live, "").or_else(|| Some(format!(".metadata.annotations.{RENDERED_HASH_ANNOTATION}")))
}

/// Whether a mutating webhook changed the object between request and storage.
pub fn was_mutated(mut sent: Value, stored: &Value) -> bool {
    if let Some(metadata) = sent.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
    first_difference(&sent, stored).is_some()
}

/// Whether the live object is what the API server stored when this manifest was applied, webhooks included.
pub fn is_as_stored(rendered: &Value, stored: &Value, live: &Value) -> bool {
    let hash = format!("/metadata/annotations/{}", RENDERED_HASH_ANNOTATION.replace('/', "~1"));
    rendered.pointer(&hash) == stored.pointer(&hash)
        && first_difference(&with_values_of(stored, rendered), live).is_none()
}

/// Projects `stored` onto the fields that are present in `rendered`.
fn with_values_of(stored: &Value, rendered: &Value) -> Value {
    match (rendered, stored) {
        (Value::Object(fields), Value::Object(stored)) => fields
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), with_values_of(stored.get(name)?, value))))
            .collect(),
        _ => stored.clone(),
    }
}

fn compare(rendered: &Value, live: &Value, path: &str) -> Option<String> {
    match (rendered, live) {
        (Value::Object(fields), _) => fields.iter().find_map(|(name, value)| {
            let path = || format!("{path}.{name}");
            match live.get(name) {
                Some(live) if live == value => None,
                Some(live) => compare(value, live, &path()),
                None => (!is_empty(value)).then(path),
            }
        }),
        (Value::Array(items), Value::Array(live_items)) => compare_lists(items, live_items, path),
        _ if same(rendered, live, path) => None,
        _ => Some(path.to_owned()),
    }
}

/// If all items have a `name`, they are compared by name, and additional live items are ignored. Other lists must be
/// equal.
fn compare_lists(items: &[Value], live: &[Value], path: &str) -> Option<String> {
    let name = |item: &Value| item.get("name").and_then(Value::as_str).map(str::to_owned);
    if !items.is_empty() && items.iter().all(|item| name(item).is_some()) {
        return items.iter().find_map(|item| {
            let path = format!("{path}[{}]", name(item).unwrap_or_default());
            match live.iter().find(|live| name(live) == name(item)) {
                Some(live) => compare(item, live, &path),
                None => Some(path),
            }
        });
    }
    if items.len() != live.len() {
        return Some(path.to_owned());
    }
    items.iter().zip(live).enumerate().find_map(|(i, (item, live))| compare(item, live, &format!("{path}[{i}]")))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        _ => false,
    }
}

fn same(rendered: &Value, live: &Value, path: &str) -> bool {
    if rendered == live {
        return true;
    }
    let is_quantity = path.contains(".limits.") || path.contains(".requests.");
    is_quantity && thousandths(rendered).is_some_and(|a| thousandths(live) == Some(a))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_rendered_fields_count() {
        let rendered =
            json!({"spec": {"ports": [{"name": "redis", "port": 3320}], "replicas": 3, "empty": [], "none": null}});
        let live = |ports: Value, replicas: i32| json!({"spec": {"ports": ports, "replicas": replicas, "clusterIP": "10.0.0.1"}, "status": {}});
        let defaulted = json!([{"name": "redis", "port": 3320, "protocol": "TCP"}]);
        let with_more = json!([{"name": "mine", "port": 1}, {"name": "redis", "port": 3320, "nodePort": 30000}]);
        assert_eq!(first_difference(&rendered, &live(defaulted.clone(), 3)), None);
        assert_eq!(first_difference(&rendered, &live(with_more, 3)), None);
        assert_eq!(first_difference(&rendered, &live(defaulted, 2)), Some(".spec.replicas".into()));
        let edited = json!([{"name": "redis", "port": 1}]);
        assert_eq!(first_difference(&rendered, &live(edited, 3)), Some(".spec.ports[redis].port".into()));
        assert_eq!(first_difference(&rendered, &live(json!([]), 3)), Some(".spec.ports[redis]".into()));
    }

    #[test]
    fn lists_without_names_are_compared_as_a_whole() {
        let rendered = json!({"args": ["a", "b"]});
        assert_eq!(first_difference(&rendered, &json!({"args": ["a", "b"]})), None);
        assert_eq!(first_difference(&rendered, &json!({"args": ["a"]})), Some(".args".into()));
        assert_eq!(first_difference(&rendered, &json!({"args": ["a", "c"]})), Some(".args[1]".into()));
    }

    #[test]
    fn a_quantity_written_otherwise_is_no_difference_but_a_name_is() {
        let rendered = json!({"resources": {"limits": {"cpu": "0.5"}}, "name": "0.5"});
        assert_eq!(
            first_difference(&rendered, &json!({"resources": {"limits": {"cpu": "500m"}}, "name": "0.5"})),
            None
        );
        assert_eq!(
            first_difference(&rendered, &json!({"resources": {"limits": {"cpu": "500m"}}, "name": "500m"})),
            Some(".name".into())
        );
    }

    #[test]
    fn what_a_webhook_changed_is_left_alone_until_the_manifest_or_the_object_changes() {
        let manifest = |image: &str| {
            let containers = json!([{"name": "cache", "image": image}]);
            with_rendered_hash(
                json!({"metadata": {}, "spec": {"containers": containers, "tolerations": [{"key": "a"}]}}),
            )
        };
        let mut stored = manifest("a:1");
        stored["spec"]["containers"][0]["image"] = json!("mirror/a:1");
        stored["spec"]["tolerations"] = json!([{"key": "a"}, {"key": "b"}]);
        let mut live = stored.clone();
        live["status"] = json!({"replicas": 3});
        assert!(first_difference(&manifest("a:1"), &live).is_some());
        assert!(is_as_stored(&manifest("a:1"), &stored, &live));
        assert!(was_mutated(manifest("a:1"), &stored));
        let mut versioned = manifest("a:1");
        versioned["metadata"]["resourceVersion"] = json!("1");
        assert!(!was_mutated(versioned, &manifest("a:1")));
        assert!(!is_as_stored(&manifest("a:2"), &stored, &live), "a new manifest is applied");
        live["spec"]["tolerations"] = json!([]);
        assert!(!is_as_stored(&manifest("a:1"), &stored, &live), "a manual change is reverted");
    }

    #[test]
    fn a_field_that_is_no_longer_rendered_shows_in_the_hash() {
        let with = with_rendered_hash(
            json!({"metadata": {"name": "x"}, "spec": {"nodeSelector": {"disk": "fast"}, "replicas": 3}}),
        );
        let without = with_rendered_hash(json!({"metadata": {"name": "x"}, "spec": {"replicas": 3}}));
        assert_eq!(first_difference(&with, &with), None);
        assert_eq!(
            first_difference(&without, &with),
            Some(format!(".metadata.annotations.{RENDERED_HASH_ANNOTATION}"))
        );
    }
}
