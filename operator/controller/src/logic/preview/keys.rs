//! Risks of changes to what is cached and for how long: rules, TTLs, HTTP services and PostgreSQL.

use mizuya_settings::{KeyRule, MapSettings, Origin, RuleEviction, Settings, TAG_PREFIX, invalidation};

use super::risks::{Diff, Risks, limit, time_limit};
use crate::crd::ChangeKind::Live;

pub(super) fn of_settings(risks: &mut Risks, settings: Diff<&Settings>) {
    let without_policies = MapSettings::default();
    for name in settings.old.maps.iter().chain(&settings.new.maps).map(|map| &map.name) {
        map(risks, settings.map(|it| it.maps.iter().find(|map| map.name == *name).unwrap_or(&without_policies)));
    }
    for old in &settings.old.origins {
        let new = settings.new.origins.iter().find(|new| new.name == old.name);
        let is_closed = new.is_none_or(|new| new.port != old.port);
        risks.of(Live).about(format!("{} of {}", old.port, old.name)).breaks(is_closed, "ports stop serving an origin");
        if let Some(new) = new {
            origin(risks, Diff { old, new });
        }
    }
    for new in &settings.new.origins {
        let is_open = settings.new.auth.dir.is_some() && settings.old.origins.iter().all(|old| old.name != new.name);
        risks.of(Live).about(&new.name).weakens(is_open, "the ports of new origins need no password");
    }
    loads(risks, settings);
}

/// Returns the prefixes, as patterns, of the rules that begin to protect their keys from eviction in some way.
pub(super) fn newly_protected(settings: Diff<&Settings>) -> Vec<String> {
    let protections = settings.map(|settings| {
        let rules = settings.maps.iter().flat_map(|map| map.rules.iter().map(move |rule| (&map.name, rule)));
        let protecting = rules.filter(|(_, rule)| rule.eviction != RuleEviction::Normal && rule.prefix != TAG_PREFIX);
        protecting.map(|(map, rule)| (&rule.prefix, map, rule.database, rule.eviction)).collect::<Vec<_>>()
    });
    let added = protections.new.iter().filter(|protection| !protections.old.contains(protection));
    added.map(|(prefix, ..)| format!("{prefix}*")).collect()
}

fn map(risks: &mut Risks, map: Diff<&MapSettings>) {
    let name = map.old.name.as_ref().or(map.new.name.as_ref());
    let in_map = name.map_or_default(|name| format!(" in map {name}"));
    let mut all = risks.of(Live);
    let ttl = |map: &MapSettings| time_limit(map.default_ttl);
    all.deletes(
        map.falls(ttl),
        &format!("keys that are written without a TTL{in_map} expire after a new or shorter defaultTtl"),
    );
    all.weakens(map.rises(ttl), &format!("keys that are written without a TTL{in_map} can be stale for longer"));
    all.weakens(map.rises(|it| limit(it.max_concurrent_fills)), "more fills can reach the database at once");

    // A new rule also takes its keys away from the rule with the next shorter prefix.
    let without_policy = KeyRule::default();
    for of_keys in map.old.rules.iter().chain(&map.new.rules).filter(|rule| rule.prefix != TAG_PREFIX) {
        let applied = map.map(|map| {
            let matches = |rule: &&KeyRule| {
                of_keys.prefix.starts_with(&rule.prefix) && rule.database.is_none_or(|it| Some(it) == of_keys.database)
            };
            let rule = map.rules.iter().filter(matches).max_by_key(|rule| (rule.prefix.len(), rule.database));
            rule.unwrap_or(&without_policy)
        });
        let database = of_keys.database.map_or_default(|number| format!(" in database {number}"));
        rule(risks, applied, format!("{}*{database}{in_map}", of_keys.prefix));
    }
}

