//! Olric's commands about the cluster: `CLUSTER.MEMBERS`, `CLUSTER.ROUTINGTABLE` and `STATS` (rule C1, commands of
//! Olric).
//!
//! Any node answers for any key, so the whole cache appears as one member that owns one partition. The member's name is
//! the address of the Service. Clients therefore never learn a pod's address, and their routing table stays valid while
//! pods come and go.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_store::resp::Reply;
use mizuya_wire::admin::{ActivityRequest, CacheActivity, Totals};
use serde_json::{Value, json};
use twox_hash::XxHash64;

use super::{Answer, CommandContext};
use crate::access::addresses;

/// Clients derive the member's id from its name and birthdate, so all nodes must report the same.
const BIRTHDATE: i64 = 0;
/// The Olric version that these commands are compatible with.
const OLRIC_VERSION: &str = "0.7.3";

fn member_name(context: &CommandContext<'_>) -> String {
    addresses::for_olric(&context.access.connections.settings(), context.client.local_address())
}

/// Computes the id as Olric's client does: XXH64 of the birthdate, a zero for each byte of the name, and the name.
fn member_id(name: &str, birthdate: i64) -> u64 {
    XxHash64::oneshot(0, &[&birthdate.to_be_bytes()[..], &vec![0; name.len()], name.as_bytes()].concat())
}

/// `CLUSTER.MEMBERS`: for each member its name, its birthdate, and whether it is the coordinator.
pub(super) fn members(context: &CommandContext<'_>) -> Reply {
    let member = vec![Reply::text(&member_name(context)), Reply::Integer(BIRTHDATE), Reply::text("true")];
    Reply::Array(vec![Reply::Array(member)])
}

/// `CLUSTER.ROUTINGTABLE`: for each partition its number, its primary owners and its replica owners.
pub(super) fn routing_table(context: &CommandContext<'_>) -> Reply {
    let owners = Reply::Array(vec![Reply::text(&member_name(context))]);
    Reply::Array(vec![Reply::Array(vec![Reply::Integer(0), owners, Reply::Array(Vec::new())])])
}

/// `STATS [CR]`: JSON with sums over all nodes. `CR` asks for the runtime, too.
pub(super) fn stats(args: &[Bytes], context: &CommandContext<'_>) -> Answer {
    let runtime = match &args[1..] {
        [] => Value::Null,
        [option] if *option == "CR" => runtime(),
        _ => return Reply::error("INVALIDARGUMENT invalid argument: STATS takes only CR").into(),
    };
    let name = member_name(context);
    let default_map = context.backend.settings().dmap_name.clone();
    Answer::of_all_nodes(ActivityRequest { maps: true, ..ActivityRequest::default() }, move |cache| {
        let id = member_id(&name, BIRTHDATE);
        let member = json!({ "name": name, "id": id, "birthdate": BIRTHDATE });
        let traffic = cache.traffic();
        let keys = total(&cache, |totals| totals.keys);
        let stats = json!({
            "cmdline": ["mizuya"],
            "release_version": OLRIC_VERSION,
            "uptime_seconds": cache.nodes.iter().map(|node| node.uptime_ms / 1000).max().unwrap_or(0),
            "runtime": runtime,
            "cluster_coordinator": member,
            "member": member,
            "cluster_members": { id.to_string(): member },
            "partitions": {
                "0": { "previous_owners": null, "backups": null, "length": keys, "dmaps": maps(&cache, &default_map) },
            },
            "backups": {},
            "network": {
                "connections_total": traffic.accepted_connections,
                "current_connections": traffic.open_connections,
                "written_bytes_total": traffic.sent_bytes,
                "read_bytes_total": traffic.received_bytes,
                "commands_total": traffic.calls(),
            },
            "dmaps": {
                "entries_total": keys,
                "get_hits": total(&cache, |totals| totals.hits),
                "get_misses": total(&cache, |totals| totals.misses),
                // In Olric, expired keys count as evicted.
                "evicted_total": total(&cache, |totals| totals.evictions + totals.expirations),
            },
        });
        Reply::Bulk(stats.to_string().into())
    })
}

fn total(cache: &CacheActivity, number: fn(&Totals) -> u64) -> u64 {
    cache.nodes.iter().filter_map(|node| node.totals.as_ref()).map(number).sum()
}

/// Memory is not counted by map. The default map reports all of it, so that the sum over the maps is right.
fn maps(cache: &CacheActivity, default_map: &str) -> Value {
    let mut lengths = BTreeMap::from([(default_map, 0)]);
    for (name, keys) in cache.nodes.iter().flat_map(|node| &node.map_keys) {
        *lengths.entry(name).or_default() += keys;
    }
    let map = |(name, length): (&str, u64)| {
        let bytes = if name == default_map { total(cache, |totals| totals.bytes) } else { 0 };
        let slab = json!({ "allocated": bytes, "inuse": bytes, "garbage": 0 });
        (name.to_owned(), json!({ "length": length, "slab_info": slab, "num_tables": 1 }))
    };
    Value::Object(lengths.into_iter().map(map).collect())
}

fn runtime() -> Value {
    json!({
        "goos": std::env::consts::OS,
        "goarch": std::env::consts::ARCH,
        "version": concat!("mizuya ", env!("CARGO_PKG_VERSION")),
        "mem_stats": {},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_the_id_that_olric_computes() {
        assert_eq!(member_id("127.0.0.1:13320", 1_795_250_710_691_208_483), 8_029_780_489_622_008_570);
    }
}
