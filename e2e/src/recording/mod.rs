//! A checked load on a cache, with recordings of what its pods, its Service and its members do meanwhile.

pub mod members;
pub mod transfers;
pub mod watch;

use crate::load::{Load, Options, Report, Retries};
use crate::testbed::cache::READY_LIMIT;
use crate::testbed::{Cache, Wait};
use anyhow::{Result, ensure};
use members::{MemberSampler, Sample};
use std::fmt;
use std::time::Instant;
use transfers::TransferCounter;
use watch::{Snapshot, WatchRecorder};

/// Writes to wait for before a test changes the cache, and again afterwards: about half the number of keys.
const WRITES_AROUND: u64 = 12_000;
/// Minimum writes per second: a slower load would prove little. On an idle machine, the load sends more.
const MIN_RATE: u64 = 200;

/// A running load and its recordings.
#[derive(Debug)]
pub struct RecordedLoad {
    load: Load,
    ready_pods: WatchRecorder,
    deleted_pods: WatchRecorder,
    service: WatchRecorder,
    members: MemberSampler,
    transfers: TransferCounter,
}

/// The result of a [`RecordedLoad`].
#[derive(Debug)]
pub struct Outcome {
    /// The load's results.
    pub report: Report,
    ready_pods: Vec<Snapshot>,
    deleted_pods: Vec<Snapshot>,
    service: Vec<Snapshot>,
    members: Vec<Sample>,
    /// Entries that nodes have sent each other to build copies.
    transferred: u64,
}

impl RecordedLoad {
    /// Starts the shared load and the recordings, and waits for the first writes.
    pub async fn start(cache: &Cache, retries: Retries) -> Result<Self> {
        Self::start_with(cache, cache.load_options(retries).await?).await
    }

    /// Starts the recordings and a load with these options, and waits for the first writes.
    pub async fn start_with(cache: &Cache, options: Options) -> Result<Self> {
        // A Service lists its pods shortly after they are ready.
        let pods = cache.pod_addresses().await?.len();
        let all = async || Ok((watch::service_addresses(cache.api(), &cache.name).await?.len() >= pods).then_some(()));
        Wait::new("the Service to lead to every pod", READY_LIMIT).by_polling(all).await?;
        let selector = cache.selector();
        let ready_pods = WatchRecorder::of_ready_pods(cache.api(), &selector);
        let deleted_pods = WatchRecorder::of_deletions(cache.api(), &selector);
        let service = WatchRecorder::of_service(cache.api(), &cache.name);
        let members = MemberSampler::start(cache);
        let transfers = TransferCounter::start(cache).await;
        let mut load = Load::start(options).await?;
        load.wait_for_writes(WRITES_AROUND).await?;
        Ok(Self { load, ready_pods, deleted_pods, service, members, transfers })
    }

    /// Waits for some more writes, verifies every key through every pod, and stops the recordings.
    pub async fn finish(mut self, cache: &Cache) -> Result<Outcome> {
        self.load.wait_for_writes(WRITES_AROUND).await?;
        let report = self.load.finish(&cache.pod_addresses().await?).await?;
        cache.require_no_checked_key_evicted().await?;
        Ok(Outcome {
            report,
            ready_pods: self.ready_pods.stop()?,
            deleted_pods: self.deleted_pods.stop()?,
            service: self.service.stop()?,
            members: self.members.stop(),
            transferred: self.transfers.stop(),
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}; {} entries sent between nodes", self.report, self.transferred)
    }
}

impl Outcome {
    /// Fails if a read has found lost, wrong, stale or resurrected data.
    pub fn require_correct(&self) -> Result<()> {
        ensure!(self.report.is_correct(), "{}\n{}", self.report, self.report.examples.join("\n"));
        Ok(())
    }

    /// Fails if [`Self::require_correct`] does, if any command has failed, or if the write rate was below `MIN_RATE`.
    /// Only useful with [`Retries::Off`].
    pub fn require_no_errors(&self) -> Result<()> {
        self.require_correct()?;
        ensure!(self.report.errors == 0, "{}\n{}", self.report, self.report.examples.join("\n"));
        ensure!(self.report.rate() >= MIN_RATE, "the load was too slow to prove anything: {}", self.report);
        Ok(())
    }

    /// Fails unless at least `pods` - 1 pods were up at all times.
    pub fn require_at_most_one_down(&self, pods: usize) -> Result<()> {
        let fewest = watch::fewest_members(&self.ready_pods);
        ensure!(fewest + 1 >= pods, "only {fewest} of {pods} pods were up at one time");
        Ok(())
    }

    /// Fails unless the client Service had at least this many endpoints at all times.
    pub fn require_service_addresses(&self, least: usize) -> Result<()> {
        let fewest = watch::fewest_members(&self.service);
        ensure!(fewest >= least, "the Service had only {fewest} addresses at one time");
        Ok(())
    }

    /// Fails unless each of these pods had handed over its partitions before it was deleted.
    pub fn require_handover(&self, pods: &[String]) -> Result<()> {
        self.require_before_deletion(pods, "had not handed over", members::handed_over)
    }

    /// Fails if any of these pods still had a copy of a partition when it was deleted.
    pub fn require_empty(&self, pods: &[String]) -> Result<()> {
        self.require_before_deletion(pods, "still had partitions", members::was_empty)
    }

    fn require_before_deletion(
        &self,
        pods: &[String],
        failure: &str,
        is_met: impl Fn(&[Sample], &str, Instant) -> bool,
    ) -> Result<()> {
        let deleted = watch::first_seen(&self.deleted_pods);
        for pod in pods {
            let Some(at) = deleted.get(pod) else { anyhow::bail!("the recording has no deletion of {pod}") };
            ensure!(is_met(&self.members, pod, *at), "{pod} {failure} when it was deleted");
        }
        Ok(())
    }
}
