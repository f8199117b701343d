//! The CEL validation rules of the CRD, as one table. Every message says how to fix the spec.
//!
//! The API server fills in defaults before it evaluates the rules, so a rule can read any field that has a default. A
//! rule with `oldSelf` is only evaluated when an existing object changes. The schemas of durations and sizes have their
//! own rule for the syntax.

use crate::duration::is_duration;

/// One entry of `x-kubernetes-validations`.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Path of the object that the rule checks, such as `spec.replication`. Empty for the root.
    pub path: &'static str,
    /// CEL expression that must be true. `self` is the object at `path`.
    pub rule: &'static str,
    /// What is wrong and how to fix it.
    pub message: &'static str,
    /// Field below `path` that the error names.
    pub field: &'static str,
}

const fn rule(path: &'static str, field: &'static str, rule: &'static str, message: &'static str) -> Rule {
    Rule { path, rule, message, field }
}

/// Builds a rule whose `self` is the whole spec.
const fn spec_rule(field: &'static str, rule: &'static str, message: &'static str) -> Rule {
    Rule { path: "spec", rule, message, field }
}

/// Builds a rule whose `self` is one item of `spec.rules`.
const fn key_rule(field: &'static str, rule: &'static str, message: &'static str) -> Rule {
    Rule { path: "spec.rules[]", rule, message, field }
}

/// Builds the rule for a field that is immutable while the cache runs or has volumes.
macro_rules! fixed_while_running {
    ($field:literal, $is_unchanged:literal, $what:literal) => {
        spec_rule(
            $field,
            concat!("(", $is_unchanged, ") || self.replicas == 0 && oldSelf.replicas == 0 && !has(oldSelf.storage)"),
            concat!(
                $what,
                ". To keep the keys, create a second CacheCluster and fill it with kubectl mizuya migrate. To drop \
                 them, set replicas to 0 and remove storage first"
            ),
        )
    };
}

/// Builds the rule for a duration's limits. A malformed value passes, because the type's own rule reports it.
///
/// CEL's durations have no days. So `2d` is compared as `200h`, which gives the same result for limits below a day.
macro_rules! duration_rule {
    ($path:literal, [$first:literal $(, $more:literal)*], $message:literal) => {
        rule(
            $path,
            "",
            concat!(
                "!(", is_duration!(), ") || duration(self.replace('d', '00h'))", $first,
                $(" && duration(self.replace('d', '00h'))", $more,)*
            ),
            $message,
        )
    };
}

