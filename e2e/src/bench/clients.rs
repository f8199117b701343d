//! Clients that send the next batch of requests as soon as they have all replies. Parsing replies would cost them much
//! CPU, so they only count bytes: the length of all replies is known beforehand. They also check the first byte of each
//! batch.

use super::server_kind::ServerKind;
use super::workload::Workload;
use anyhow::{Context, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// Batches that are prebuilt for each connection, so that the clients spend no CPU on building them during a
/// measurement.
const BATCHES: usize = 64;
/// Approximate bytes of a batch that fills the server.
const FILL_BATCH: usize = 16 << 10;
/// How long one batch may take.
const BATCH_LIMIT: Duration = Duration::from_secs(10);

/// Requests, and the length of their replies.
struct Batch {
    requests: Vec<u8>,
    reply_bytes: usize,
}

impl Batch {
    fn new(workload: &Workload, kind: ServerKind, random: &mut SmallRng) -> Self {
        let mut batch = Self { requests: Vec::new(), reply_bytes: 0 };
        for _ in 0..workload.pipeline {
            let mut any = || workload.keys.at(random.random_range(0..workload.keys.count()));
            batch.reply_bytes += workload.write(kind, workload.request, &mut any, &mut batch.requests);
        }
        batch
    }
}

/// Connections to one server.
pub(super) struct Clients {
    kind: ServerKind,
    workload: Workload,
    connections: Vec<Arc<Mutex<TcpStream>>>,
    batches: Arc<Vec<Batch>>,
    /// Seeds the choice of keys, differently for each use of a connection.
    next_seed: AtomicU64,
}

impl Clients {
    /// Spreads the workload's connections over the addresses.
    pub(super) async fn connect(addresses: &[SocketAddr], kind: ServerKind, workload: &Workload) -> Result<Self> {
        let mut connections = Vec::new();
        for address in addresses.iter().cycle().take(workload.connections) {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            connections.push(Arc::new(Mutex::new(stream)));
        }
        let mut random = SmallRng::seed_from_u64(1);
        let batches =
            Arc::new((0..BATCHES * workload.connections).map(|_| Batch::new(workload, kind, &mut random)).collect());
        Ok(Self { kind, workload: workload.clone(), connections, batches, next_seed: AtomicU64::new(1) })
    }

    /// Writes every key once.
    pub(super) async fn fill(&self) -> Result<()> {
        let count = self.connections.len() as u64;
        let mut running = JoinSet::new();
        for (index, stream) in (0..).zip(&self.connections) {
            let stream = Arc::clone(stream);
            let workload = self.workload.clone();
            let kind = self.kind;
            running.spawn(async move {
                let mut stream = stream.lock().await;
                let mut buffer = vec![0; 64 << 10];
                let all = workload.keys.count();
                let mut indexes = (index * all / count)..((index + 1) * all / count);
                while !indexes.is_empty() {
                    let mut batch = Batch { requests: Vec::new(), reply_bytes: 0 };
                    for index in indexes.by_ref() {
                        batch.reply_bytes += workload.write_fill(kind, workload.keys.at(index), &mut batch.requests);
                        if batch.requests.len() >= FILL_BATCH {
                            break;
                        }
                    }
                    exchange(&mut stream, &batch, &mut buffer).await?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(ended) = running.join_next().await {
            ended??;
        }
        Ok(())
    }

    /// Sends one batch on the first connection in each of `count` intervals, with the same keys in each run.
    pub(super) async fn run_paced(&self, count: u32, interval: Duration) -> Result<()> {
        let mut stream = self.connections[0].lock().await;
        let mut buffer = vec![0; 64 << 10];
        let mut random = SmallRng::seed_from_u64(self.next_seed.fetch_add(1, Ordering::Relaxed));
        let mut turns = tokio::time::interval(interval);
        turns.tick().await;
        for _ in 0..count {
            exchange(&mut stream, &Batch::new(&self.workload, self.kind, &mut random), &mut buffer).await?;
            turns.tick().await;
        }
        Ok(())
    }

    /// Sends requests for this long and returns the number of operations.
    pub(super) async fn run_for(&self, duration: Duration) -> Result<u64> {
        let over = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU64::new(0));
        let mut running = JoinSet::new();
        for (index, stream) in self.connections.iter().enumerate() {
            let stream = Arc::clone(stream);
            let batches = Arc::clone(&self.batches);
            let over = Arc::clone(&over);
            let done = Arc::clone(&done);
            let workload = self.workload.clone();
            let kind = self.kind;
            let mut random = SmallRng::seed_from_u64(self.next_seed.fetch_add(1, Ordering::Relaxed));
            running.spawn(async move {
                let mut stream = stream.lock().await;
                let mut buffer = vec![0; 64 << 10];
                let own = &batches[index * BATCHES..(index + 1) * BATCHES];
                for batch in own.iter().cycle() {
                    if over.load(Ordering::Relaxed) {
                        break;
                    }
                    if workload.evicts() {
                        // The prepared batches have fewer keys than the server can keep: repeating them would evict
                        // nothing.
                        exchange(&mut stream, &Batch::new(&workload, kind, &mut random), &mut buffer).await?;
                    } else {
                        exchange(&mut stream, batch, &mut buffer).await?;
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                }
                anyhow::Ok(())
            });
        }
        tokio::time::sleep(duration).await;
        over.store(true, Ordering::Relaxed);
        while let Some(ended) = running.join_next().await {
            ended??;
        }
        Ok(done.load(Ordering::Relaxed) * self.workload.pipeline as u64 * self.workload.keys_of_request())
    }
}

async fn exchange(stream: &mut TcpStream, batch: &Batch, buffer: &mut [u8]) -> Result<()> {
    let both = async {
        let (mut reader, mut writer) = stream.split();
        let write = async { writer.write_all(&batch.requests).await };
        let read = async {
            let mut missing = batch.reply_bytes;
            while missing > 0 {
                let length = missing.min(buffer.len());
                let count = reader.read(&mut buffer[..length]).await?;
                ensure!(count > 0, "the server closed the connection");
                ensure!(
                    missing != batch.reply_bytes || b"+:$*VS".contains(&buffer[0]),
                    "an unexpected reply: {}",
                    String::from_utf8_lossy(&buffer[..count.min(80)])
                );
                missing -= count;
            }
            Ok(())
        };
        let (written, read) = tokio::join!(write, read);
        written?;
        read
    };
    tokio::time::timeout(BATCH_LIMIT, both).await.context("no reply of the expected length")?
}
