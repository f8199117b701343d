//! Specs that the API server refuses, as one table of CEL rules. Every message says how to fix the spec.
//!
//! The API server fills in defaults before it evaluates the rules, so a rule can read any field that has a default. A
//! rule with `oldSelf` is only evaluated when an existing object changes.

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

/// In the order of the spec's fields.
pub const RULES: &[Rule] = &[
    rule("", "", "self.metadata.name.size() <= 40", "metadata.name may have at most 40 characters: shorten it"),
    rule(
        "",
        "",
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
        "metadata.name becomes the name of a Service: use lower-case letters, digits and '-', begin with a letter and end with a letter or digit",
    ),
    rule("spec", ".replicas", "self.replicas >= 0", "replicas must be at least 0, which stops the cache"),
    rule(
        "spec",
        ".replicas",
        "self.replicas <= 256",
        "replicas must be at most 256; use several CacheClusters for more",
    ),
    rule(
        "spec",
        ".partitions",
        "self.partitions >= self.replicas && self.partitions <= 16384",
        "partitions must be between replicas and 16384; leave it out for 256",
    ),
    // 3 is the default, which looks the same as a 3 that somebody wrote.
    rule(
        "spec",
        ".replicas",
        "self.mode != 'single' || self.replicas in [0, 1, 3]",
        "mode single is one local cache: leave replicas out, or set mode to ha",
    ),
    rule(
        "spec",
        ".autoscaling",
        "!has(self.autoscaling) || self.mode == 'ha'",
        "autoscaling needs mode ha: leave it out, or use a cache with that mode",
    ),
    rule(
        "spec",
        ".autoscaling.minReplicas",
        "!has(self.autoscaling) || self.autoscaling.minReplicas >= self.replication.factor && \
         (type(self.replication.memberCountQuorum) != int || self.autoscaling.minReplicas >= self.replication.memberCountQuorum)",
        "autoscaling.minReplicas must be at least replication.factor and a fixed replication.memberCountQuorum: raise it",
    ),
    rule(
        "spec",
        ".autoscaling.maxReplicas",
        "!has(self.autoscaling) || self.autoscaling.maxReplicas >= self.autoscaling.minReplicas && \
         self.autoscaling.maxReplicas <= 256 && self.autoscaling.maxReplicas <= self.partitions",
        "autoscaling.maxReplicas must be between minReplicas (3 by default) and 256, and at most partitions",
    ),
    rule(
        "spec.sizing",
        ".extraMisses",
        "self.extraMisses >= 1 && self.extraMisses <= 1000",
        "sizing.extraMisses must be a percentage between 1 and 1000, such as 10",
    ),
    rule(
        "spec.sizing",
        ".shrinkAfter",
        "self.shrinkAfter.matches('^[1-9][0-9]{0,3}(m|h)$')",
        "sizing.shrinkAfter must be a duration in minutes or hours, such as 24h",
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
    rule(
        "spec",
        ".replication.writeQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || self.replication.writeQuorum <= self.replicas",
        "replication.writeQuorum is above replicas, so no write could succeed: lower it or raise replicas",
    ),
    rule(
        "spec",
        ".replication.readQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || self.replication.readQuorum <= self.replicas",
        "replication.readQuorum is above replicas, so no read could succeed: lower it or raise replicas",
    ),
    rule(
        "spec.replication",
        ".memberCountQuorum",
        "type(self.memberCountQuorum) == int ? self.memberCountQuorum >= 1 : self.memberCountQuorum == 'auto'",
        "replication.memberCountQuorum must be auto or a number from 1",
    ),
    rule(
        "spec",
        ".replication.memberCountQuorum",
        "self.mode != 'ha' || self.replicas == 0 || has(self.autoscaling) || type(self.replication.memberCountQuorum) != int || \
         self.replication.memberCountQuorum <= self.replicas",
        "replication.memberCountQuorum is above replicas so it could never be reached: set it to auto, or raise replicas",
    ),
    rule(
        "spec.ports",
        ".client",
        "self.client >= 1024 && self.client <= 65533",
        "ports.client must be between 1024 and 65533: nodes run without privileges, and the gossip port is the client port + 2",
    ),
    rule(
        "spec.ports",
        ".gossip",
        "!has(self.gossip) || self.gossip == self.client + 2",
        "ports.gossip is always ports.client + 2: leave it out",
    ),
    rule(
        "spec.ports",
        ".http",
        "self.http >= 1024 && self.http <= 65535 && self.http != self.client && self.http != self.client + 2",
        "ports.http must be between 1024 and 65535 and differ from the client port and the gossip port (client + 2)",
    ),
    rule(
        "spec",
        ".ports",
        "self.ports.client == oldSelf.ports.client && self.ports.http == oldSelf.ports.http",
        "ports cannot be changed while the cluster runs: delete this CacheCluster and create it again, or create a second one",
    ),
    rule(
        "spec",
        ".environment",
        "self.environment == oldSelf.environment",
        "environment cannot be changed while the cluster runs, because nodes of different environments do not join each other: delete this CacheCluster and create it again, or create a second one",
    ),
    rule(
        "spec",
        ".mode",
        "self.mode == oldSelf.mode",
        "mode cannot be changed: delete this CacheCluster and create it again, or create a second one",
    ),
    rule(
        "spec",
        ".partitions",
        "self.partitions == oldSelf.partitions",
        "partitions cannot be changed, because they determine where each key is stored: delete this CacheCluster and create it again",
    ),
    rule(
        "spec",
        ".defaultMap",
        "has(self.defaultMap) && has(oldSelf.defaultMap) ? self.defaultMap == oldSelf.defaultMap : \
         (!has(self.defaultMap) || self.defaultMap == 'cc-relay') && (!has(oldSelf.defaultMap) || oldSelf.defaultMap == 'cc-relay')",
        "defaultMap cannot be changed while the cluster runs: delete this CacheCluster and create it again, or create a second one",
    ),
    rule(
        "spec",
        ".defaultMap",
        "!has(self.defaultMap) || self.defaultMap.matches('^[A-Za-z0-9._:-]{1,64}$')",
        "defaultMap must be 1 to 64 letters, digits, '.', '_', ':' or '-'",
    ),
    rule(
        "spec",
        ".image",
        "!has(self.image) || self.image.matches('^[^ \\t\\n]{1,512}$')",
        "image must be a reference such as registry.example/mizuya/node:1.0, without spaces; leave it out for the operator's default",
    ),
    rule(
        "spec",
        ".leaveTimeout",
        "self.leaveTimeout.matches('^[0-9]{1,6}(ms|s|m)$') && duration(self.leaveTimeout) <= duration('4m')",
        "leaveTimeout must be a duration such as 5s or 500ms, and at most 4m, because a pod has 5 minutes to stop",
    ),
    rule(
        "spec.scaleDown",
        ".stabilization",
        "self.stabilization.matches('^[0-9]{1,6}(ms|s|m|h)$')",
        "scaleDown.stabilization must be a duration such as 5m, 30s or 0s",
    ),
    rule(
        "spec.scaleDown",
        ".extraMisses",
        "self.extraMisses >= 0 && self.extraMisses <= 1000",
        "scaleDown.extraMisses must be a percentage between 0 and 1000, such as 25",
    ),
    rule(
        "spec.scaleDown",
        ".drainTimeout",
        "!has(self.drainTimeout) || self.drainTimeout.matches('^[0-9]{1,6}(ms|s|m|h)$')",
        "scaleDown.drainTimeout must be a duration such as 30m; leave it out for no limit",
    ),
    rule(
        "spec.hotKeys",
        ".mirror",
        "!has(self.mirror) || self.mirror.matches('^([1-9][0-9]?|100)ms$')",
        "hotKeys.mirror must be a duration from 1ms to 100ms; leave it out to turn it off",
    ),
    rule(
        "spec",
        ".storage",
        "has(self.storage) == has(oldSelf.storage)",
        "storage cannot be added or removed, because volumes are part of the pods' identity: create a second CacheCluster and move the clients there, or delete this one and create it again",
    ),
    rule(
        "spec.storage",
        ".size",
        "!has(self.size) || !has(oldSelf.size) || self.size == oldSelf.size",
        "storage.size cannot be changed here: leave it out to keep the volumes as they are, and enlarge the PersistentVolumeClaims themselves if their class allows it; or delete this CacheCluster and create it again",
    ),
    rule(
        "spec.storage",
        ".storageClassName",
        "has(self.storageClassName) == has(oldSelf.storageClassName) && (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)",
        "storage.storageClassName cannot be changed: create a second CacheCluster and move the clients there, or delete this one and create it again",
    ),
    rule(
        "spec.storage",
        ".encryptionSecretName",
        "!has(oldSelf.encryptionSecretName) || (has(self.encryptionSecretName) && self.encryptionSecretName == oldSelf.encryptionSecretName)",
        "storage.encryptionSecretName cannot be changed or removed, because the last snapshots need it: use another key in the same Secret",
    ),
    rule(
        "spec.clientLimits",
        ".maxConnections",
        "self.maxConnections >= 1",
        "clientLimits.maxConnections must be at least 1; leave it out for 10000",
    ),
    rule(
        "spec.clientLimits",
        ".idleTimeout",
        "!has(self.idleTimeout) || self.idleTimeout.matches('^[0-9]{1,6}(ms|s|m|h)$')",
        "clientLimits.idleTimeout must be a duration such as 10m; leave it out to keep idle connections",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.defaultTtl) || map.defaultTtl.matches('^[0-9]{1,6}(ms|s|m|h)$'))",
        "maps: defaultTtl must be a duration such as 1h",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, \
         (!has(rule.serveStale) || rule.serveStale.matches('^[0-9]{1,6}(ms|s|m|h)$')) && \
         (!has(rule.negativeTtl) || rule.negativeTtl.matches('^[0-9]{1,6}(ms|s|m|h)$')) && \
         (!has(rule.fillWindow) || rule.fillWindow.matches('^[0-9]{1,6}(ms|s|m|h)$'))))",
        "maps: serveStale, negativeTtl and fillWindow must be durations such as 30s",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, \
         !has(rule.maxMemory) || rule.maxMemory.matches('^[1-9]([0-9]{0,9}(k|M|G|Ki|Mi|Gi)|[0-9]{6,9})$')))",
        "maps: maxMemory must be a whole size with its unit, such as 64Mi",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, rule.jitterPercent >= 0 && rule.jitterPercent <= 90))",
        "maps: jitterPercent must be between 0 and 90",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, \
         (!has(rule.enabledPercent) || (rule.enabledPercent >= 0 && rule.enabledPercent <= 100)) && \
         (!has(rule.compareOneIn) || rule.compareOneIn >= 1)))",
        "maps: enabledPercent must be between 0 and 100, and compareOneIn at least 1",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, !has(rule.drill) || \
         (rule.drill.percent >= 1 && rule.drill.percent <= 100 && (!has(rule.drill.maxReadsPerSecond) || rule.drill.maxReadsPerSecond >= 1))))",
        "maps: drill: percent must be between 1 and 100, and maxReadsPerSecond at least 1",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.rules) || map.rules.all(rule, !has(rule.drill) || !has(rule.drill.delay) || \
         (!has(map.name) && !has(rule.drill.maxReadsPerSecond) && rule.drill.delay.matches('^([1-9][0-9]{0,3}ms|[1-9]s|10s)$'))))",
        "maps: drill: delay must be between 1ms and 10s, in whole numbers; leave out name, and maxReadsPerSecond, which counts reads that find nothing",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.name) || !has(map.rules) || map.rules.all(rule, !has(rule.serveStale) && !has(rule.fillWindow)))",
        "maps: serveStale and fillWindow work for Redis clients only: leave them out, or leave out name",
    ),
    rule(
        "spec",
        ".maps",
        "!has(self.maps) || self.maps.all(map, !has(map.maxConcurrentFills) || \
         (!has(map.name) && map.maxConcurrentFills >= 1 && map.maxConcurrentFills <= 10000))",
        "maps: maxConcurrentFills must be between 1 and 10000; leave it out for no limit, and for maps with a name",
    ),
    rule(
        "spec",
        ".origins",
        "!has(self.origins) || self.origins.all(origin, origin.port >= 1024 && origin.port <= 65535 && \
         !(origin.port in [self.ports.client, self.ports.client + 2, self.ports.http]) && \
         self.origins.exists_one(other, other.port == origin.port || other.name == origin.name))",
        "origins: each must have a name of its own and a port from 1024 on; use none that another origin, ports.client, its gossip port (client + 2) or ports.http has",
    ),
    rule(
        "spec",
        ".origins",
        "!has(self.origins) || self.origins.all(origin, (!has(origin.maxConcurrentRequests) || origin.maxConcurrentRequests >= 1) && \
         (!has(origin.compareOneIn) || origin.compareOneIn >= 1))",
        "origins: maxConcurrentRequests and compareOneIn must be at least 1; leave them out for no limit and no comparisons",
    ),
    rule(
        "spec",
        ".origins",
        "!has(self.origins) || self.origins.all(origin, !has(origin.caCertificate) || origin.caCertificate.startsWith('-----BEGIN CERTIFICATE-----'))",
        "origins: caCertificate must be in PEM format: it begins with -----BEGIN CERTIFICATE-----",
    ),
    rule(
        "spec",
        ".origins",
        "!has(self.origins) || self.origins.all(origin, !has(origin.warmCaches) || origin.warmCaches.all(url, url.matches('^https?://.+$')))",
        "origins: warmCaches must be addresses such as https://cache.eu.example.com",
    ),
    rule(
        "spec",
        ".origins",
        "!has(self.origins) || self.origins.all(origin, origin.name.matches('^[a-z0-9-]{1,40}$') && origin.url.matches('^https?://.+$'))",
        "origins: name must be lower-case letters, digits or '-', and url an address such as http://catalog.default.svc:8080",
    ),
    rule(
        "spec",
        ".invalidation",
        "!has(self.invalidation) || self.mode == 'ha'",
        "invalidation works in mode ha only: leave it out, or set mode to ha",
    ),
    rule(
        "spec",
        ".invalidation",
        "!has(self.invalidation) || self.invalidation.postgres.tables.all(table, (has(table.keys) && table.keys.size() > 0 || \
         has(table.tags) && table.tags.size() > 0) && (!has(table.keys) || table.keys.all(key, key.matches('^[^{*]'))))",
        "invalidation: each table needs keys or tags, and each key must begin with some text, such as user:{id}",
    ),
    rule(
        "spec",
        ".invalidation",
        "!has(self.invalidation) || self.invalidation.postgres.tables.all(table, !has(table.tags) || table.tags.all(tag, tag.matches('^[^{*](.*[^*])?$')))",
        "invalidation: tags must begin with some text and can't end with *, such as category:{id}",
    ),
    rule(
        "spec",
        ".invalidation",
        "!has(self.invalidation) || !has(self.invalidation.postgres.slotName) || self.invalidation.postgres.slotName.matches('^[a-z0-9_]{1,50}$')",
        "invalidation: slotName must be 1 to 50 lower-case letters, digits or '_'; leave it out for a name of its own",
    ),
    rule(
        "spec.storage",
        ".size",
        "!has(self.size) || self.size.matches('^[1-9][0-9]{0,14}(k|M|G|T|Ki|Mi|Gi|Ti)?$')",
        "storage.size must be a whole size such as 12Gi; leave it out for three times the memory limit",
    ),
    rule(
        "spec.storage",
        ".snapshotInterval",
        "self.snapshotInterval.matches('^[0-9]{1,6}(ms|s|m|h)$')",
        "storage.snapshotInterval must be a duration such as 5m; use 0s for no periodic snapshots",
    ),
    rule(
        "spec",
        ".storage",
        "self.mode != 'disabled' || !has(self.storage)",
        "mode disabled stores nothing: leave storage out, or set mode to ha",
    ),
    rule(
        "spec.memory",
        ".maxMemory",
        "!has(self.maxMemory) || self.maxMemory.matches('^[1-9]([0-9]{0,14}(k|M|G|Ki|Mi|Gi)|[0-9]{6,14})$')",
        "memory.maxMemory must be a whole size with its unit, such as 180Mi or 2Gi; leave it out for 70 % of the memory limit",
    ),
    rule(
        "spec",
        ".memory.maxMemory",
        "!has(self.memory.maxMemory) || !isQuantity(self.memory.maxMemory) || \
         (has(self.resources) && has(self.resources.limits) && 'memory' in self.resources.limits ? \
         quantity(self.memory.maxMemory).isLessThan(quantity(string(self.resources.limits['memory']))) : \
         has(self.resources) && has(self.resources.requests) && 'memory' in self.resources.requests ? \
         quantity(self.memory.maxMemory).isLessThan(quantity(string(self.resources.requests['memory']))) : \
         quantity(self.memory.maxMemory).isLessThan(quantity('256Mi')))",
        "memory.maxMemory must be below the memory limit (resources.limits.memory, 256Mi by default), because a node also needs memory for other things than entries: raise resources.limits.memory, or leave maxMemory out for 70 % of it",
    ),
    rule(
        "spec",
        ".resources",
        "!has(self.resources) || !has(self.resources.limits) || !('memory' in self.resources.limits) || \
         quantity(string(self.resources.limits['memory'])).compareTo(quantity('64Mi')) >= 0",
        "resources.limits.memory must be at least 64Mi: write the unit too, such as 512Mi",
    ),
    rule(
        "spec",
        ".resources",
        "!has(self.resources) || !has(self.resources.requests) || !('memory' in self.resources.requests) || \
         (has(self.resources.limits) && 'memory' in self.resources.limits) || \
         quantity(string(self.resources.requests['memory'])).compareTo(quantity('64Mi')) >= 0",
        "resources.requests.memory must be at least 64Mi, because it is also the limit: write the unit too, such as 512Mi",
    ),
    rule(
        "spec",
        ".resources",
        "!has(self.resources) || !has(self.resources.limits) || !has(self.resources.requests) || \
         self.resources.requests.all(k, !(k in self.resources.limits) || \
         quantity(string(self.resources.requests[k])).compareTo(quantity(string(self.resources.limits[k]))) <= 0)",
        "a request in resources.requests is above its limit in resources.limits: lower the request or raise the limit",
    ),
    rule(
        "spec.placement",
        ".zoneLabel",
        "!has(self.zoneLabel) || self.zoneLabel.matches('^([a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$')",
        "placement.zoneLabel must be the name of a label such as topology.kubernetes.io/zone; leave it out if the operator can read Kubernetes nodes",
    ),
];
