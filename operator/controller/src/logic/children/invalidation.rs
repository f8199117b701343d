//! The `Deployment` and settings of the invalidation pod, which streams changes from a database (`spec.postgres`).
//!
//! The pod's `ServiceAccount` has no permissions. It is deleted with the CacheCluster or with `spec.postgres`,
//! which signals the pod to drop its replication slot (rule O19, deletion).

use std::collections::{BTreeMap, BTreeSet};

use mizuya_settings::{
    KeyRule, MapSettings,
    invalidation::{FILL_WINDOW, FORMAT_VERSION, KeyTemplate, LoadedTable, Settings, Table},
    loads::Rows,
};
use serde_json::{Value, json};

use super::{DesiredState, RenderError, loads, unless_empty};
use crate::{
    crd::Postgres,
    logic::{
        drift,
        names::{Child, INVALIDATION, Identity, STREAM_ANNOTATION},
        program_pod,
    },
};

/// Key of the pod's settings in the `ConfigMap`.
pub const FILE: &str = "invalidation.yaml";
/// Folder of the pod's settings and certificates in the container.
const FOLDER: &str = "/etc/mizuya";
/// Folder of the Secret with the database's address.
const DATABASE_FOLDER: &str = "/etc/mizuya-database";
/// PostgreSQL identifiers have at most 63 bytes, and the pod appends 13 bytes to the slot name.
const MAX_NAME: usize = 30;

/// Renders the settings file for `mizuya-node invalidate`.
pub fn settings(desired: &DesiredState<'_>, postgres: &Postgres) -> Result<String, RenderError> {
    let table = |table: &crate::crd::InvalidatedTable| {
        Ok(Table {
            name: table.name.clone(),
            keys: table.keys.iter().map(|key| template(key)).collect::<Result<_, _>>()?,
            tags: table.tags.iter().map(|tag| template(tag)).collect::<Result<_, _>>()?,
        })
    };
    let loads = loads::settings(&desired.cluster.spec)?.unwrap_or_default();
    let loaded = |Rows { table, key, columns, .. }| LoadedTable { table, key: key.template().clone(), columns };
    let settings = Settings {
        version: FORMAT_VERSION,
        nodes: desired.id.peers_domain(),
        peer_port: desired.cluster.spec.ports.gossip_port() as u16,
        security_dir: format!("{FOLDER}/security"),
        database_dir: DATABASE_FOLDER.to_owned(),
        publication: publication(&desired.id.name, postgres),
        slot: postgres.slot_name.clone().unwrap_or_else(|| default_slot(&desired.id)),
        tables: postgres.invalidated_tables().iter().map(table).collect::<Result<_, RenderError>>()?,
        loads: loads.rows.into_iter().map(loaded).collect(),
        marks: !loads.max_age.is_zero(),
    };
    serde_yaml_ng::to_string(&settings).map_err(|e| RenderError(e.to_string()))
}

pub fn template(text: &str) -> Result<KeyTemplate, RenderError> {
    text.parse().map_err(|error| RenderError(format!("postgres.invalidation.tables: {error}")))
}

/// Derives a slot name that is unique even across Kubernetes clusters, because a slot allows only one reader.
fn default_slot(id: &Identity) -> String {
    let hash = drift::hash(&json!(id.uid));
    format!("{}_{}", default_publication(&id.name), &hash[..hash.len().min(8)])
}

/// Returns the publication's name. It follows from the manifest alone, so that the tables' owner can create the
/// publication before the cache exists. Caches of the same name share it.
pub fn publication(cache: &str, postgres: &Postgres) -> String {
    postgres.slot_name.clone().unwrap_or_else(|| default_publication(cache))
}

fn default_publication(cache: &str) -> String {
    format!("mizuya_{}", cache.replace('-', "_").chars().take(MAX_NAME).collect::<String>())
}

/// Returns the names of all tables whose changes are streamed, as the spec spells them.
pub fn watched_tables(postgres: &Postgres) -> BTreeSet<String> {
    let loaded = postgres.loads.iter().flat_map(|loads| &loads.rows).map(|rows| &rows.table);
    postgres.invalidated_tables().iter().map(|table| &table.name).chain(loaded).cloned().collect()
}

/// Gives invalidated keys a fill window. A client may read a row before it changes and write it to the cache after the
/// invalidation; the window expires such stale writes. The rule also reserves the invalidation of the template's prefix
/// (rule R3, groups of keys).
pub fn add_fill_windows(
    maps: &mut Vec<MapSettings>,
    default_map: &str,
    postgres: &Postgres,
) -> Result<(), RenderError> {
    let rules = MapSettings::rules_of_default(maps, default_map);
    for key in postgres.invalidated_tables().iter().flat_map(|table| &table.keys) {
        let key = template(key)?;
        let prefix = key.prefix();
        if !rules.iter().any(|rule| rule.prefix == prefix && rule.database.is_none()) {
            // The new rule shadows the rule that matched these keys so far, so it inherits that rule's settings.
            let shorter = rules.iter().filter(|rule| prefix.starts_with(&rule.prefix) && rule.database.is_none());
            let present = shorter.max_by_key(|rule| rule.prefix.len()).cloned().unwrap_or_default();
            rules.push(KeyRule { prefix: prefix.to_owned(), ..present });
        }
        for rule in rules.iter_mut().filter(|rule| rule.prefix.starts_with(prefix) && rule.fill_window.is_zero()) {
            rule.fill_window = FILL_WINDOW;
        }
    }
    Ok(())
}

