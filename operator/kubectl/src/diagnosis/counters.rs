//! Findings from the nodes' statistics.
//!
//! Counters never fall, so they would still show a fault after its repair. A counter is therefore a warning only if it
//! rose between two snapshots, and a note otherwise.

use std::collections::BTreeSet;

use mizuya_api::{Isolation, Mode, RuleEviction, SizingReason};
use mizuya_operator::logic::preview::max_value_bytes;
use mizuya_settings::memory::{COLLECTION, MAX_COLLECTION_BYTES, MAX_VALUE_BYTES};
use mizuya_wire::{
    activity::{CLUSTER_COMMANDS, OTHER_COMMANDS, QUEUE_COMMANDS},
    stats::{Stats, hit_ratio},
    wording::counted,
};

use super::{
    finding::{Finding, Severity},
    keys::misses_on_purpose,
};
use crate::{output::units, snapshot::Snapshot};

const TARGET_HIT_RATIO: f64 = 0.8;
/// Minimum number of reads in five minutes for judging the hit ratio.
const MIN_READS: u64 = 500;
const MAX_REPLICATION_LAG_MS: u64 = 1000;

/// Error replies that indicate a fault, each with its fix.
const ERROR_REPLIES: [(&str, &str); 11] = [
    ("NOAUTH", "give the clients a password from the Secret in spec.auth.secretName, or else NAME-connection"),
    (
        "WRONGPASS",
        "give the clients a current password from the Secret in spec.auth.secretName, or else NAME-connection",
    ),
    ("NOPERM", "`kubectl mizuya cli -- acl log` shows the user, command and key; change spec.auth.permissions"),
    (
        "OOM",
        "keys with eviction: never fill a node or their maxMemory, or a command is larger than a node's memory: \
         consume those keys, send less, or raise spec.resources.limits.memory",
    ),
    ("OVERLOADED", "send smaller batches, add nodes, or raise spec.clientLimits"),
    ("CROSSSLOT", "split the script or transaction, or give its keys a common {hash tag}"),
    ("CLUSTERQUORUM", "too few nodes reached each other: keep spec.replication.memberCountQuorum pods running"),
    ("WRITEQUORUM", "too few copies were in sync: add nodes, or lower spec.replication.writeQuorum"),
    ("READQUORUM", "too few copies were in sync: add nodes, or lower spec.replication.readQuorum"),
    ("UNAVAILABLE", "a primary was unreachable or a key was locked: look for restarted pods"),
    ("OUTCOMEUNKNOWN", "a primary was lost before it answered: look for restarted pods"),
];

struct Readings<'a> {
    now: &'a Snapshot,
    earlier: Option<&'a Snapshot>,
}

/// A counter above zero.
struct Count {
    total: u64,
    severity: Severity,
    /// Such as "since the pods started, 3 in the last 5s".
    period: String,
}

impl Readings<'_> {
    /// Sums a counter over all pods. Returns `None` if it is 0. The severity is a warning only if it has risen since
    /// the earlier snapshot.
    fn count(&self, counter: impl Fn(&Stats) -> u64) -> Option<Count> {
        let total = Some(self.now.sum(&counter)).filter(|total| *total > 0)?;
        let Some(earlier) = self.earlier else {
            return Some(Count { total, severity: Severity::Note, period: "since the pods started".to_owned() });
        };
        let increases = self.now.pods.iter().filter_map(|pod| {
            let before = earlier.pods.iter().find(|old| old.state.name == pod.state.name)?;
            Some(counter(pod.stats()?).saturating_sub(counter(before.stats()?)))
        });
        let recent: u64 = increases.sum();
        let window = units::age(self.now.at.duration_since(earlier.at).as_secs());
        let severity = if recent > 0 { Severity::Warning } else { Severity::Note };
        Some(Count { total, severity, period: format!("since the pods started, {recent} in the last {window}") })
    }
}

