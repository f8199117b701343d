//! Removes secrets and key names from what goes into a report.

use mizuya_operator::logic::names::ClusterName;
use serde_json::Value;

const REMOVED: &str = "[removed]";
/// Object fields with user-provided free text, such as the `value` of an environment variable or a probe header.
const FREE_TEXT: [&str; 9] = [
    "annotations",
    "args",
    "command",
    "options",
    "path",
    "permissions",
    "terminationMessage",
    "value",
    "volumeAttributes",
];
/// The operator's own annotations are kept.
const OWN_ANNOTATIONS: &str = "cache.mizuya.dev/";
/// Allowlist of text fields in log records. All others are removed, including any that a later version adds.
const LOG_FIELDS: [&str; 19] = [
    "address",
    "change",
    "code",
    "coordinator",
    "error",
    "from",
    "level",
    "member",
    "members",
    "message",
    "mode",
    "peer",
    "primary",
    "reason",
    "state",
    "subject",
    "target",
    "timestamp",
    "version",
];

/// Redacts a Kubernetes object, or statistics.
pub(super) fn object(value: &mut Value) {
    match value {
        Value::String(text) => *text = without_url_details(text),
        Value::Array(items) => items.iter_mut().for_each(object),
        Value::Object(fields) => {
            fields.remove("managedFields");
            // A terminated container writes its own message, and the events of failed probes and hooks quote their
            // output.
            let reason = fields.get("reason").and_then(Value::as_str).unwrap_or_default();
            let quotes_container = fields.contains_key("exitCode") || reason == "Unhealthy" || reason.ends_with("Hook");
            for (name, value) in fields {
                if FREE_TEXT.contains(&name.as_str())
                    || (quotes_container && ["message", "note"].contains(&name.as_str()))
                {
                    remove_text(value);
                } else {
                    object(value);
                }
            }
        }
        _ => {}
    }
}

fn remove_text(value: &mut Value) {
    match value {
        Value::String(text) => REMOVED.clone_into(text),
        Value::Array(items) => items.iter_mut().for_each(remove_text),
        Value::Object(fields) => {
            for (_, value) in fields.iter_mut().filter(|(name, _)| !name.starts_with(OWN_ANNOTATIONS)) {
                remove_text(value);
            }
        }
        _ => {}
    }
}

/// Redacts JSON log records. Of other lines, only the location of a panic is kept: its message can quote anything.
pub(super) fn node_log(log: &str) -> String {
    let redact = |line: &str| match serde_json::from_str(line) {
        Ok(mut record @ Value::Object(_)) => {
            log_record(&mut record);
            record.to_string() + "\n"
        }
        _ if line.starts_with("thread '") && line.contains(" panicked at ") && line.ends_with(':') => {
            format!("{line}\n")
        }
        _ => format!("{REMOVED}\n"),
    };
    log.lines().map(redact).collect()
}

/// Keeps the lines about one cache, in text or JSON format. The operator knows no keys, and logs no content of Secrets.
pub(super) fn operator_log(log: &str, cache: &ClusterName) -> String {
    let ClusterName { namespace, name } = cache;
    let is_about_cache = |line: &&str| {
        let has = |field: &str, value: &str| {
            line.split(' ').any(|word| word.replace('"', "") == format!("{field}={value}"))
                || line.contains(&format!(r#""{field}":"{value}""#))
        };
        has("cluster", name) && has("namespace", namespace)
    };
    log.lines().filter(is_about_cache).map(|line| without_url_details(line) + "\n").collect()
}

fn log_record(record: &mut Value) {
    for (name, value) in record.as_object_mut().into_iter().flatten() {
        match value {
            Value::Object(_) => log_record(value),
            Value::String(_) if LOG_FIELDS.contains(&name.as_str()) => object(value),
            _ => remove_text(value),
        }
    }
}

/// Keeps the scheme and host of each URL. The rest can be a password, a token, or the key of a cached response.
fn without_url_details(text: &str) -> String {
    let redact = |word: &str| {
        let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
        // With an `@`, the host can't be told reliably from a password or a path.
        let host_end = if rest.contains('@') { Some(0) } else { rest.find(['/', '?', '#']) };
        let Some(end) = host_end else { return word.to_owned() };
        format!("{scheme}://{}{}{REMOVED}", &rest[..end], if end > 0 { "/" } else { "" })
    };
    text.split(' ').map(redact).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn free_text_is_removed_from_objects() {
        let mut value = json!({
            "metadata": {
                "annotations": { "last-applied": "SECRET", "cache.mizuya.dev/zone": "kept-1" },
                "managedFields": ["SECRET"],
            },
            "containers": [{
                "env": [{ "name": "kept-2", "value": "SECRET" }],
                "args": ["--password=SECRET"],
                "probe": { "exec": { "command": ["SECRET"] }, "httpGet": { "path": "/?token=SECRET" } },
            }],
            "permissions": { "kept-3": "~SECRET +@all" },
            "origins": ["https://kept-4/v1?key=SECRET", "see postgres://app:SEC/RET@db/SECRET kept-5"],
            "terminated": { "exitCode": 1, "message": "SECRET" },
            "events": [{ "reason": "Unhealthy", "note": "SECRET" }, { "reason": "FailedMount", "note": "kept-6" }],
        });
        object(&mut value);
        let text = value.to_string();
        assert!(!text.contains("SEC") && text.matches("kept-").count() == 6, "{text}");
    }

    #[test]
    fn the_operators_lines_about_a_cache_are_kept_however_they_quote_its_name() {
        let kept = concat!(
            "INFO applying cluster=shop namespace=web\n",
            "WARN reconcile failed cluster=\"shop\" namespace=\"web\" error=timeout\n",
            "{\"cluster\":\"shop\",\"namespace\":\"web\"}\n",
        );
        let others = "INFO applying cluster=shop-2 namespace=web\nWARN failed cluster=\"shop\" namespace=\"other\"\n";
        let cache = ClusterName { namespace: "web".to_owned(), name: "shop".to_owned() };
        assert_eq!(operator_log(&[others, kept].concat(), &cache), kept);
    }

    #[test]
    fn logs_keep_only_known_fields() {
        let lines = [
            r#"{"level":"INFO","message":"kept-1","key":"SECRET","user":"SECRET","later":{"name":["SECRET"]},"kept-2":7}"#,
            r#"{"error":"GET http://kept-3/SECRET failed"}"#,
            "thread 'main' (1) panicked at kept-4.rs:1:2:",
            "no entry for SECRET",
            r#"{"message":"cut off","key":"SECRET"#,
        ];
        let text = node_log(&lines.join("\n"));
        assert!(!text.contains("SEC") && text.matches("kept-").count() == 4 && text.contains(":7"), "{text}");
    }
}
