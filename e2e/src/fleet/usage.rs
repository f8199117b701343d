//! The operator's resource usage, from the kernel and from the operator's metrics. Works only on the local cluster.

use crate::testbed::processes::processes_of;
use crate::testbed::{Kubernetes, operator};
use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::time::Instant;

/// The kernel's unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Usage since the process started, or since another observation.
pub struct Usage {
    at: Instant,
    seconds: f64,
    cpu_seconds: f64,
    requests: f64,
    resident_mebibytes: u64,
    pub peak_mebibytes: u64,
}

impl Usage {
    pub async fn of_operator(kubernetes: &Kubernetes) -> Result<Self> {
        let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), operator::NAMESPACE);
        let pod = pods.list(&ListParams::default().labels(operator::PODS)).await?.items.pop().context("no operator")?;
        let containers = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
        let id = containers.and_then(|containers| containers.first()?.container_id.as_deref());
        let process = processes_of(id.context("the operator has no container")?)?.pop();
        let process = process.context("the operator does not run on this machine: this needs the local cluster")?;
        let status = fs::read_to_string(format!("/proc/{process}/status"))?;
        let mebibytes = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
            kibibytes.map(|kibibytes| kibibytes >> 10).with_context(|| format!("the kernel reports no {name}"))
        };
        let page = format!("/api/v1/namespaces/{}/pods/{}:8080/proxy/metrics", operator::NAMESPACE, pod.name_any());
        let metrics = kubernetes.kubectl(&["get", "--raw", &page]).await?;
        let requests = metrics.lines().filter(|line| line.starts_with("mizuya_operator_requests_total"));
        Ok(Self {
            at: Instant::now(),
            seconds: 0.0,
            cpu_seconds: cpu_seconds(&fs::read_to_string(format!("/proc/{process}/stat"))?)
                .context("the kernel reports no CPU time")?,
            requests: requests.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum(),
            resident_mebibytes: mebibytes("VmRSS:")?,
            peak_mebibytes: mebibytes("VmHWM:")?,
        })
    }

    /// Returns the usage since `before`. Memory is the current value.
    pub(super) fn since(self, before: &Self) -> Self {
        Self {
            seconds: (self.at - before.at).as_secs_f64(),
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            requests: self.requests - before.requests,
            ..self
        }
    }
}

impl Display for Usage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.1} requests/s, {:.1} % of a core, {} MiB of memory, at most {} MiB",
            self.requests / self.seconds,
            self.cpu_seconds / self.seconds * 100.0,
            self.resident_mebibytes,
            self.peak_mebibytes
        )
    }
}

/// User and system time from `/proc/PID/stat`. The name of the program, in parentheses, may have spaces.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok());
    Some((times.next()? + times.next()?) / TICKS_PER_SECOND)
}

#[test]
fn cpu_time_is_read_whatever_the_program_is_called() {
    let stat = "7 (my (odd) name) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 3 0 5 6 7";
    assert_eq!(cpu_seconds(stat), Some(2.0));
}
