//! Reads and renews the Lease, so that only one operator process is active (rule O7, leader and live reads). The
//! decisions are in [`crate::logic::leader_election`].

use std::time::{Duration, Instant};

use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
    jiff::Timestamp,
};
use kube::{Api, api::PostParams};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::logic::{
    leader_election::{DURATION, Decision, READ_EVERY, RENEW_EVERY, STOP_AFTER, STOP_AT_THE_LATEST, decide},
    names::MANAGER,
};

/// Timeout of one call. It is short, so that a leader notices in time that it cannot renew.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// One candidate in the leader election. The Lease is named [`MANAGER`].
#[derive(Clone)]
pub struct Election {
    api: Api<Lease>,
    identity: String,
    /// The last observed state of the Lease, and when this process first saw that state.
    seen: Option<(LeaseSpec, Instant)>,
}

impl Election {
    /// Creates a candidate. `identity` must be unique among operator processes.
    pub fn new(api: Api<Lease>, identity: String) -> Self {
        Self { api, identity, seen: None }
    }

    /// Waits until this process is the leader.
    pub async fn win(&mut self) {
        info!(lease = %MANAGER, identity = %self.identity, "waiting for the lease");
        loop {
            match self.read_and_renew().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => warn!(%error, "cannot read the lease"),
            }
            sleep(READ_EVERY).await;
        }
    }

    /// Renews the Lease. Returns when this process is no longer the leader.
    pub async fn hold(&mut self) {
        let mut last = Instant::now();
        loop {
            sleep(RENEW_EVERY.min(READ_EVERY.max(STOP_AFTER.saturating_sub(last.elapsed())))).await;
            // Other processes count from the write, which may be seconds before its reply.
            let started = Instant::now();
            // An attempt makes two calls, and their timeouts together could outlast the Lease.
            let renewal = timeout(STOP_AT_THE_LATEST.saturating_sub(last.elapsed()), self.read_and_renew()).await;
            match renewal.unwrap_or_else(|_| Err("timed out".to_owned())) {
                Ok(true) => last = started,
                Ok(false) => {
                    warn!("another process has taken over the lease");
                    return;
                }
                Err(error) => warn!(%error, "cannot renew the lease"),
            }
            if last.elapsed() > STOP_AFTER {
                return;
            }
        }
    }

    /// Releases the Lease, so that the next leader need not wait until it expires.
    pub async fn release(&self) {
        let Ok(Ok(Some(mut lease))) = timeout(CALL_TIMEOUT, self.api.get_opt(MANAGER)).await else { return };
        let Some(spec) = lease.spec.as_mut() else { return };
        if spec.holder_identity.as_deref() != Some(self.identity.as_str()) {
            return;
        }
        spec.holder_identity = Some(String::new());
        let _ = timeout(CALL_TIMEOUT, self.api.replace(MANAGER, &PostParams::default(), &lease)).await;
    }

    /// Reads the Lease, and writes it if this process is or can become the leader. Returns whether it is the leader.
    async fn read_and_renew(&mut self) -> Result<bool, String> {
        let found = timeout(CALL_TIMEOUT, self.api.get_opt(MANAGER)).await;
        let lease = found.map_err(|_| "timed out".to_owned())?.map_err(|e| e.to_string())?;
        let spec = lease.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let unchanged = self.unchanged_for(&spec);
        let decision = decide(&self.identity, spec.holder_identity.as_deref(), unchanged);
        if decision == Decision::Wait {
            return Ok(false);
        }
        let next = self.next(lease.clone(), decision);
        let params = PostParams::default();
        let written = match lease {
            None => timeout(CALL_TIMEOUT, self.api.create(&params, &next)).await,
            Some(_) => timeout(CALL_TIMEOUT, self.api.replace(MANAGER, &params, &next)).await,
        };
        match written.map_err(|_| "timed out".to_owned())? {
            Ok(_) => Ok(true),
            // Another process acquired the Lease first.
            Err(kube::Error::Api(status)) if status.code == 409 && decision == Decision::Acquire => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns how long this process has seen the same `spec`. A renewal changes it, and restarts the timer.
    fn unchanged_for(&mut self, spec: &LeaseSpec) -> Duration {
        self.seen.take_if(|(seen, _)| seen != spec);
        let (_, since) = self.seen.get_or_insert_with(|| (spec.clone(), Instant::now()));
        since.elapsed()
    }

    fn next(&self, lease: Option<Lease>, decision: Decision) -> Lease {
        let mut lease = lease.unwrap_or_else(|| Lease {
            metadata: ObjectMeta { name: Some(MANAGER.to_owned()), ..ObjectMeta::default() },
            spec: None,
        });
        let now = MicroTime(Timestamp::now());
        let spec = lease.spec.get_or_insert_with(LeaseSpec::default);
        if decision == Decision::Acquire {
            spec.acquire_time = Some(now.clone());
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or_default() + 1);
        }
        spec.holder_identity = Some(self.identity.clone());
        spec.lease_duration_seconds = Some(DURATION.as_secs() as i32);
        spec.renew_time = Some(now);
        lease
    }
}