/// All validation rules, in the order of the spec's fields.
pub const RULES: &[Rule] = &[
    rule("", "", "self.metadata.name.size() <= 40", "metadata.name may have at most 40 characters: shorten it"),
    rule(
        "",
        "",
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
        "metadata.name becomes the name of a Service: use lower-case letters, digits and '-', begin with a letter and \
         end with a letter or digit",
    ),
    spec_rule(".replicas", "self.replicas >= 0", "replicas must be at least 0, which stops the cache"),
    spec_rule(".replicas", "self.replicas <= 256", "replicas must be at most 256; use several CacheClusters for more"),
    spec_rule(
        ".partitions",
        "self.partitions >= self.replicas && self.partitions <= 16384",
        "partitions must be between replicas and 16384; leave it out for 256",
    ),
    // 3 is allowed because the default cannot be told apart from an explicit 3.
    spec_rule(
        ".replicas",
        "self.mode != 'single' || self.replicas in [0, 1, 3]",
        "mode single runs one node: leave replicas out or set it to 1, or set mode to ha",
    ),
    spec_rule(
        ".replication",
        "self.mode != 'single' || self.replication.readQuorum == 1 && self.replication.writeQuorum == 1 && \
         type(self.replication.memberCountQuorum) != int",
        "mode single has no quorums: leave them out, or set mode to ha",
    ),
    spec_rule(
        ".autoscaling",
        "!has(self.autoscaling) || self.mode == 'ha'",
        "autoscaling needs mode ha: leave it out, or set mode to ha",
    ),
    spec_rule(
        ".autoscaling.minReplicas",
        "!has(self.autoscaling) || self.autoscaling.minReplicas >= self.replication.factor && \
         (type(self.replication.memberCountQuorum) != int || self.autoscaling.minReplicas >= self.replication.memberCountQuorum)",
        "autoscaling.minReplicas must be at least replication.factor and a fixed replication.memberCountQuorum: raise \
         it",
    ),
    spec_rule(
        ".autoscaling.maxReplicas",
        "!has(self.autoscaling) || self.autoscaling.maxReplicas >= self.autoscaling.minReplicas && \
         self.autoscaling.maxReplicas <= 256 && self.autoscaling.maxReplicas <= self.partitions",
        "autoscaling.maxReplicas must be between minReplicas (3 by default) and 256, and at most partitions",
    ),
    rule(
        "spec.sizing",
        ".maxMissesAboveBestPercent",
        "self.maxMissesAboveBestPercent >= 1 && self.maxMissesAboveBestPercent <= 1000",
        "sizing.maxMissesAboveBestPercent must be a percentage between 1 and 1000, such as 10",
    ),
    duration_rule!(
        "spec.sizing.shrinkAfter",
        [" >= duration('1m')"],
        "sizing.shrinkAfter must be at least 1m, such as 24h"
    ),
    rule(
        "spec.replication",
        ".factor",
        "self.factor >= 1 && self.factor <= 16",
        "replication.factor must be between 1 and 16; 2 survives the loss of one node",
    ),
    rule(
        "spec.replication",
        ".writeQuorum",
        "self.writeQuorum >= 1 && self.writeQuorum <= self.factor",
        "replication.writeQuorum must be between 1 and replication.factor: lower it or raise the factor",
    ),
    rule(
        "spec.replication",
        ".readQuorum",
        "self.readQuorum >= 1 && self.readQuorum <= self.factor",
        "replication.readQuorum must be between 1 and replication.factor: lower it or raise the factor",
    ),
    spec_rule(
        ".replication.readFrom",
        "self.replication.readFrom == 'primary' || self.mode != 'single' && self.replication.factor > 1",
        "replication.readFrom: nearest needs replicas: use mode ha with a replication.factor above 1",
    ),
    spec_rule(
        ".replication.readFrom",
        "self.replication.readFrom == 'primary' || self.replication.readQuorum == 1 && !has(self.hotKeys.nearCacheTtl)",
        "replication.readFrom: nearest can't be combined with a readQuorum above 1 or with hotKeys.nearCacheTtl: \
         delete one of them",
    ),
    spec_rule(
        ".replication.writeQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || self.replication.writeQuorum <= self.replicas",
        "replication.writeQuorum is above replicas, so no write could succeed: lower it or raise replicas",
    ),
    spec_rule(
        ".replication.readQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || self.replication.readQuorum <= self.replicas",
        "replication.readQuorum is above replicas, so no read could succeed: lower it or raise replicas",
    ),
    rule(
        "spec.replication",
        ".memberCountQuorum",
        "type(self.memberCountQuorum) == int ? self.memberCountQuorum >= 1 : self.memberCountQuorum == 'auto'",
        "replication.memberCountQuorum must be auto or a number of at least 1",
    ),
    spec_rule(
        ".replication.memberCountQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || type(self.replication.memberCountQuorum) != int || \
         self.replication.memberCountQuorum <= self.replicas",
        "replication.memberCountQuorum is above replicas so it could never be reached: set it to auto, or raise \
         replicas",
    ),
    rule(
        "spec.ports",
        ".client",
        "self.client >= 1024 && self.client <= 65533",
        "ports.client must be between 1024 and 65533: nodes run without privileges, and the gossip port is the client \
         port + 2",
    ),
    rule(
        "spec.ports",
        ".http",
        "self.http >= 1024 && self.http <= 65535 && self.http != self.client && self.http != self.client + 2",
        "ports.http must be between 1024 and 65535 and differ from the client port and the gossip port (client + 2)",
    ),
    fixed_while_running!(
        ".ports",
        "self.ports.client == oldSelf.ports.client && self.ports.http == oldSelf.ports.http",
        "ports cannot be changed while the cache runs, but service.port gives clients another port"
    ),
    fixed_while_running!(
        ".mode",
        "(self.mode == 'disabled') == (oldSelf.mode == 'disabled')",
        "mode cannot be changed to or from disabled while the cache runs, but a rule with enabledPercent: 0 turns \
         caching off"
    ),
    fixed_while_running!(
        ".partitions",
        "self.partitions == oldSelf.partitions",
        "partitions cannot be changed, because they determine where each key is stored"
    ),
    fixed_while_running!(
        ".olric.defaultMap",
        "(has(self.olric.defaultMap) ? self.olric.defaultMap : 'cc-relay') == \
         (has(oldSelf.olric.defaultMap) ? oldSelf.olric.defaultMap : 'cc-relay')",
        "olric.defaultMap cannot be changed while the cache runs"
    ),
    fixed_while_running!(
        ".placement.perNode",
        "self.placement.perNode == oldSelf.placement.perNode",
        "placement.perNode cannot be changed while the cache runs"
    ),
    spec_rule(
        ".placement.perNode",
        "!self.placement.perNode || self.mode == 'single' && !has(self.storage)",
        "placement.perNode runs independent caches without volumes: set mode to single, and leave storage out",
    ),
    // 2 is allowed because the default cannot be told apart from an explicit 2.
    spec_rule(
        ".replication.factor",
        "!self.placement.perNode || self.replication.factor <= 2",
        "placement.perNode keeps one copy of each key: leave replication.factor out or set it to 1, or use mode ha for \
         copies",
    ),
    spec_rule(
        ".service.port",
        "!has(self.service.port) || self.service.port >= 1 && self.service.port <= 65535 && \
         (!has(self.origins) || self.origins.all(origin, origin.port != self.service.port))",
        "service.port must be between 1 and 65535, and differ from the ports of origins",
    ),
    rule(
        "spec.service",
        "",
        "(self.type != 'ClusterIP' || !has(self.sourceRanges) && !has(self.externalTrafficPolicy)) && \
         (self.type == 'LoadBalancer' || !has(self.loadBalancerClass))",
        "service: sourceRanges, externalTrafficPolicy and loadBalancerClass have no effect with this type: leave them \
         out, or set type to LoadBalancer",
    ),
    rule(
        "spec.service",
        ".podNetworks",
        "self.redisCluster || !has(self.podNetworks)",
        "service.podNetworks has no effect while the cache looks like a single Redis: leave it out, or set \
         service.redisCluster to true",
    ),
    spec_rule(
        ".service.trafficDistribution",
        "!self.placement.perNode || !has(self.service.trafficDistribution)",
        "service.trafficDistribution has no effect with placement.perNode, which already routes each client to its own \
         Kubernetes node: leave it out",
    ),
    rule(
        "spec.service",
        ".trafficDistribution",
        "!has(self.trafficDistribution) || !has(self.annotations) || \
         !('service.kubernetes.io/topology-mode' in self.annotations) && \
         !('service.kubernetes.io/topology-aware-hints' in self.annotations)",
        "the annotations topology-mode and topology-aware-hints can override service.trafficDistribution: delete them \
         from service.annotations",
    ),
    rule(
        "spec.service",
        ".sourceRanges",
        "!has(self.sourceRanges) || self.sourceRanges.all(range, range.matches('^[0-9a-fA-F.:]+/[0-9]{1,3}$'))",
        "service.sourceRanges must be CIDRs such as 203.0.113.0/24",
    ),
    rule(
        "spec.auth",
        ".permissions",
        "!self.allowAnonymous || !has(self.permissions) || size(self.permissions) == 0 || 'default' in self.permissions",
        "with allowAnonymous, clients without a password are the user default, who has no permissions here: set \
         permissions.default to rules such as '~* &* +@all'",
    ),
    rule(
        "spec.tls",
        ".requireClientCertificate",
        "!self.requireClientCertificate || has(self.secretName)",
        "requireClientCertificate needs the CA of your clients: set tls.secretName to a Secret with ca.crt, tls.crt and \
         tls.key",
    ),
    rule(
        "spec.network",
        ".egress",
        "!has(self.egress.rules) || self.policy && self.egress.enabled",
        "network.egress.rules needs network.policy and network.egress.enabled: delete the rules, or write your own \
         NetworkPolicy",
    ),
    spec_rule(
        ".service.type",
        "self.service.type == 'ClusterIP' || has(self.service.sourceRanges) && self.service.sourceRanges.size() > 0 || \
         !has(self.origins) && (has(self.auth) && !self.auth.allowAnonymous || \
         has(self.tls) && self.tls.requireClientCertificate && self.tls.mode == 'required')",
        "service.type would open the cache to everybody: set auth or service.sourceRanges; auth: {} is enough. Origins \
         have no passwords, so they need sourceRanges",
    ),
    spec_rule(
        ".service.sourceRanges",
        "self.network.policy || self.service.type != 'NodePort' || !has(self.service.sourceRanges)",
        "only the NetworkPolicy enforces service.sourceRanges of a NodePort: set network.policy to true",
    ),
    rule(
        "spec.network",
        "",
        "self.policy || self.sameNamespace && !has(self.clients)",
        "network: clients and sameNamespace have no effect without the policy: leave them out, or set policy to true",
    ),
    rule(
        "spec.olric",
        ".defaultMap",
        "!has(self.defaultMap) || self.defaultMap.matches('^[A-Za-z0-9._:-]{1,64}$')",
        "olric.defaultMap must be 1 to 64 letters, digits, '.', '_', ':' or '-'",
    ),
    spec_rule(
        ".image",
        "!has(self.image) || self.image.matches('^[^ \\t\\n]{1,512}$')",
        "image must be a reference such as registry.example/mizuya/node:1.0, without spaces; leave it out for the \
         operator's default",
    ),
    duration_rule!(
        "spec.leaveTimeout",
        [" <= duration('4m')"],
        "leaveTimeout must be at most 4m, because a pod has 5 minutes to stop"
    ),
    rule(
        "spec.changes",
        ".maxMissIncreasePercent",
        "self.maxMissIncreasePercent >= 0 && self.maxMissIncreasePercent <= 1000",
        "changes.maxMissIncreasePercent must be a percentage between 0 and 1000, such as 25",
    ),
    duration_rule!(
        "spec.hotKeys.nearCacheTtl",
        [" >= duration('1ms')", " <= duration('100ms')"],
        "hotKeys.nearCacheTtl must be a duration from 1ms to 100ms; leave it out to turn it off"
    ),
    // Until a claim is bound there is no `volumeSize`, and every field of `storage` may change.
    rule(
        "",
        ".spec.storage.size",
        "!has(self.spec.storage) || !has(oldSelf.spec.storage) || !has(oldSelf.status.volumeSize) || \
         !has(self.spec.storage.size) || !isQuantity(self.spec.storage.size) || \
         has(oldSelf.spec.storage.size) && self.spec.storage.size == oldSelf.spec.storage.size || \
         !quantity(self.spec.storage.size).isLessThan(quantity(oldSelf.status.volumeSize))",
        "storage.size is below status.volumeSize, and Kubernetes can't shrink volumes: raise it or leave it out. For \
         smaller volumes, remove storage, wait until the cache is Ready, delete any retained claims, and set storage \
         again. The keys stay in memory meanwhile",
    ),
    rule(
        "",
        ".spec.storage.storageClassName",
        "!has(self.spec.storage) || !has(oldSelf.spec.storage) || !has(oldSelf.status.volumeSize) || \
         (has(self.spec.storage.storageClassName) ? self.spec.storage.storageClassName : '-') == \
         (has(oldSelf.spec.storage.storageClassName) ? oldSelf.spec.storage.storageClassName : '-')",
        "storage.storageClassName cannot be changed once a volume is bound: remove storage, wait until the cache is \
         Ready, delete any retained claims, and set storage again. The keys stay in memory meanwhile",
    ),
    // While the Secret is missing or invalid, the operator applies nothing.
    rule(
        "",
        ".spec.storage.encryptionSecretName",
        "!has(self.spec.storage) || !has(oldSelf.spec.storage) || !has(oldSelf.status.volumeSize) || \
         !has(oldSelf.spec.storage.encryptionSecretName) || has(self.spec.storage.encryptionSecretName) && \
         self.spec.storage.encryptionSecretName == oldSelf.spec.storage.encryptionSecretName || \
         has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Stalled' && \
         c.message.contains('encryptionSecretName'))",
        "storage.encryptionSecretName cannot be changed or removed, because existing snapshots need it: to rotate the \
         key, use the same Secret and add a line above the old key",
    ),
    rule(
        "spec.clientLimits",
        ".maxConnections",
        "self.maxConnections >= 1",
        "clientLimits.maxConnections must be at least 1; leave it out for 10000",
    ),
    spec_rule(
        ".maxConcurrentFills",
        "!has(self.maxConcurrentFills) || self.maxConcurrentFills >= 1 && self.maxConcurrentFills <= 10000",
        "maxConcurrentFills must be between 1 and 10000; leave it out for no limit",
    ),
    key_rule(
        ".database",
        "!has(self.database) || self.database >= 0 && self.database <= 15",
        "database must be between 0 and 15; leave it out for all databases",
    ),
    duration_rule!(
        "spec.rules[].fillTimeout",
        [" >= duration('1ms')", " <= duration('1h')"],
        "fillTimeout must be a duration from 1ms to 1h, such as 45s"
    ),
    key_rule(
        ".jitterPercent",
        "!has(self.jitterPercent) || self.jitterPercent >= 0 && self.jitterPercent <= 90",
        "jitterPercent must be between 0 and 90",
    ),
    key_rule(
        "",
        "(!has(self.enabledPercent) || self.enabledPercent >= 0 && self.enabledPercent <= 100) && \
         (!has(self.compareOneIn) || self.compareOneIn >= 1)",
        "enabledPercent must be between 0 and 100, and compareOneIn at least 1",
    ),
    key_rule(
        ".drill",
        "!has(self.drill) || self.drill.percent >= 1 && self.drill.percent <= 100 && \
         (!has(self.drill.maxMissesPerSecond) || self.drill.maxMissesPerSecond >= 1)",
        "drill: percent must be between 1 and 100, and maxMissesPerSecond at least 1",
    ),
    duration_rule!(
        "spec.rules[].drill.delay",
        [" >= duration('1ms')", " <= duration('10s')"],
        "drill: delay must be between 1ms and 10s"
    ),
    key_rule(
        ".drill",
        "!has(self.drill) || !has(self.drill.delay) || !has(self.drill.maxMissesPerSecond)",
        "drill: maxMissesPerSecond has no effect with delay, which causes no misses: leave it out",
    ),
    key_rule(
        ".map",
        "!has(self.map) || !has(self.database) && !has(self.serveStale) && !has(self.fillWindow) && \
         !has(self.fillTimeout) && (!has(self.drill) || !has(self.drill.delay))",
        "database, serveStale, fillWindow, fillTimeout and drill.delay work for Redis clients only: leave them out, or \
         leave out map",
    ),
    spec_rule(
        ".rules",
        "!has(self.rules) || self.rules.all(rule, !has(rule.map) || !rule.map.matches('^(db([1-9]|1[0-5]))?$') && \
         rule.map != (has(self.olric.defaultMap) ? self.olric.defaultMap : 'cc-relay'))",
        "map: this name is reserved for the keys of Redis clients: leave it out",
    ),
    rule(
        "spec.olric",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !map.name.matches('^(db([1-9]|1[0-5]))?$') && \
         map.name != (has(self.defaultMap) ? self.defaultMap : 'cc-relay'))",
        "olric.maps: this name is reserved for the keys of Redis clients: use spec.defaultTtl for them",
    ),
    spec_rule(
        ".origins",
        "!has(self.origins) || self.origins.all(origin, origin.port >= 1024 && origin.port <= 65535 && \
         !(origin.port in [self.ports.client, self.ports.client + 2, self.ports.http]) && \
         self.origins.exists_one(other, other.port == origin.port || other.name == origin.name))",
        "origins: each needs a unique name and a unique port: use a port from 1024 to 65535 other than ports.client, \
         the gossip port (client + 2) and ports.http",
    ),
    spec_rule(
        ".origins",
        "!has(self.origins) || self.origins.all(origin, (!has(origin.maxConcurrentRequests) || origin.maxConcurrentRequests >= 1) && \
         (!has(origin.compareOneIn) || origin.compareOneIn >= 1))",
        "origins: maxConcurrentRequests and compareOneIn must be at least 1; leave them out for no limit and no \
         comparisons",
    ),
    spec_rule(
        ".origins",
        "!has(self.origins) || self.origins.all(origin, !has(origin.caCertificate) || origin.caCertificate.startsWith('-----BEGIN CERTIFICATE-----'))",
        "origins: caCertificate must be in PEM format: it begins with -----BEGIN CERTIFICATE-----",
    ),
    duration_rule!(
        "spec.origins[].timeout",
        [" >= duration('1ms')", " <= duration('1h')"],
        "origins: timeout must be a duration from 1ms to 1h, such as 90s"
    ),
    duration_rule!(
        "spec.origins[].defaultTtl",
        [".getMilliseconds() % 1000 == 0"],
        "origins: defaultTtl must be in whole seconds, as in HTTP, such as 5s or 2m"
    ),
    duration_rule!(
        "spec.origins[].errorTtl",
        [".getMilliseconds() % 1000 == 0", " <= duration('5m')"],
        "origins: errorTtl must be in whole seconds, as in HTTP, and at most 5m"
    ),
    spec_rule(
        ".origins",
        "!has(self.origins) || self.origins.all(origin, !has(origin.warmCaches) || origin.warmCaches.all(url, url.matches('^https?://.+$')))",
        "origins: warmCaches must be addresses such as https://cache.eu.example.com",
    ),
    spec_rule(
        ".origins",
        "!has(self.origins) || self.origins.all(origin, origin.name.matches('^[a-z0-9-]{1,40}$') && origin.url.matches('^https?://.+$'))",
        "origins: name must be lower-case letters, digits or '-', and url an address such as \
         http://catalog.default.svc:8080",
    ),
    spec_rule(
        ".postgres",
        "!has(self.postgres) || self.mode == 'ha'",
        "postgres works in mode ha only: leave it out, or set mode to ha",
    ),
    rule(
        "spec.postgres",
        ".invalidation",
        "has(self.invalidation) || has(self.loads)",
        "postgres has nothing to watch: set invalidation or loads in it, or leave it out",
    ),
    rule(
        "spec.postgres",
        ".slotName",
        "!has(self.slotName) || self.slotName.matches('^[a-z0-9_]{1,50}$')",
        "postgres: slotName must be 1 to 50 lower-case letters, digits or '_'; leave it out for a generated name",
    ),
    rule(
        "spec.postgres.invalidation",
        ".tables",
        "self.tables.all(table, (has(table.keys) && table.keys.size() > 0 || \
         has(table.tags) && table.tags.size() > 0) && (!has(table.keys) || table.keys.all(key, key.matches('^[^{*]'))))",
        "invalidation: each table needs keys or tags, and each key must begin with a literal prefix, such as user:{id}",
    ),
    rule(
        "spec.postgres.invalidation",
        ".tables",
        "self.tables.all(table, !has(table.tags) || table.tags.all(tag, tag.matches('^[^{*](.*[^*])?$')))",
        "invalidation: tags must begin with a literal prefix and can't end with *, such as category:{id}",
    ),
    spec_rule(
        ".postgres.loads",
        "!has(self.postgres) || !has(self.postgres.loads) || self.postgres.loads.allowAnonymous || \
         has(self.auth) && !self.auth.allowAnonymous",
        "loads would let every client read these tables without a password: set auth without allowAnonymous, or set \
         postgres.loads.allowAnonymous to true",
    ),
    rule(
        "spec.postgres",
        ".loads.secretName",
        "!has(self.loads) || self.loads.secretName != self.secretName && \
         (!has(self.loads.warmCachesSecretName) || self.loads.warmCachesSecretName != self.secretName)",
        "nodes must not get the Secret in postgres.secretName, whose user can read every change in the database: for \
         loads, use a Secret with a user who may only SELECT",
    ),
    // A cluster has at most five voters, so 3 is always a majority.
    spec_rule(
        ".postgres.loads.maxAge",
        "!has(self.postgres) || !has(self.postgres.loads) || !has(self.postgres.loads.maxAge) || \
         self.postgres.loads.maxAge == '0s' || self.replicas == 0 || \
         type(self.replication.memberCountQuorum) != int || self.replication.memberCountQuorum >= 3 || \
         2 * self.replication.memberCountQuorum > (has(self.autoscaling) ? self.autoscaling.maxReplicas : self.replicas)",
        "loads.maxAge needs a majority quorum, or one side of a network split would serve stale rows: set \
         replication.memberCountQuorum to auto",
    ),
    duration_rule!(
        "spec.postgres.loads.maxAge",
        [" >= duration('1s') || self == '0s'"],
        "loads.maxAge must be a duration of at least 1s, or 0s for no limit"
    ),
    rule(
        "spec.postgres.loads",
        ".maxConnections",
        "self.maxConnections >= 1 && self.maxConnections <= 1000",
        "loads.maxConnections must be between 1 and 1000",
    ),
    rule(
        "spec.postgres.loads",
        ".rows",
        "self.rows.all(row, oldSelf.rows.all(old, old.key != row.key || old.table == row.table && old.columns == row.columns))",
        "loads: the table and columns of a key cannot be changed, because cached rows would keep the old ones: use \
         another key, such as v2:user:{id}",
    ),
    rule(
        "spec.postgres.loads.rows[]",
        ".key",
        "self.key.matches('^([^{}]|[{][{]|[}][}])+[{][^{}]+[}]([^{}]|[{][{]|[}][}])*$') && !self.key.endsWith('*')",
        "loads: key must be a literal prefix followed by exactly one column in braces, without * at the end, such as \
         user:{id}",
    ),
    rule(
        "spec.postgres.loads.rows[]",
        ".table",
        "self.table.matches('^[^.\"]+[.][^.\"]+$')",
        "loads: table must be a schema and a name without quotes, such as public.users",
    ),
    duration_rule!(
        "spec.postgres.loads.rows[].ttl",
        [" >= duration('1ms')"],
        "loads: ttl must be a duration above zero, such as 1h"
    ),
    spec_rule(
        ".storage",
        "self.mode != 'disabled' || !has(self.storage)",
        "mode disabled stores nothing: leave storage out, or set mode to ha",
    ),
    spec_rule(
        ".memory.maxMemory",
        "!has(self.memory.maxMemory) || !isQuantity(self.memory.maxMemory) || \
         (has(self.resources) && has(self.resources.limits) && 'memory' in self.resources.limits ? \
         quantity(self.memory.maxMemory).isLessThan(quantity(string(self.resources.limits['memory']))) : \
         has(self.resources) && has(self.resources.requests) && 'memory' in self.resources.requests ? \
         quantity(self.memory.maxMemory).isLessThan(quantity(string(self.resources.requests['memory']))) : \
         quantity(self.memory.maxMemory).isLessThan(quantity('256Mi')))",
        "memory.maxMemory must be below the memory limit (resources.limits.memory, 256Mi by default), because a node \
         needs memory for more than its entries: raise resources.limits.memory, or leave maxMemory out",
    ),
    spec_rule(
        ".resources",
        "!has(self.resources) || !has(self.resources.limits) || !('memory' in self.resources.limits) || \
         quantity(string(self.resources.limits['memory'])).compareTo(quantity('64Mi')) >= 0",
        "resources.limits.memory must be at least 64Mi: write the unit too, such as 512Mi",
    ),
    spec_rule(
        ".resources",
        "!has(self.resources) || !has(self.resources.requests) || !('memory' in self.resources.requests) || \
         (has(self.resources.limits) && 'memory' in self.resources.limits) || \
         quantity(string(self.resources.requests['memory'])).compareTo(quantity('64Mi')) >= 0",
        "resources.requests.memory must be at least 64Mi, because it is also the limit: write the unit too, such as \
         512Mi",
    ),
    // A loop over all requests exceeds the cost budget of Kubernetes 1.30.
    spec_rule(
        ".resources",
        "!has(self.resources) || !has(self.resources.limits) || !has(self.resources.requests) || \
         ['cpu', 'memory', 'ephemeral-storage'].all(k, !(k in self.resources.requests) || \
         !(k in self.resources.limits) || \
         quantity(string(self.resources.requests[k])).compareTo(quantity(string(self.resources.limits[k]))) <= 0)",
        "a request in resources.requests is above its limit in resources.limits: lower the request or raise the limit",
    ),
    rule(
        "spec.placement",
        ".zoneLabel",
        "!has(self.zoneLabel) || self.zoneLabel.matches('^([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$')",
        "placement.zoneLabel must be the name of a label such as topology.kubernetes.io/zone; leave it out if the \
         operator can read Kubernetes nodes",
    ),
];
