//! Commands that list keys: `SCAN`, `KEYS`, `DM.SCAN` and `RANDOMKEY`. They show only keys that their user may read.
//!
//! The client's node filters the keys, so partitions need to know nothing about users.

use mizuya_store::{
    commands::{
        Args, Database,
        command_table::Command,
        olric::KeyExpression,
        readable_keys::ReadableKeys,
        redis::scan::{AllKeys, ClusterScan},
    },
    resp::Reply,
};

use super::router::{CommandResult, Part, Router};

/// `KEYS`.
pub(super) async fn all_keys(router: &mut Router, database: Database, mut keys: AllKeys) -> CommandResult {
    let readable = router.readable_keys();
    let is_visible = |key: &[u8]| readable.as_ref().is_none_or(|readable| readable.contains(None, key));
    loop {
        let parts = keys.next_requests().into_iter().map(|(partition, args)| Part { partition, database, args });
        if let Some(reply) = keys.on_replies(router.scatter(parts.collect()).await, is_visible) {
            return Ok(reply);
        }
        router.reserve(mutant!("listed_keys_are_not_reserved", keys.expected_bytes(), 0)).await?;
        router.check_client()?;
        router.pause().await;
    }
}

/// `SCAN` and `DM.SCAN`.
pub(super) async fn scan(
    router: &mut Router,
    database: Database,
    command: &Command,
    args: &Args<'_>,
    scan: ClusterScan,
) -> CommandResult {
    let expression = if command.names_map() { KeyExpression::of_scan(args) } else { Ok(None) };
    if !matches!(expression, Ok(None)) {
        // Yield, because compiling the regular expression may have taken milliseconds, even if it failed.
        router.pause().await;
    }
    let expression = expression?;
    let readable = router.readable_keys();
    let named_map = command.map_in(args).filter(|map| *map != router.task_resources.default_map);
    let is_visible = |key: &[u8]| {
        readable.as_ref().is_none_or(|readable| readable.contains(named_map, key))
            && expression.as_ref().is_none_or(|expression| expression.matches(key))
    };
    Ok(run(router, database, scan, is_visible).await)
}

/// Runs `RANDOMKEY` for a user who may not read all keys: picks one of the first readable keys after a random cursor
/// position.
pub(super) async fn random_key(router: &mut Router, database: Database, readable: &ReadableKeys) -> CommandResult {
    for scan in ClusterScan::from_random_place(router.random(), router.task_resources.partitions) {
        match run(router, database, scan, |key| readable.contains(None, key)).await {
            Reply::Array(keys) if keys.is_empty() => {}
            Reply::Array(mut keys) => return Ok(keys.swap_remove(router.random() as usize % keys.len())),
            error => return Err(error),
        }
    }
    Ok(Reply::Nil)
}

/// Scans partitions in batches until the reply is complete.
async fn run(
    router: &mut Router,
    database: Database,
    mut scan: ClusterScan,
    is_visible: impl Fn(&[u8]) -> bool,
) -> Reply {
    loop {
        let parts: Vec<_> =
            scan.next_requests().into_iter().map(|(partition, args)| Part { partition, database, args }).collect();
        if parts.is_empty() {
            return scan.reply();
        }
        if let Some(reply) = scan.on_replies(router.scatter(parts).await, &is_visible) {
            return reply;
        }
        if let Err(error) = router.check_client() {
            return error;
        }
        if scan.pauses() {
            router.pause().await;
        }
    }
}
