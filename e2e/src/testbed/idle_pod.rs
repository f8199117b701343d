//! A pod that stands for an application: tests run this machine's programs in its network namespace. Needs the local
//! cluster.

use super::cache::READY_LIMIT;
use super::pods::is_up;
use super::processes::processes_of;
use super::{Kubernetes, Wait};
use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::runtime::watcher::Config;
use nix::unistd::Pid;
use serde_json::json;
use std::net::IpAddr;
use tempfile::NamedTempFile;
use tokio::process::Command;

/// A running pod that does nothing itself.
#[derive(Debug)]
pub struct IdlePod {
    /// The pod's IP address.
    pub address: IpAddr,
    process: Pid,
    /// A copy of the pod's `resolv.conf`, because a file of another mount namespace can't be mounted.
    resolver: NamedTempFile,
}

impl IdlePod {
    /// The pod's name, and the value of its label `app`.
    pub const NAME: &str = "application";

    /// Creates the pod and waits until it runs.
    pub async fn start(kubernetes: &Kubernetes, namespace: &str) -> Result<Self> {
        let restricted = json!({
            "runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] },
            "seccompProfile": { "type": "RuntimeDefault" },
        });
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": Self::NAME, "labels": { "app": Self::NAME } },
            "spec": { "containers": [{ "name": "idle", "image": "localhost/mizuya/pause:1", "securityContext": restricted }] },
        });
        // A new namespace refuses pods until it has its default ServiceAccount.
        let apply = ["apply", "--namespace", namespace, "-f", "-"];
        let created = async || Ok(kubernetes.kubectl_with_input(&apply, &pod.to_string()).await.ok());
        Wait::new("the pod to be accepted", READY_LIMIT).by_polling(created).await?;
        Self::labelled(kubernetes, namespace, Self::NAME).await
    }

    /// Waits until a pod with this value of the label `app` runs.
    pub async fn labelled(kubernetes: &Kubernetes, namespace: &str, app: &str) -> Result<Self> {
        let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), namespace);
        let status = Wait::new("the application's pod", READY_LIMIT)
            .for_objects(pods, Config::default().labels(&format!("app={app}")), |pods| {
                Ok(pods.values().find(|pod| is_up(pod)).map(|pod| json!(pod.status)))
            })
            .await?;
        let container = status["containerStatuses"][0]["containerID"].as_str().context("the pod has no container")?;
        let process = processes_of(container)?.pop().context("the pod has no process: this needs the local cluster")?;
        let resolver = NamedTempFile::new()?;
        std::fs::copy(format!("/proc/{process}/root/etc/resolv.conf"), &resolver)?;
        Ok(Self { address: status["podIP"].as_str().context("the pod has no address")?.parse()?, process, resolver })
    }

    /// Returns the path on this machine of a file in the pod's container.
    pub fn path(&self, in_container: &str) -> String {
        format!("/proc/{}/root{in_container}", self.process)
    }

    /// Returns the environment variables of the pod's container.
    pub fn environment(&self) -> Result<Vec<(String, String)>> {
        let text = std::fs::read_to_string(format!("/proc/{}/environ", self.process))?;
        let variables = text.split('\0').filter_map(|variable| variable.split_once('='));
        Ok(variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// Returns a command that runs with the pod's address.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.process)).arg("--net").args(arguments).kill_on_drop(true);
        command
    }

    /// Returns a command that runs `program` with the pod's address and the pod's DNS server.
    pub fn with_dns(&self, program: &Command) -> Command {
        let program = program.as_std();
        let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
        let mut command = self.command(&["unshare", "--mount", "sh", "-c", script]);
        command.arg(self.resolver.path()).arg(program.get_program()).args(program.get_args());
        command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    }
}
