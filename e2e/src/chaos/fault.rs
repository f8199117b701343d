//! The faults, and how each is injected.

use crate::testbed::{Cache, Wait};
use anyhow::{Result, bail};
use futures::future::try_join_all;
use mizuya_local_kubernetes::faults;
use mizuya_wire::admin::{MemberState, StatusReply};
use rand::RngExt;
use rand::rngs::StdRng;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// SIGKILL to the node's process.
    Crash,
    /// SIGSTOP, and SIGCONT after a pause that may be shorter or longer than the failure detector's timeout.
    Pause,
    /// Pauses two pods at once, and so both copies of some keys.
    PauseOfTwo,
    /// Deletes a pod while no machine takes new pods, for up to three minutes.
    LatePod,
    /// Drops all packets between one pod and all others.
    Isolation,
    /// Drops all packets between two pods. Others can still reach both.
    BrokenLink,
    /// Deletes the pod without a grace period.
    ForcedDelete,
    /// Kills a Kubernetes node, as a power failure would, and restarts it.
    NodeLoss,
    /// Kills a Kubernetes node, waits until the cache has restored all copies, and then crashes another pod.
    NodeLossAndCrash,
    /// Deletes a pod and its volume.
    VolumeLoss,
    /// SIGKILL to all pods simultaneously.
    PowerCut,
    /// `kubectl rollout restart`.
    Roll,
    /// Adds or removes one node.
    Scaling,
    /// Scales the cache during a rolling restart.
    ScalingAndRoll,
    /// Crashes a pod while the cache scales.
    ScalingAndCrash,
}

impl Fault {
    /// In the order of their first injection.
    pub(super) const ALL: [Self; 15] = [
        Self::Crash,
        Self::Isolation,
        Self::Scaling,
        Self::Pause,
        Self::Roll,
        Self::PauseOfTwo,
        Self::LatePod,
        Self::BrokenLink,
        Self::ScalingAndCrash,
        Self::NodeLoss,
        Self::ForcedDelete,
        Self::ScalingAndRoll,
        Self::VolumeLoss,
        Self::NodeLossAndCrash,
        Self::PowerCut,
    ];

    /// Returns the name that is printed, and that `--only` matches.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Crash => "SIGKILL",
            Self::Pause => "SIGSTOP",
            Self::PauseOfTwo => "SIGSTOP to two pods",
            Self::LatePod => "late pod",
            Self::Isolation => "a pod isolated",
            Self::BrokenLink => "two pods partitioned",
            Self::ForcedDelete => "forced delete",
            Self::NodeLoss => "Kubernetes node lost",
            Self::NodeLossAndCrash => "Kubernetes node lost and SIGKILL",
            Self::VolumeLoss => "volume lost",
            Self::PowerCut => "power cut of all pods",
            Self::Roll => "rolling restart",
            Self::Scaling => "scaling",
            Self::ScalingAndRoll => "scaling and rolling restart",
            Self::ScalingAndCrash => "scaling and SIGKILL",
        }
    }

    /// Whether the nodes hand over their partitions first, so that no command may fail.
    pub(super) fn is_planned(self) -> bool {
        matches!(self, Self::Roll | Self::Scaling | Self::ScalingAndRoll)
    }

    /// Whether the fault can destroy every copy of every key, so that the cache may restart empty.
    pub(super) fn loses_all_copies(self) -> bool {
        self == Self::PowerCut
    }
}

/// Injects faults into a cache.
pub(super) struct FaultInjector<'a> {
    cache: &'a Cache,
    kinds: Vec<Fault>,
    random: StdRng,
    /// The number of nodes that the cache should have now.
    pub(super) replicas: u32,
}

impl<'a> FaultInjector<'a> {
    /// The cache must have three nodes, and `kinds` must not be empty.
    pub(super) fn new(cache: &'a Cache, kinds: Vec<Fault>, random: StdRng) -> Self {
        Self { cache, kinds, random, replicas: 3 }
    }

    /// Chooses each kind once, and then random kinds. `injected` is the number of faults so far.
    pub(super) fn choose(&mut self, injected: usize) -> Fault {
        self.kinds.get(injected).copied().unwrap_or_else(|| self.kinds[self.random.random_range(0..self.kinds.len())])
    }

