//! Reads the layout of cc-relay's configuration, which nests the same settings under `cache` and `logging`.
//!
//! ```yaml
//! cache:
//!   mode: ha
//!   olric: { embedded: true, replica_count: 2 }
//! ```
//!
//! becomes `{ mode: ha, replica_count: 2 }` before the file is parsed. Other settings, such as `name`, may stand beside
//! `cache`. The rest of the file configures the relay itself, and is skipped with a warning.

use serde::Deserialize;
use serde_yaml_ng::{Mapping, Value};

use super::{SettingsError, log, unknown};

/// The sections that configure the relay, and not its cache.
const OF_THE_RELAY: [&str; 6] = ["server", "providers", "routing", "health", "metrics", "grpc"];
/// The settings in the section `logging` that describe the relay's own log.
const OF_THE_RELAYS_LOG: [&str; 4] = ["format", "output", "pretty", "debug_options"];

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    cache: Option<Cache>,
    logging: Option<Logging>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Cache {
    mode: Option<String>,
    ristretto: Option<Value>,
    olric: Option<Olric>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Olric {
    embedded: bool,
    addresses: Option<Vec<String>>,
    bind_addr: Option<Value>,
    dmap_name: Option<Value>,
    environment: Option<Value>,
    peers: Option<Value>,
    replica_count: Option<Value>,
    read_quorum: Option<Value>,
    write_quorum: Option<Value>,
    member_count_quorum: Option<Value>,
    leave_timeout: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Logging {
    level: Option<String>,
}

/// Replaces the sections `cache` and `logging` by the settings that they contain. Returns warnings.
pub(super) fn flatten(yaml: &mut Value) -> Result<Vec<String>, SettingsError> {
    let Some(settings) = yaml.as_mapping_mut() else { return Ok(Vec::new()) };
    let skipped = remove_settings_of_the_relay(settings);
    let sections: Mapping = ["cache", "logging"].into_iter().filter_map(|name| settings.remove_entry(name)).collect();
    if serde_yaml_ng::to_string(&sections).is_ok_and(|text| text.contains("${")) {
        return Err(SettingsError::Invalid(
            "cache or logging has a ${VARIABLE}, which only cc-relay expands; write its value instead".to_owned(),
        ));
    }
    let file: File = unknown::parse(&mut Value::Mapping(sections))?;
    let is_member = file.cache.as_ref().is_some_and(Cache::is_member);
    let mut nested = file.cache.map(Cache::settings).transpose()?.unwrap_or_default();
    if let Some(name) = file.logging.and_then(|logging| logging.level) {
        let level = log::level(&name).ok_or_else(|| {
            SettingsError::Invalid(format!("logging.level: '{name}' is unknown; use debug, info, warn or error"))
        })?;
        // Debug logs of dependencies would drown out the cache's own.
        nested.push(("log", if level == "debug" { "info,mizuya=debug" } else { level }.into()));
    }
    for (name, value) in nested {
        if settings.insert(name.into(), value).is_some() {
            return Err(SettingsError::Invalid(format!(
                "{name} is set both at the top of the file and by the section 'cache' or 'logging'; keep the nested one"
            )));
        }
    }
    // As in Olric.
    if is_member {
        settings.entry("replica_count".into()).or_insert(1.into());
    }
    let warning = || format!("these settings are for cc-relay itself, and not used here: {}", skipped.join(", "));
    Ok((!skipped.is_empty()).then(warning).into_iter().collect())
}

/// Returns the names of the removed settings. In a file that is not cc-relay's, the same names are typos.
fn remove_settings_of_the_relay(settings: &mut Mapping) -> Vec<String> {
    let mut removed = Vec::new();
    if settings.contains_key("cache") || settings.contains_key("providers") {
        removed.extend(OF_THE_RELAY.into_iter().filter(|name| settings.remove(name).is_some()).map(str::to_owned));
        // Without the section, or with an empty one, cc-relay has a local cache.
        if settings.get("cache").is_none_or(Value::is_null) {
            settings.insert("cache".into(), Mapping::new().into());
        }
    }
    if let Some(logging) = settings.get_mut("logging").and_then(Value::as_mapping_mut) {
        let names = OF_THE_RELAYS_LOG.into_iter().filter(|name| logging.remove(name).is_some());
        removed.extend(names.map(|name| format!("logging.{name}")));
    }
    removed
}

impl Cache {
    fn is_member(&self) -> bool {
        self.mode.as_deref() == Some("ha") && self.olric.as_ref().is_some_and(|olric| olric.embedded)
    }

    /// Returns the settings under their names in the flat layout.
    fn settings(self) -> Result<Vec<(&'static str, Value)>, SettingsError> {
        let mode = self.mode.unwrap_or_else(|| "single".to_owned());
        let olric = self.olric.unwrap_or_default();
        let addresses = olric.addresses.filter(|addresses| !addresses.is_empty());
        if mode == "ha" && olric.embedded == addresses.is_some() {
            return Err(SettingsError::Invalid(
                "cache.olric: mode ha needs exactly one of 'embedded: true' (a member) and 'addresses' (a client)"
                    .to_owned(),
            ));
        }
        let settings = [
            ("mode", Some(mode.into())),
            ("single", self.ristretto),
            ("addresses", addresses.map(Value::from)),
            ("bind_addr", olric.bind_addr),
            ("dmap_name", olric.dmap_name),
            ("environment", olric.environment),
            ("peers", olric.peers),
            ("replica_count", olric.replica_count),
            ("read_quorum", olric.read_quorum),
            ("write_quorum", olric.write_quorum),
            ("member_count_quorum", olric.member_count_quorum),
            ("leave_timeout", olric.leave_timeout),
        ];
        Ok(settings.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Settings;

    #[test]
    fn nested_settings_mean_the_same_as_flat_ones() {
        for (nested, flat) in [
            ("cache: {}", "mode: single"),
            ("cache: {ristretto: {max_cost: 5000}}", "{mode: single, single: {max_cost: 5000}}"),
            ("cache: {mode: ha, olric: {addresses: ['a:3320']}}", "addresses: ['a:3320']"),
            (
                "{name: a, cache: {mode: ha, olric: {embedded: true, bind_addr: '0.0.0.0:4000', dmap_name: m, \
                 environment: wan, peers: ['b:4002'], replica_count: 3, read_quorum: 2, write_quorum: 3, \
                 member_count_quorum: 2, leave_timeout: 9s}}}",
                "{name: a, bind_addr: '0.0.0.0:4000', dmap_name: m, environment: wan, peers: ['b:4002'], \
                 replica_count: 3, read_quorum: 2, write_quorum: 3, member_count_quorum: 2, leave_timeout: 9s}",
            ),
            ("cache: {mode: ha, olric: {embedded: true}}", "replica_count: 1"),
            ("{replica_count: 3, cache: {mode: ha, olric: {embedded: true}}}", "replica_count: 3"),
            ("logging: {level: debug}", "log: info,mizuya=debug"),
            ("logging: {level: WARNING}", "log: warn"),
            ("providers: []", "mode: single"),
        ] {
            assert_eq!(Settings::load(nested).unwrap().settings, Settings::load(flat).unwrap().settings, "{nested}");
        }
    }

    #[test]
    fn the_settings_of_the_relay_itself_are_skipped_with_a_warning() {
        let whole = Settings::load(
            "server: {listen: '127.0.0.1:8787'}\nproviders: [{name: a, keys: [{key: '${KEY}'}]}]\n\
             logging: {level: warn, format: json}\ncache: {mode: single}",
        )
        .unwrap();
        assert_eq!(whole.settings, Settings::load("{mode: single, log: warn}").unwrap().settings);
        assert!(whole.warnings[0].ends_with("not used here: server, providers, logging.format"), "{whole:?}");
    }

    #[test]
    fn mistakes_in_nested_settings_are_named() {
        for (text, expected) in [
            ("cache: {olric: {pears: []}}", "unknown setting 'cache.olric.pears'; did you mean 'peers'?"),
            ("cache: {ristretto: {max_costs: 1}}", "did you mean 'max_cost'?"),
            ("cache: {mode: ha}", "exactly one of 'embedded: true'"),
            ("cache: {mode: ha, olric: {embedded: true, addresses: ['a:1']}}", "exactly one of"),
            ("{mode: ha, cache: {mode: single}}", "mode is set both"),
            ("cache: {ristretto: {max_cost: 0}}", "max_cost: 0 would store nothing"),
            ("logging: {level: loud}", "'loud' is unknown"),
            ("cache: {olric: {dmap_name: '${MAP}'}}", "which only cc-relay expands"),
            ("{mode: ha, server: a}", "unknown setting 'server'"),
            ("cache: 7", "cannot parse the settings"),
        ] {
            let error = Settings::load(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_member_keeps_two_copies_unless_its_file_is_cc_relays() {
        let copies = |text| crate::Settings::load(text).unwrap().settings.replica_count;
        assert_eq!((copies("mode: ha"), copies("cache: {mode: ha, olric: {embedded: true}}")), (2, 1));
    }
}
