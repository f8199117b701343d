//! Attacks with subscribers, publishers and patterns.

use super::client::{RawClient, command};
use super::{HOLD_TIME, Target};
use anyhow::{Result, ensure};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const CHANNEL: &[u8] = b"attacked";

async fn subscribe(target: &Target, count: usize) -> Result<Vec<RawClient>> {
    const BATCH_SIZE: usize = 100;
    let subscribe = async |number: usize| {
        let mut client = RawClient::open(target.addresses[number % target.addresses.len()]).await?;
        client.expect(&command(&[b"SUBSCRIBE", CHANNEL]), "*3\r\n$9\r\nsubscribe").await?;
        Ok(client)
    };
    stream::iter(0..count).map(subscribe).buffer_unordered(BATCH_SIZE).try_collect().await
}

/// Publishes in pipelines through every pod, for [`HOLD_TIME`].
async fn flood(target: &Target, message_bytes: usize, pipeline: usize) -> Result<()> {
    let end = Instant::now() + HOLD_TIME;
    let commands = command(&[b"PUBLISH", CHANNEL, &vec![b'x'; message_bytes]]).repeat(pipeline);
    let publish = async |mut client: RawClient| {
        while Instant::now() < end {
            client.send(&commands).await?;
            for _ in 0..pipeline {
                let reply = client.read_line().await?;
                ensure!(
                    reply.starts_with(':') || reply.starts_with("-OVERLOADED"),
                    "PUBLISH was answered with {reply}"
                );
            }
        }
        Ok(())
    };
    let clients = RawClient::open_many(&target.addresses, target.addresses.len()).await?;
    try_join_all(clients.into_iter().map(publish)).await.map(drop)
}

pub(super) async fn unread_messages(target: &Target) -> Result<()> {
    let _subscribers = subscribe(target, 30).await?;
    flood(target, 256 << 10, 4).await
}

pub(super) async fn many_subscribers(target: &Target) -> Result<()> {
    let _subscribers = subscribe(target, 10_000).await?;
    flood(target, 100, 1).await
}

pub(super) async fn fast_publishers(target: &Target) -> Result<()> {
    let mut subscribers = subscribe(target, 30).await?;
    let reading = join_all(subscribers.iter_mut().map(|client| client.read_slowly(64 << 10, Duration::ZERO)));
    let (_, published) = tokio::join!(timeout(HOLD_TIME, reading), flood(target, 100, 1000));
    published
}

/// The patterns never match, and are just cheap enough that the node doesn't disconnect their subscribers.
pub(super) async fn hostile_patterns(target: &Target) -> Result<()> {
    let patterns: Vec<_> = (0..1000).map(|number| format!("*[{}]{number}", "b".repeat(50))).collect();
    let mut args: Vec<&[u8]> = vec![b"PSUBSCRIBE"];
    args.extend(patterns.iter().map(String::as_bytes));
    let mut subscribers = RawClient::open_many(&target.addresses, target.addresses.len()).await?;
    for client in &mut subscribers {
        client.expect(&command(&args), "*3\r\n$10\r\npsubscribe").await?;
    }
    flood(target, 100, 100).await
}
