//! Stores the keys that an attack needs, and deletes them afterwards.

use super::Target;
use super::client::{RawClient, command};
use anyhow::{Context, Result};
use std::sync::atomic::Ordering;

/// Stores `count` values of `size` bytes, spread over the partitions, and returns their keys.
pub(super) async fn store(target: &Target, name: &str, count: usize, size: usize) -> Result<Vec<String>> {
    let keys: Vec<String> = (0..count).map(|number| format!("{name}:{number}")).collect();
    let mut client = RawClient::open(target.addresses[0]).await?;
    for key in &keys {
        client.expect(&command(&[b"SET", key.as_bytes(), &vec![b'x'; size]]), "+OK\r\n").await?;
    }
    Ok(keys)
}

/// Deletes keys, all of which must exist, and records their size.
pub(super) async fn delete(target: &Target, keys: &[String]) -> Result<()> {
    let mut client = RawClient::open(target.addresses[0]).await?;
    let mut bytes = 0;
    for keys in keys.chunks(1000) {
        let usages: Vec<u8> = keys.iter().flat_map(|key| command(&[b"MEMORY", b"USAGE", key.as_bytes()])).collect();
        client.send(&usages).await?;
        for key in keys {
            let reply = client.read_line().await?;
            bytes += reply.trim_start_matches(':').parse::<usize>().with_context(|| format!("{key}: {reply}"))?;
        }
    }
    target.stored_bytes.fetch_max(bytes, Ordering::Relaxed);
    let mut args: Vec<&[u8]> = vec![b"DEL"];
    args.extend(keys.iter().map(String::as_bytes));
    client.expect(&command(&args), &format!(":{}\r\n", keys.len())).await
}