fn rule(risks: &mut Risks, rule: Diff<&KeyRule>, keys: String) {
    let mut risks = risks.of(Live).about(keys);
    let has_lower_quota = rule.falls(|it| limit(it.max_memory));
    if rule.new.eviction == RuleEviction::Never {
        risks.breaks(has_lower_quota, "writes above a new or lower maxMemory get OOM");
    } else {
        risks.deletes(has_lower_quota, "keys above a new or lower maxMemory are evicted");
    }
    risks.deletes(rule.rises(|it| it.jitter), "keys expire earlier than their TTL, because of jitterPercent");
    risks.deletes(
        rule.falls(|it| time_limit(it.negative_ttl)),
        "empty values expire after a new or shorter negativeTtl",
    );
    risks.breaks(rule.rises(|it| it.shadow), "every read misses in shadow mode");
    risks.breaks(rule.falls(|it| it.enabled_percent.unwrap_or(100)), "reads outside the lower enabledPercent miss");
    risks.breaks(rule.new.drill.is_some() && rule.changes(|it| &it.drill), "a drill makes reads miss or wait");
    let evicted = if rule.new.eviction == RuleEviction::Last {
        "keys lose eviction: never, and are evicted when protected keys fill a node"
    } else {
        "keys lose their protection, and are evicted like any others"
    };
    risks.weakens(rule.falls(|it| it.eviction), evicted);
    risks.weakens(rule.rises(|it| it.serve_stale), "expired values are served for longer");
    risks.weakens(rule.falls(|it| it.fill_window), "a write that races with a deletion can stay stale");
}

fn origin(risks: &mut Risks, origin: Diff<&Origin>) {
    let mut risks = risks.of(Live).about(&origin.new.name);
    risks.breaks(origin.falls(|it| it.timeout), "responses that take longer than the lower timeout get status 504");
    risks.breaks(origin.changes(|it| &it.ca_certificate), "requests fail unless the new CAs signed the certificate");
    let concurrency = |origin: &Origin| origin.max_concurrent_requests.unwrap_or(u32::MAX);
    risks.breaks(origin.falls(concurrency), "requests above the lower maxConcurrentRequests wait or fail");
    risks.weakens(origin.rises(concurrency), "more requests can reach an origin at once");
    risks.weakens(origin.falls(|it| it.url.starts_with("https:")), "an origin is reached without TLS");
    let body_ttl = |origin: &Origin| origin.request_bodies.as_ref().map(|bodies| bodies.ttl);
    risks.weakens(
        origin.rises(|it| it.default_ttl) || origin.rises(|it| it.error_ttl) || origin.rises(body_ttl),
        "more responses are cached, or for longer",
    );
    let fields = |origin: &Origin| origin.request_bodies.iter().flat_map(|it| it.ignore_fields.clone()).collect();
    risks.weakens(
        origin.gains(|it| it.ignore_headers.clone()) || origin.gains(fields),
        "requests that differ in a newly ignored header or field share their responses",
    );
}

fn loads(risks: &mut Risks, settings: Diff<&Settings>) {
    let loads = settings.map(|it| it.loads.as_ref());
    let both = [loads.old, loads.new];
    for key in both.into_iter().flatten().flat_map(|loads| &loads.rows).map(|rows| &rows.key) {
        let ttl = loads.map(|loads| Some(loads?.rows.iter().find(|rows| rows.key == *key)?.ttl));
        let mut risks = risks.of(Live).about(key.to_string());
        risks.breaks(ttl.new.is_none(), "reads miss instead of loading their row");
        risks.breaks(ttl.old.is_none(), "clients can no longer write keys that are loaded");
        risks.weakens(ttl.old.is_some() && ttl.new > ttl.old, "rows are cached for longer");
    }
    let is_public = |it: &Settings| it.loads.is_some() && (it.auth.dir.is_none() || it.auth.anonymous);
    let mut risks = risks.of(Live);
    risks.weakens(settings.rises(is_public), "clients without a password can read the loaded tables");
    if let Diff { old: Some(old), new: Some(new) } = loads {
        risks.weakens(
            time_limit(new.max_age) > time_limit(old.max_age),
            "loaded rows can be older than the former maxAge",
        );
    }
}

/// Compares the settings of the invalidation pod. `new` is `None` if the spec no longer has `postgres`.
pub(super) fn of_invalidation(risks: &mut Risks, old: &invalidation::Settings, new: Option<&invalidation::Settings>) {
    let has_new_slot = new.is_some_and(|new| new.slot != old.slot);
    risks.of(Live).deletes(has_new_slot, "the new replication slot invalidates all keys of the watched tables");
    for table in &old.tables {
        let same = || new.iter().flat_map(|new| &new.tables).filter(|other| other.name == table.name);
        let keeps_keys = table.keys.iter().all(|key| same().any(|other| other.keys.contains(key)));
        let keeps_tags = table.tags.iter().all(|tag| same().any(|other| other.tags.contains(tag)));
        let mut risks = risks.of(Live).about(&table.name);
        risks.weakens(!keeps_keys || !keeps_tags, "changed rows no longer invalidate some keys, which then stay stale");
    }
}