pub(super) fn findings(now: &Snapshot, earlier: Option<&Snapshot>) -> Vec<Finding> {
    let readings = Readings { now, earlier };
    let of_cache = [
        oversized_values(&readings),
        rejected_connections(&readings),
        failed_handshakes(&readings),
        refused_plaintext(&readings),
        evictions(&readings),
        evicted_lists(&readings),
        split_transactions(&readings),
        queue_commands(&readings),
        cluster_commands(&readings),
        missing_commands(&readings),
        sizing(now),
        low_hit_ratio(now),
        no_clients(now),
    ];
    let of_cache = of_cache.into_iter().flatten().collect();
    [of_cache, unreachable_origins(&readings), keyed_headers(now), error_replies(&readings), of_pods(now)].concat()
}

fn oversized_values(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.totals.oversized_values)?;
    let string = readings.now.stats().map(|stats| max_value_bytes(stats.totals.max_bytes)).min()?;
    let collection = readings.now.stats().map(|stats| COLLECTION.of(stats.totals.max_bytes)).min()?;
    let values = if collection > MAX_VALUE_BYTES {
        format!("strings above {} and collections above {}", units::bytes(string), units::bytes(collection as u64))
    } else {
        format!("values above {}", units::bytes(string))
    };
    let cause = format!("{values} are refused: {} {}", counted(count.total, "write"), count.period);
    let finding = Finding::new(count.severity, "ValuesTooLarge", cause);
    if collection >= MAX_COLLECTION_BYTES {
        return Some(finding.fix("compress or split the values"));
    }
    Some(finding.fix(
        "compress or split the values, or raise spec.resources.limits.memory and, if it is set, spec.memory.maxMemory: a value \
         may take an eighth of a node's memory for entries, a string up to 64Mi and a collection up to 1Gi",
    ))
}

fn rejected_connections(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.traffic.rejected_connections)?;
    let cause = format!("{} rejected {}", counted(count.total, "connection"), count.period);
    let fix = "use connection pools, or raise spec.clientLimits.maxConnections; `kubectl mizuya top` shows the clients";
    Some(Finding::new(count.severity, "ConnectionsRejected", cause).fix(fix))
}

fn failed_handshakes(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.traffic.failed_handshakes)?;
    let cause = format!("{} failed {}", counted(count.total, "TLS handshake"), count.period);
    let needs_certificate = readings.now.cache.spec.tls.as_ref().is_some_and(|tls| tls.require_client_certificate);
    let own = if needs_certificate { ", and present a certificate that the Secret's ca.crt has signed" } else { "" };
    let fix = format!("check that the clients trust the certificate's CA, connect to a name in the certificate{own}");
    Some(Finding::new(count.severity, "TlsHandshakesFail", cause).fix(fix))
}

fn refused_plaintext(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.traffic.refused_plaintext)?;
    let cause = format!("{} rejected {}", counted(count.total, "plaintext connection"), count.period);
    let fix = "let the clients use TLS (rediss:// or https://), or set spec.tls.mode to optional until they do";
    Some(Finding::new(count.severity, "PlaintextRejected", cause).fix(fix))
}

fn unreachable_origins(readings: &Readings<'_>) -> Vec<Finding> {
    let finding = |name: &str| {
        let failures =
            |stats: &Stats| stats.origins.iter().filter(|it| it.name == name).map(|it| it.connect_failures).sum();
        let count = readings.count(failures)?;
        let of_pods = readings.now.stats().flat_map(|stats| &stats.origins).filter(|it| it.name == name);
        let error = &of_pods.max_by_key(|it| it.connect_failures)?.connect_error;
        let cause = format!("{} to the origin failed {}: {error}", counted(count.total, "connection"), count.period);
        let fix = "check that the origin runs, and its url and caCertificate in spec.origins";
        Some(Finding::new(count.severity, "OriginUnreachable", cause).about(name).fix(fix))
    };
    readings.now.cache.spec.origins.iter().filter_map(|origin| finding(&origin.name)).collect()
}