/// Hashes single fields instead of the settings file, whose format a new operator may change without a restart.
fn stream_hash(postgres: &Postgres) -> String {
    let tables = postgres.invalidated_tables().iter().map(|table| json!([table.name, table.keys, table.tags]));
    let loads = postgres.loads.iter().flat_map(|loads| {
        loads.rows.iter().map(|rows| json!([rows.table, rows.key, rows.columns, loads.max_age.is_some()]))
    });
    drift::hash(&tables.chain(loads).collect())
}

pub fn deployment(desired: &DesiredState<'_>, postgres: &Postgres) -> Value {
    let id = &desired.id;
    let spec = &desired.cluster.spec;
    let labels = id.labels_of(INVALIDATION);
    let additions = spec.pod_template.clone().unwrap_or_default();
    let all_labels: BTreeMap<_, _> = additions.metadata.labels.into_iter().chain(labels.clone()).collect();
    let mut metadata = json!({ "labels": all_labels, "annotations": unless_empty(&additions.metadata.annotations) });
    // A restart takes seconds, and the Deployment shows when it is done. Updating a mounted file takes a minute.
    metadata["annotations"][STREAM_ANNOTATION] = stream_hash(postgres).into();
    let file = |name: &str| json!({ "key": name, "path": format!("security/{name}") });
    let files = [mizuya_pki::CA_CERTIFICATE, mizuya_pki::CERTIFICATE, mizuya_pki::KEY].map(file);
    // The pod detects the deletion of its account when its token is rejected.
    let account = Child::InvalidationAccount.name(&id.name);
    let mut pod = program_pod::spec(INVALIDATION, &desired.image, &account, spec.ports.http);
    pod["terminationGracePeriodSeconds"] = json!(60);
    let container = &mut pod["containers"][0];
    container["args"] = json!([
        "invalidate",
        "--config",
        format!("{FOLDER}/{FILE}"),
        "--http-addr",
        format!("0.0.0.0:{}", spec.ports.http)
    ]);
    container["volumeMounts"] = json!([
        { "name": "config", "mountPath": FOLDER, "readOnly": true },
        { "name": "database", "mountPath": DATABASE_FOLDER, "readOnly": true },
    ]);
    pod["volumes"] = json!([
        { "name": "config", "projected": { "defaultMode": program_pod::FILE_MODE, "sources": [
            { "configMap": { "name": Child::Settings.name(&id.name), "items": [{ "key": FILE, "path": FILE }] } },
            { "secret": { "name": Child::SecuritySecret.name(&id.name), "items": files } },
        ] } },
        { "name": "database", "secret": { "secretName": postgres.secret_name, "defaultMode": program_pod::FILE_MODE } },
    ]);
    pod["imagePullSecrets"] = unless_empty(&spec.image_pull_secrets);
    pod["nodeSelector"] = unless_empty(&spec.placement.node_selector);
    pod["tolerations"] = unless_empty(&spec.placement.tolerations);
    let deployment = json!({
        "replicas": 1,
        // Allow unavailability: the new pod can only use the slot after the old pod has stopped.
        "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 1 } },
        "selector": { "matchLabels": labels },
        "template": { "metadata": metadata, "spec": pod },
    });
    id.manifest(Child::Invalidation, &deployment)
}

#[cfg(test)]
mod tests {
    use mizuya_settings::{Origin, TAG_PREFIX};

    use super::*;
    use crate::crd::{InvalidatedTable, Invalidation};

    fn invalidation(keys: &[&str]) -> Postgres {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        let tables = vec![InvalidatedTable { name: "users".to_owned(), keys, tags: Vec::new() }];
        Postgres { invalidation: Some(Invalidation { tables }), ..Postgres::default() }
    }

    #[test]
    fn what_is_written_just_after_a_change_does_not_stay_and_other_rules_still_hold() {
        let rule = |prefix: &str, jitter, seconds| KeyRule {
            prefix: prefix.to_owned(),
            jitter,
            fill_window: std::time::Duration::from_secs(seconds),
            ..KeyRule::default()
        };
        let named = MapSettings { name: Some("olric".to_owned()), ..MapSettings::default() };
        let own = MapSettings {
            rules: vec![rule("", 1, 0), rule("user:1", 2, 0), rule("cart:", 3, 9)],
            ..MapSettings::default()
        };
        let mut maps = vec![named.clone(), own];
        add_fill_windows(&mut maps, "cc-relay", &invalidation(&["user:{id}", "cart:{id}"])).unwrap();
        assert_eq!(maps[0], named);
        assert_eq!(maps[1].rules, [rule("", 1, 0), rule("user:1", 2, 5), rule("cart:", 3, 9), rule("user:", 1, 5)]);
        let mut maps = Vec::new();
        Origin::add_tag_rule(&mut maps, "cc-relay");
        Origin::add_tag_rule(&mut maps, "cc-relay");
        add_fill_windows(&mut maps, "cc-relay", &invalidation(&["user:{id}"])).unwrap();
        assert_eq!(maps[0].rules, [rule(TAG_PREFIX, 0, 5), rule("user:", 0, 5)]);
        let error = add_fill_windows(&mut maps, "cc-relay", &invalidation(&["{id}"])).unwrap_err().to_string();
        assert!(error.contains("begin with a literal prefix"), "{error}");
    }

    #[test]
    fn every_cluster_has_a_slot_of_its_own_with_a_name_that_postgresql_accepts() {
        let slot = |name: &str, uid: &str| {
            let id = Identity { name: name.to_owned(), namespace: "shop".to_owned(), uid: uid.to_owned() };
            default_slot(&id)
        };
        assert!(slot("my-pages", "1").starts_with("mizuya_my_pages_"));
        assert_ne!(slot("my-pages", "1"), slot("my-pages", "2"));
        assert!(slot(&"a".repeat(40), "1").len() <= 50);
    }
}
