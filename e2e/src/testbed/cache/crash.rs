//! Crashes and pauses of a cache's pods. Signals are sent directly to the processes, so this works only on the local
//! cluster.

use super::Cache;
use crate::testbed::Wait;
use crate::testbed::processes::processes_of;
use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube::Api;
use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::time::{Duration, Instant};

impl Cache {
    /// Sends SIGKILL to every process of a pod's container. Kubernetes then restarts the container in the same pod.
    pub async fn kill_pod(&self, pod: &str) -> Result<()> {
        for process in self.processes(pod).await? {
            kill(process, Signal::SIGKILL)?;
        }
        Ok(())
    }

    /// Stops every process of a pod's container for this long, with SIGSTOP and SIGCONT.
    pub async fn pause_pod(&self, pod: &str, duration: Duration) -> Result<()> {
        let processes = self.processes(pod).await?;
        for process in &processes {
            kill(*process, Signal::SIGSTOP)?;
        }
        tokio::time::sleep(duration).await;
        for process in processes {
            kill(process, Signal::SIGCONT)?;
        }
        Ok(())
    }

    /// Freezes a pod's threads of this name with ptrace, and waits until the process exits. Fails after `limit`.
    pub async fn hang_threads(&self, pod: &str, name: &str, limit: Duration) -> Result<()> {
        let tasks = self.processes(pod).await?.into_iter().flat_map(threads_of);
        let threads: Vec<Pid> = tasks.filter(|(_, found)| found == name).map(|(thread, _)| thread).collect();
        // ptrace attaches to the calling thread, and the stopped threads resume when that thread exits.
        tokio::task::spawn_blocking(move || {
            let mut stopped = Vec::new();
            for thread in threads {
                // The thread may have exited.
                if ptrace::seize(thread, ptrace::Options::empty()).is_ok() {
                    ptrace::interrupt(thread)?;
                    stopped.push(thread);
                }
            }
            ensure!(!stopped.is_empty(), "there is no such thread");
            let end = Instant::now() + limit;
            // Reaps every traced thread, because the process remains until its tracer has done so.
            while !stopped.is_empty() {
                ensure!(Instant::now() < end, "the process still runs after {} s", limit.as_secs());
                std::thread::sleep(Duration::from_millis(100));
                stopped.retain(|thread| !has_ended(*thread));
            }
            Ok(())
        })
        .await?
    }

    /// Returns the PID of a pod's cache node in the innermost PID namespace.
    pub async fn pid_in_container(&self, pod: &str) -> Result<u32> {
        let process = self.processes(pod).await?[0];
        let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
        let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:")).context("no NSpid in the status")?;
        Ok(pids.split_whitespace().last().unwrap_or_default().parse()?)
    }

    /// How often Kubernetes has restarted the pod's container.
    pub async fn restart_count(&self, pod: &str) -> Result<i32> {
        Ok(self.container(pod).await?.restart_count)
    }

    /// Waits until the pod's container is ready and has more restarts than `before`.
    pub async fn wait_for_restart(&self, pod: &str, before: i32, limit: Duration) -> Result<()> {
        let pods: Api<Pod> = self.api();
        Wait::new(&format!("{pod} to be restarted"), limit)
            .for_object(pods, pod, |pod| {
                let status = pod.and_then(|pod| pod.status.as_ref());
                let container = status.and_then(|status| status.container_statuses.as_ref()?.first());
                Ok(container.filter(|container| container.restart_count > before && container.ready).map(drop))
            })
            .await
    }

    /// Kills a pod's container, and waits until it is ready again.
    pub async fn crash_and_restart(&self, pod: &str, limit: Duration) -> Result<()> {
        let before = self.restart_count(pod).await?;
        self.kill_pod(pod).await?;
        self.wait_for_restart(pod, before, limit).await
    }

    /// Waits until the cache has this many pods, is ready, and every partition has all its replicas in sync.
    ///
    /// Asks the nodes, because the condition `Ready` may be older than the fault: a container can restart faster than a
    /// busy operator reconciles.
    pub async fn wait_for_recovery(&self, pods: usize, limit: Duration) -> Result<()> {
        self.wait_for_pods(pods, limit).await?;
        let is_replicated = async || {
            let Ok(statuses) = self.node_statuses().await else { return Ok(None) };
            let is_complete = statuses.iter().all(|status| {
                status.ready
                    && status.members.len() == pods
                    && status.partitions_under_replicated + status.partitions_unavailable == 0
            });
            Ok((is_complete && statuses.len() == pods).then_some(()))
        };
        Wait::new("all replicas to be in sync", limit).by_polling(is_replicated).await?;
        self.wait_until_ready(limit).await
    }

    pub(super) async fn processes(&self, pod: &str) -> Result<Vec<Pid>> {
        let container = self.container(pod).await?;
        let id = container.container_id.with_context(|| format!("{pod} has no container"))?;
        let processes = processes_of(&id)?;
        ensure!(!processes.is_empty(), "no process of {pod} runs on this machine: this needs the local cluster");
        Ok(processes)
    }

    async fn container(&self, pod: &str) -> Result<ContainerStatus> {
        let pods: Api<Pod> = self.api();
        let status = pods.get(pod).await?.status.unwrap_or_default();
        let containers = status.container_statuses.unwrap_or_default();
        containers.into_iter().next().with_context(|| format!("{pod} has no container"))
    }
}

/// Whether this traced thread has ended.
fn has_ended(thread: Pid) -> bool {
    let status = waitpid(thread, Some(WaitPidFlag::WNOHANG | WaitPidFlag::__WALL));
    matches!(status, Ok(WaitStatus::Exited(..) | WaitStatus::Signaled(..)) | Err(Errno::ECHILD))
}

/// Returns the id and name of each thread of a process.
fn threads_of(process: Pid) -> Vec<(Pid, String)> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let thread = |task: std::fs::DirEntry| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
        Some((Pid::from_raw(task.file_name().to_str()?.parse().ok()?), name.trim().to_owned()))
    };
    tasks.filter_map(thread).collect()
}
