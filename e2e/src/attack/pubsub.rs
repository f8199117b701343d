//! Attacks with subscribers, publishers and patterns.

use super::client::{RawClient, bulk, command};
use super::{Target, repeat};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

const CHANNEL: &[u8] = b"attacked";
/// The reply to a subscriber's `PING`.
const PONG: &str = "*2\r\n$4\r\npong\r\n$0\r\n\r\n";

async fn subscribe(target: &Target, count: usize) -> Result<Vec<RawClient>> {
    const BATCH_SIZE: usize = 100;
    let subscribe = async |number: usize| {
        let mut client = RawClient::open(target.addresses[number % target.addresses.len()]).await?;
        client.expect(&command(&[b"SUBSCRIBE", CHANNEL]), "*3\r\n$9\r\nsubscribe\r\n$8\r\nattacked\r\n:1\r\n").await?;
        Ok(client)
    };
    stream::iter(0..count).map(subscribe).buffer_unordered(BATCH_SIZE).try_collect().await
}

/// Publishes in pipelines through every pod for a while, and returns the number of messages. A round ends when all
/// `readers` have its messages. So no queue reaches its limit, and neither `OVERLOADED` nor a disconnect is expected.
async fn flood(target: &Target, readers: &mut [RawClient], message_bytes: usize, pipeline: usize) -> Result<usize> {
    let mut publishers = RawClient::open_many(&target.addresses, target.addresses.len()).await?;
    let per_round = publishers.len() * pipeline;
    let commands = command(&[b"PUBLISH", CHANNEL, &vec![b'x'; message_bytes]]).repeat(pipeline);
    let messages = format!("*3\r\n$7\r\nmessage\r\n$8\r\nattacked\r\n{}", bulk(message_bytes)).repeat(per_round);
    let mut published = 0;
    let round = async || {
        let writes = publishers.iter_mut().map(async |client| {
            client.send(&commands).await?;
            for _ in 0..pipeline {
                let reply = client.read_line().await?;
                ensure!(reply.starts_with(':'), "PUBLISH was answered with {reply}");
            }
            Ok(())
        });
        let reads = readers.iter_mut().map(|client| client.receive(&messages));
        published += per_round;
        tokio::try_join!(try_join_all(writes), try_join_all(reads)).map(drop)
    };
    repeat(round).await?;
    Ok(published)
}

pub(super) async fn unread_messages(target: &Target) -> Result<()> {
    /// More than a node and the kernel buffer for a subscriber: 16 MiB.
    const MIN_MESSAGES: usize = 64;
    let mut subscribers = subscribe(target, 30).await?;
    let mut published = 0;
    while published < MIN_MESSAGES {
        published += flood(target, &mut [], 256 << 10, 4).await?;
    }
    try_join_all(subscribers.iter_mut().map(|client| client.expect_close(""))).await.map(drop)
}

pub(super) async fn many_subscribers(target: &Target) -> Result<()> {
    let mut subscribers = subscribe(target, 10_000).await?;
    super::evictions::record_connections(target, subscribers.len());
    flood(target, &mut subscribers, 100, 10).await.map(drop)
}

pub(super) async fn fast_publishers(target: &Target) -> Result<()> {
    flood(target, &mut subscribe(target, 30).await?, 100, 1000).await.map(drop)
}

/// The patterns never match, and are just cheap enough that the node doesn't disconnect their subscribers.
pub(super) async fn hostile_patterns(target: &Target) -> Result<()> {
    let patterns: Vec<_> = (0..1000).map(|number| format!("*[{}]{number}", "b".repeat(50))).collect();
    let mut args: Vec<&[u8]> = vec![b"PSUBSCRIBE"];
    args.extend(patterns.iter().map(String::as_bytes));
    let mut subscribers = RawClient::open_many(&target.addresses, target.addresses.len()).await?;
    for client in &mut subscribers {
        client.send(&command(&args)).await?;
        for (count, pattern) in (1..).zip(&patterns) {
            client
                .receive(&format!("*3\r\n$10\r\npsubscribe\r\n${}\r\n{pattern}\r\n:{count}\r\n", pattern.len()))
                .await?;
        }
    }
    flood(target, &mut [], 100, 100).await?;
    try_join_all(subscribers.iter_mut().map(|client| client.expect(b"PING\r\n", PONG))).await.map(drop)
}
