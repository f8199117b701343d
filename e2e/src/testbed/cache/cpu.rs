//! Limits the CPU time of a cache's running pods. Needs the local cluster.

use super::Cache;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// The files that have the CPU quotas of some containers, in microseconds per 100 ms.
pub struct CpuQuotas(Vec<PathBuf>);

impl Cache {
    pub async fn cpu_quotas(&self) -> Result<CpuQuotas> {
        let mut files = Vec::new();
        for pod in self.pod_names().await? {
            let process = self.processes(&pod).await?[0];
            files.push(quota_file(&fs::read_to_string(format!("/proc/{process}/cgroup"))?)?);
        }
        Ok(CpuQuotas(files))
    }
}

fn quota_file(cgroups: &str) -> Result<PathBuf> {
    let path_of = |controller: &str| {
        let mut groups = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        groups.find(|(controllers, _)| controllers.split(',').any(|it| it == controller)).map(|(_, path)| path)
    };
    let v1 = path_of("cpu").map(|path| Path::new("/sys/fs/cgroup/cpu").join(path).join("cpu.cfs_quota_us"));
    let v2 = || path_of("").map(|path| Path::new("/sys/fs/cgroup").join(path).join("cpu.max"));
    v1.or_else(v2).context("the pod is in no cgroup with a CPU controller")
}

impl CpuQuotas {
    /// Does what the kubelet does for `limits.cpu`. `None` removes the limit.
    pub fn set(&self, millicores: Option<u32>) -> Result<()> {
        for file in &self.0 {
            let unlimited = if file.ends_with("cpu.max") { "max" } else { "-1" };
            let quota = millicores.map_or(unlimited.to_owned(), |millicores| (millicores * 100).to_string());
            fs::write(file, quota).with_context(|| format!("can't write {}", file.display()))?;
        }
        Ok(())
    }
}