    /// Injects a fault, ends it if it doesn't end by itself, and returns a description.
    pub(super) async fn inject(&mut self, fault: Fault) -> Result<String> {
        let victim = self.cache.pod(self.random.random_range(0..self.replicas));
        Ok(match fault {
            Fault::Crash => {
                self.crash(&victim).await?;
                format!("SIGKILL to {victim}")
            }
            Fault::Pause => {
                // After 25 s, the liveness probe may restart the pod.
                let longest = if self.random.random() { 4_000 } else { 20_000 };
                let millis = self.random.random_range(100..longest);
                self.cache.pause_pod(&victim, Duration::from_millis(millis)).await?;
                format!("{victim} was paused for {millis} ms")
            }
            Fault::PauseOfTwo => {
                let pause = Duration::from_millis(self.random.random_range(1_000..15_000));
                let other = self.pods_except(&victim).remove(0);
                try_join_all([&victim, &other].map(|pod| self.cache.pause_pod(pod, pause))).await?;
                format!("{victim} and {other} were paused for {} ms", pause.as_millis())
            }
            Fault::LatePod => {
                let seconds = self.random.random_range(10..180);
                self.replace_late(&victim, Duration::from_secs(seconds)).await?;
                format!("{victim} waited {seconds} s for a machine")
            }
            Fault::Isolation => {
                let seconds = self.random.random_range(1..15);
                let others = self.pods_except(&victim);
                self.partition(&victim, &others, seconds).await?;
                format!("{victim} was isolated for {seconds} s")
            }
            Fault::BrokenLink => {
                let seconds = self.random.random_range(1..15);
                let other = self.pods_except(&victim).remove(0);
                self.partition(&victim, std::slice::from_ref(&other), seconds).await?;
                format!("{victim} and {other} were partitioned for {seconds} s")
            }
            Fault::ForcedDelete => {
                let before = self.cache.pod_uid(&victim).await?;
                self.kubectl(&["delete", "pod", &victim, "--grace-period=0", "--force"]).await?;
                self.cache.wait_for_replacement(&victim, &before, super::RECOVERY_TIMEOUT).await?;
                format!("{victim} was deleted without a grace period")
            }
            Fault::NodeLoss => self.lose_node(&victim, Duration::from_secs(20), async |_| Ok(())).await?,
            Fault::NodeLossAndCrash => {
                let crash = async |other: &str| {
                    self.wait_for_rereplication(&victim, other).await?;
                    self.crash(other).await
                };
                self.lose_node(&victim, Duration::ZERO, crash).await?
            }
            Fault::VolumeLoss => {
                let before = self.cache.pod_uid(&victim).await?;
                let claim = format!("data-{victim}");
                self.kubectl(&["delete", "pvc", &claim, "--wait=false"]).await?;
                self.kubectl(&["delete", "pod", &victim, "--grace-period=0", "--force"]).await?;
                self.cache.wait_for_replacement(&victim, &before, super::RECOVERY_TIMEOUT).await?;
                format!("{victim} was deleted with its volume")
            }
            Fault::PowerCut => {
                let pods: Vec<String> = (0..self.replicas).map(|ordinal| self.cache.pod(ordinal)).collect();
                try_join_all(pods.iter().map(|pod| self.crash(pod))).await?;
                "SIGKILL to all pods at once".to_owned()
            }
            Fault::Roll => {
                self.restart_all().await?;
                "rolling restart".to_owned()
            }
            Fault::Scaling => self.scale().await?,
            Fault::ScalingAndRoll => {
                let scaling = self.scale().await?;
                self.restart_all().await?;
                format!("{scaling}, with a rolling restart")
            }
            Fault::ScalingAndCrash => {
                let scaling = self.scale().await?;
                tokio::time::sleep(Duration::from_millis(self.random.random_range(0..4_000))).await;
                let victim = self.cache.pod(self.random.random_range(0..3));
                self.crash(&victim).await?;
                format!("{scaling}, with SIGKILL to {victim} meanwhile")
            }
        })
    }