fn keyed_headers(snapshot: &Snapshot) -> Vec<Finding> {
    let finding = |name: &str| {
        let of_pods = snapshot.stats().flat_map(|stats| &stats.origins).filter(|it| it.name == name);
        // A rare header costs few hits.
        let frequent = of_pods.flat_map(|it| it.keyed_headers.iter().filter(|(_, count)| **count > it.requests / 100));
        let headers = Vec::from_iter(frequent.map(|(header, _)| header.as_str()).collect::<BTreeSet<_>>()).join(", ");
        let cause = format!("requests share a response only if they have the same {headers}");
        let fix = "if a header doesn't affect the response, add it to the origin's ignoreHeaders";
        (!headers.is_empty()).then(|| Finding::new(Severity::Note, "HeadersSplitCache", cause).about(name).fix(fix))
    };
    snapshot.cache.spec.origins.iter().filter_map(|origin| finding(&origin.name)).collect()
}

fn error_replies(readings: &Readings<'_>) -> Vec<Finding> {
    let finding = |(code, fix): (&str, &str)| {
        let count = readings.count(|stats| stats.traffic.errors.get(code).copied().unwrap_or_default())?;
        let cause = format!("{} got {code} {}", counted(count.total, "command"), count.period);
        Some(Finding::new(count.severity, "ErrorReplies", cause).about(code).fix(fix))
    };
    ERROR_REPLIES.into_iter().filter_map(finding).collect()
}

/// Reports the refused commands that `is_selected` accepts, with their names as the subjects.
fn refusals(readings: &Readings<'_>, code: &str, what: &str, is_selected: impl Fn(&str) -> bool) -> Option<Finding> {
    let selected = |stats: &Stats| {
        stats.traffic.refused_commands.iter().filter(|(name, _)| is_selected(name)).map(|(_, count)| count).sum()
    };
    let count = readings.count(selected)?;
    let names: BTreeSet<_> = readings.now.stats().flat_map(|stats| stats.traffic.refused_commands.keys()).collect();
    let subjects = names.into_iter().filter(|name| is_selected(name)).map(|name| name.to_uppercase().replace('|', " "));
    let cause = format!("{what}: {} refused {}", counted(count.total, "command"), count.period);
    Some(Finding { subjects: subjects.collect(), ..Finding::new(count.severity, code, cause) })
}

fn is_for_queues(command: &str) -> bool {
    QUEUE_COMMANDS.split(' ').any(|name| name == command)
}

fn queue_commands(readings: &Readings<'_>) -> Option<Finding> {
    let what = "a client needs streams or blocking commands, as Sidekiq, Celery, RQ and BullMQ do";
    let fix = "keep a Redis for the queue, and point only caches, sessions and rate limits at this cache";
    Some(refusals(readings, "QueueCommands", what, is_for_queues)?.fix(fix))
}

/// Only a note, because some libraries send `CLUSTER` to detect the mode, and work with either reply.
fn cluster_commands(readings: &Readings<'_>) -> Option<Finding> {
    let what = "a client asks for a Redis Cluster, and the cache looks like a single Redis";
    let finding = refusals(readings, "ClusterCommands", what, |name| name == CLUSTER_COMMANDS)?;
    let fix = "if a client fails with \"cluster support disabled\", turn its cluster mode off, or set \
               spec.service.redisCluster to true";
    let is_enabled = readings.now.cache.spec.service.redis_cluster;
    (!is_enabled).then(|| Finding { severity: Severity::Note, ..finding }.fix(fix))
}

/// Only a note, because tools and libraries try commands to detect features.
fn missing_commands(readings: &Readings<'_>) -> Option<Finding> {
    let is_selected = |name: &str| !is_for_queues(name) && ![CLUSTER_COMMANDS, OTHER_COMMANDS].contains(&name);
    let finding = refusals(readings, "MissingCommands", "a client sends commands that the cache lacks", is_selected)?;
    let fix = "if the application needs them, follow the advice in the error reply, or keep a Redis for that part";
    Some(Finding { severity: Severity::Note, ..finding }.fix(fix))
}

