//! Suggests alternatives to the commands of Redis 8 that this cache lacks.

use mizuya_wire::activity::QUEUE_COMMANDS;

/// Names separated by spaces, subcommands as `client|pause`, and the advice for them. A name that ends with `*` matches
/// all names with that prefix.
const ADVICE: &[(&str, &str)] = &[
    (
        QUEUE_COMMANDS,
        "a cache evicts data, so it has no streams or blocking commands; keep a Redis for the queue, and use the cache \
         for the rest",
    ),
    ("fcall fcall_ro function", "functions aren't supported; use EVAL or EVALSHA"),
    (
        "arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
         arring arscan arseek arset",
        "arrays aren't supported; use a list or a hash",
    ),
    (
        "vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim",
        "vector sets aren't supported; use a vector database, and cache its results",
    ),
    (
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch \
         geosearchstore",
        "geospatial indexes aren't supported; use your database, and cache its results",
    ),
    (
        "module bf.* cf.* cms.* ft.* json.* tdigest.* topk.* ts.*",
        "modules aren't supported; use strings, hashes and sets",
    ),
    ("sort sort_ro", "use a sorted set, or sort in the client"),
    ("digest lcs", "use GET, and compare the values in the client"),
    ("increx", "use INCRBY and EXPIRE in one MULTI or script"),
    ("swapdb", "use SELECT in the clients, or a version in the keys' prefix"),
    ("migrate restore-asking", "use `kubectl mizuya migrate` to copy keys from or to Redis, or between caches"),
    ("bgrewriteaof bgsave lastsave save waitaof", "nodes write their snapshots themselves; use spec.storage"),
    (
        "failover psync replconf replicaof slaveof sync",
        "every node has primaries and replicas; use spec.replication, and `kubectl mizuya status` to see them",
    ),
    ("shutdown", "use `kubectl delete pod`, or SIGTERM, so that the node hands over its keys"),
    ("cluster|countkeysinslot cluster|getkeysinslot cluster|slot-stats", "use SCAN, DBSIZE or HOTKEYS GET"),
    (
        "trimslots cluster|addslots cluster|addslotsrange cluster|bumpepoch \
         cluster|count-failure-reports cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslots \
         cluster|forget cluster|links cluster|meet cluster|migration cluster|myshardid cluster|replicas \
         cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|slaves \
         cluster|syncslots",
        "nodes place partitions themselves; use `kubectl scale` to resize the cache, and `kubectl mizuya status` to \
         see it",
    ),
    ("config|rewrite", "settings apply to all nodes; use the CacheCluster, or the settings file"),
    ("config|resetstat", "counters are never reset; use the difference between two readings"),
    ("acl|load acl|save", "nodes reload their users themselves; use the Secret that spec.auth names"),
    ("acl|genpass", "use `openssl rand -hex 32`"),
    ("client|pause client|unpause", "changes need no pause; use a drill in spec.rules to test a slow cache"),
    ("client|reply", "use a pipeline, and discard the replies"),
    ("command|getkeysandflags", "use COMMAND GETKEYS"),
    ("memory|doctor memory|malloc-stats memory|purge memory|stats", "use INFO memory or `kubectl mizuya doctor`"),
    ("latency|doctor latency|graph latency|history latency|reset", "use LATENCY HISTOGRAM or SLOWLOG GET"),
    ("debug lolwut pfdebug pfselftest", "Redis' internals don't exist here; use INFO or OBJECT"),
];

/// A command that the cache lacks.
pub(super) struct MissingCommand {
    /// As in [`ADVICE`], so all commands of a module have one name, such as `json.*`.
    pub(crate) name: &'static str,
    pub(super) advice: &'static str,
}

/// Looks up a name in any case.
pub(crate) fn find(name: &str) -> Option<MissingCommand> {
    let name = name.to_ascii_lowercase();
    let matches = |pattern: &&str| pattern.strip_suffix('*').map_or(*pattern == name, |start| name.starts_with(start));
    ADVICE.iter().find_map(|(names, advice)| Some(MissingCommand { name: names.split(' ').find(matches)?, advice }))
}
