//! Reads the text of a settings file as a YAML mapping.

use serde::Deserialize;
use serde_yaml_ng::{Deserializer, Mapping, Value};

use super::SettingsError;

/// Returns the mapping, with its merge keys (`<<`) applied. An empty file has no settings.
pub(super) fn parse(text: &str) -> Result<Value, SettingsError> {
    let yaml_error = |error: serde_yaml_ng::Error| SettingsError::Yaml(error.to_string());
    // A program that embeds the cache passes the text with its byte order mark.
    let text = mizuya_text::decode_lossy(text.as_bytes());
    let mut yaml = Value::Null;
    for document in Deserializer::from_str(&text) {
        match Value::deserialize(document).map_err(yaml_error)? {
            Value::Null => {}
            first if yaml.is_null() => yaml = first,
            _ => {
                return Err(SettingsError::Yaml(
                    "expected one YAML document, without '---' between settings".to_owned(),
                ));
            }
        }
    }
    // One call resolves one level: a merged mapping may bring a merge key of its own.
    let mut before = Value::Null;
    while yaml != before {
        before = yaml.clone();
        yaml.apply_merge().map_err(yaml_error)?;
    }
    match yaml {
        Value::Null => Ok(Value::Mapping(Mapping::new())),
        Value::Mapping(_) => Ok(yaml),
        // Quotes nothing, because a redis.conf has passwords.
        _ => Err(SettingsError::Yaml("expected YAML, with lines such as 'max_memory: 256Mi'".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Settings;

    #[test]
    fn other_spellings_mean_the_same_as_the_clean_file() {
        let clean = "max_memory: 256Mi\nmaps:\n- rules:\n  - {prefix: a, serve_stale: 1m}\n  - {prefix: b, serve_stale: 1m}\n  - {prefix: c, serve_stale: 1m}\n";
        let merged = "max_memory: 256 MiB\nmaps:\n- rules:\n  - &a {prefix: a, serve_stale: 1m}\n  - &b {<<: *a, prefix: b}\n  - {<<: *b, prefix: c}\n";
        let load = |text: &str| Settings::load(text).unwrap().settings;
        for text in
            [format!("\u{feff}{clean}"), clean.replace('\n', "\r\n"), format!("---\n{clean}---\n"), merged.to_owned()]
        {
            assert_eq!(load(&text), load(clean), "{text}");
        }
    }

    #[test]
    fn a_file_of_redis_is_refused_without_its_password() {
        let error = Settings::load("maxmemory 1gb\nrequirepass secret\n").unwrap_err().to_string();
        assert!(error.contains("expected YAML") && !error.contains("secret"), "{error}");
    }
}