/// Reports evictions. A full cache always evicts, so they are a warning only while too many reads miss, and more memory
/// may help.
fn evictions(readings: &Readings<'_>) -> Option<Finding> {
    let now = readings.now;
    let spec = &now.cache.spec;
    let count = readings.count(|stats| stats.totals.evictions)?;
    let evicted = format!("{} evicted {}", counted(count.total, "entry"), count.period);
    let misses_too_much = low_hit_ratio(now).is_some() && !misses_on_purpose(now, "");
    let severity = if misses_too_much { count.severity } else { Severity::Note };
    if !now.stats().any(|stats| stats.totals.bytes >= stats.totals.budget_bytes / 10 * 8) {
        let finding = Finding::new(severity, "Evictions", format!("{evicted}, but no pod's memory is full now"));
        let has_quota = spec.rules.iter().any(|rule| rule.max_memory.is_some());
        return Some(finding.fix(if has_quota { "if too many reads miss, raise the maxMemory of a rule" } else { "" }));
    }
    let memory = if spec.memory.max_memory.is_some() {
        "spec.memory.maxMemory and spec.resources.limits.memory"
    } else {
        "spec.resources.limits.memory"
    };
    let sizing = now.status().and_then(|status| status.sizing.as_ref());
    let (severity, fix) = match sizing {
        Some(sizing) if sizing.reason == SizingReason::RightSized => (Severity::Note, sizing.message.clone()),
        Some(sizing) if sizing.reason == SizingReason::Uneven => (severity, sizing.message.clone()),
        _ => {
            let nodes = match spec.autoscaling {
                _ if spec.mode != Mode::Ha => "",
                Some(_) => "spec.autoscaling.minReplicas or ",
                None => "spec.replicas or ",
            };
            let advice = sizing.filter(|it| !it.advice.is_empty()).map(|it| format!("; {}", it.advice));
            (severity, format!("if too many reads miss, raise {nodes}{memory}{}", advice.unwrap_or_default()))
        }
    };
    Some(Finding::new(severity, "Evictions", format!("memory is full: {evicted}")).fix(fix))
}

/// Stays a warning until a rule pins keys, because a queue loses its items at once, and no counter rises afterwards.
fn evicted_lists(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.totals.evicted_lists)?;
    let is_repaired = readings.now.cache.spec.rules_of(None).any(|rule| rule.eviction == Some(RuleEviction::Never));
    let severity = if is_repaired { count.severity } else { Severity::Warning };
    let cause = format!("{} without a TTL evicted {}", counted(count.total, "list"), count.period);
    let fix = "if they are queues, their items are lost: add a rule with their prefix and `eviction: never` to \
               spec.rules. If they can be rebuilt, give them a TTL";
    Some(Finding::new(severity, "ListsEvicted", cause).fix(fix))
}

/// Only a note, because client libraries also use `MULTI` for pipelines that need no atomicity.
fn split_transactions(readings: &Readings<'_>) -> Option<Finding> {
    let count = readings.count(|stats| stats.traffic.split_transactions)?;
    let cause = format!(
        "a plain MULTI is atomic only within each hash slot, and {} wrote to several slots {}",
        counted(count.total, "transaction"),
        count.period
    );
    let fix = "if the application relies on them, for example to write a value and release its lock, set \
               spec.isolation to transactions, or give the keys a common {hash tag}";
    let is_split = readings.now.cache.spec.isolation == Isolation::Auto;
    is_split.then(|| Finding::new(Severity::Note, "SplitTransactions", cause).fix(fix))
}

