//! The memory that a cache's pods use, as the kernel counts it. Only on the local cluster.

use super::Cache;
use anyhow::{Context, Result};
use std::fs;

impl Cache {
    /// Resets the kernel's peak RSS of each pod, which [`Cache::peak_memory`] reads.
    pub async fn reset_peak_memory(&self) -> Result<()> {
        for pod in self.pod_names().await? {
            for process in self.processes(&pod).await? {
                // 5 resets the peak: see proc(5).
                fs::write(format!("/proc/{process}/clear_refs"), "5")?;
            }
        }
        Ok(())
    }

    /// Returns the highest peak RSS of any pod, in bytes.
    pub async fn peak_memory(&self) -> Result<u64> {
        let mut peak = 0;
        for pod in self.pod_names().await? {
            for process in self.processes(&pod).await? {
                let status = fs::read_to_string(format!("/proc/{process}/status"))?;
                let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
                let kibibytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
                peak = peak.max(kibibytes.context("the kernel reports no VmHWM")? << 10);
            }
        }
        Ok(peak)
    }
}