    fn pods_except(&self, victim: &str) -> Vec<String> {
        (0..self.replicas).map(|ordinal| self.cache.pod(ordinal)).filter(|pod| pod != victim).collect()
    }

    async fn crash(&self, pod: &str) -> Result<()> {
        self.cache.crash_and_restart(pod, super::RECOVERY_TIMEOUT).await
    }

    async fn replace_late(&self, pod: &str, delay: Duration) -> Result<()> {
        const ALL_MACHINES: &str = "--selector=kubernetes.io/hostname";
        let before = self.cache.pod_uid(pod).await?;
        self.kubectl(&["cordon", ALL_MACHINES]).await?;
        let deleted = self.kubectl(&["delete", "pod", pod]).await;
        tokio::time::sleep(delay).await;
        self.kubectl(&["uncordon", ALL_MACHINES]).await.and(deleted)?;
        self.cache.wait_for_replacement(pod, &before, super::RECOVERY_TIMEOUT).await
    }

    async fn partition(&self, victim: &str, others: &[String], seconds: u64) -> Result<()> {
        let one = self.address(victim).await?;
        for other in others {
            faults::partition(one, self.address(other).await?)?;
        }
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        faults::heal_partitions()
    }

    async fn address(&self, pod: &str) -> Result<Ipv4Addr> {
        match self.cache.pod_address(pod).await? {
            IpAddr::V4(address) => Ok(address),
            IpAddr::V6(address) => bail!("{pod} has the IPv6 address {address}, but the local cluster uses IPv4"),
        }
    }

    /// Waits until `pod` reports that the cluster has removed the lost pod and restored all copies.
    async fn wait_for_rereplication(&self, lost: &str, pod: &str) -> Result<()> {
        Wait::new("the remaining pods to restore all copies", super::RECOVERY_TIMEOUT)
            .by_polling(async || {
                let is_rereplicated = |status: &StatusReply| {
                    let member = status.members.iter().find(|member| member.name.split('.').next() == Some(lost));
                    status.partitions_under_replicated + status.partitions_unavailable == 0
                        && member.is_some_and(|member| member.state() == MemberState::Down && !member.has_vote)
                };
                Ok(self.cache.node_status(pod).await.ok().filter(is_rereplicated).map(drop))
            })
            .await
    }

    /// Kills the victim's Kubernetes node, unless another pod of the cache is on it: at most one copy may be lost at a
    /// time. `meanwhile` runs before the node restarts, with the name of a surviving pod.
    async fn lose_node(
        &self,
        victim: &str,
        duration: Duration,
        meanwhile: impl AsyncFnOnce(&str) -> Result<()>,
    ) -> Result<String> {
        let lost = self.cache.kubernetes_node_of(victim).await?;
        for other in self.pods_except(victim) {
            if self.cache.kubernetes_node_of(&other).await? == lost {
                self.crash(victim).await?;
                return Ok(format!("SIGKILL to {victim}, because {other} is on {lost} too"));
            }
        }
        faults::kill_node(&lost)?;
        let began = Instant::now();
        tokio::time::sleep(duration).await;
        let result = meanwhile(&self.pods_except(victim)[0]).await;
        faults::start_node(&lost)?;
        result.map(|()| format!("{lost} with {victim} was lost for {} s", began.elapsed().as_secs()))
    }

    async fn restart_all(&self) -> Result<()> {
        self.kubectl(&["rollout", "restart", &format!("statefulset/{}", self.cache.name)]).await?;
        // Until the operator notices the restart, the cache is still Ready and would count as recovered.
        self.cache.wait_for_condition("Ready", "False", super::RECOVERY_TIMEOUT).await.map(drop)
    }

    async fn scale(&mut self) -> Result<String> {
        let before = self.replicas;
        self.replicas = if before == 3 { 4 } else { 3 };
        self.cache.scale(self.replicas).await?;
        Ok(format!("scaling {before} → {}", self.replicas))
    }

    async fn kubectl(&self, arguments: &[&str]) -> Result<()> {
        self.cache.kubernetes.kubectl(&[arguments, &["--namespace", &self.cache.namespace]].concat()).await.map(drop)
    }
}