fn sizing(snapshot: &Snapshot) -> Option<Finding> {
    let sizing = snapshot.status()?.internal.sizing.as_ref()?;
    let fix = match (sizing.reason, snapshot.cache.spec.autoscaling) {
        (SizingReason::AtMaximum, Some(_)) => "raise spec.autoscaling.maxReplicas".to_owned(),
        (_, None) if sizing.recommended_replicas > sizing.observed_replicas.max(snapshot.cache.spec.replicas) => {
            let (scope, name, replicas) = (&snapshot.scope, snapshot.name(), sizing.recommended_replicas);
            format!("raise spec.resources.limits.memory, or: kubectl {scope} scale cc/{name} --replicas {replicas}")
        }
        _ => return None,
    };
    Some(Finding::new(Severity::Warning, "TooFewNodes", &sizing.message).fix(fix))
}

/// Reports a hit ratio below the target. Only a note, because the ratio lags five minutes behind a repair.
fn low_hit_ratio(snapshot: &Snapshot) -> Option<Finding> {
    let hits = snapshot.sum(|stats| stats.totals.recent_hits);
    let misses = snapshot.sum(|stats| stats.totals.recent_misses);
    let ratio = hit_ratio(hits, misses).filter(|ratio| hits + misses >= MIN_READS && *ratio < TARGET_HIT_RATIO)?;
    let cause = format!("{} of the reads in the last five minutes were hits", units::percent(ratio));
    if misses_on_purpose(snapshot, "") {
        let fix = "the spec makes reads miss: see mode, and shadow, enabledPercent and drill in spec.rules";
        return Some(Finding::new(Severity::Note, "LowHitRatio", cause).fix(fix));
    }
    let cause = cause + "; aim for 80%";
    Some(Finding::new(Severity::Note, "LowHitRatio", cause).fix(
        "the usual causes are short TTLs, keys with a timestamp or request ID, and evictions; `kubectl mizuya top` shows the \
         misses by prefix",
    ))
}

fn no_clients(snapshot: &Snapshot) -> Option<Finding> {
    let is_idle = |stats: &Stats| {
        stats.ready
            && stats.totals.hits + stats.totals.misses == 0
            && stats.traffic.commands.iter().all(|command| command.group == "other")
            && stats.traffic.failed_handshakes + stats.traffic.refused_plaintext + stats.traffic.subscribers == 0
            && ERROR_REPLIES.iter().all(|(code, _)| stats.traffic.errors.get(*code).is_none_or(|count| *count == 0))
            && !stats.traffic.refused_commands.keys().any(|name| is_for_queues(name))
            && stats.origins.iter().all(|origin| origin.requests == 0)
    };
    if snapshot.pods.is_empty() || !snapshot.pods.iter().all(|pod| pod.stats().is_some_and(is_idle)) {
        return None;
    }
    let address = snapshot.status()?.endpoint.as_ref()?;
    let policy =
        if snapshot.cache.spec.network.policy { ", and admit other namespaces in spec.network.clients" } else { "" };
    let finding =
        Finding::new(Severity::Note, "NoClients", "no client has read or written a key since the pods started");
    Some(finding.fix(format!("connect to {address}{policy}")))
}

fn of_pods(snapshot: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    for pod in &snapshot.pods {
        let Some(totals) = pod.stats().map(|stats| stats.totals) else { continue };
        if (1..totals.max_bytes).contains(&totals.budget_bytes) {
            let cause =
                "the process is near its memory limit, so it evicts entries early and reads from clients slowly";
            let fix = "raise spec.resources.limits.memory, or use fewer connections and smaller pipelines";
            findings.push(Finding::new(Severity::Warning, "MemoryPressure", cause).about(&pod.state.name).fix(fix));
        }
        if totals.replication_lag_ms > MAX_REPLICATION_LAG_MS {
            let cause = "replicas take over a second to confirm this pod's writes";
            let fix = "look for a pod that lacks CPU in `kubectl mizuya top`, and check the network between the pods";
            findings.push(Finding::new(Severity::Warning, "ReplicationLag", cause).about(&pod.state.name).fix(fix));
        }
    }
    findings
}
