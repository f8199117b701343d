//! Clusters of `kind`, for machines with a container engine.

pub(crate) mod check;

use crate::command;
use crate::folders::cache_folder;
use anyhow::{Result, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAM: &str = "kind";
const NAME: &str = "mizuya";
const CONFIG: &str = "kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
  - role: worker
    labels: { topology.kubernetes.io/zone: a }
  - role: worker
    labels: { topology.kubernetes.io/zone: b }
  - role: worker
    labels: { topology.kubernetes.io/zone: c }
";

/// Creates the cluster if it doesn't exist, and writes its kubeconfig in any case.
pub(crate) fn up() -> Result<()> {
    if !exists()? {
        let create = ["create", "cluster", "--wait=180s", "--config=-", "--name", NAME, "--kubeconfig"];
        let image = std::env::var_os("KIND_IMAGE").map(|image| ["--image".into(), image]);
        command::output_with_input(kind().args(create).arg(kubeconfig()?).args(image.into_iter().flatten()), CONFIG)?;
    }
    command::run(kind().args(["export", "kubeconfig", "--name", NAME, "--kubeconfig"]).arg(kubeconfig()?))
}

/// Removes the cluster and its kubeconfig, if they exist.
pub(crate) fn down() -> Result<()> {
    if exists()? {
        command::run(kind().args(["delete", "cluster", "--name", NAME, "--kubeconfig"]).arg(kubeconfig()?))?;
    }
    match std::fs::remove_file(kubeconfig()?) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

pub(crate) fn exists() -> Result<bool> {
    if !command::is_installed(PROGRAM) {
        bail!(
            "CLUSTER=kind needs `kind` on the PATH: install it, or unset CLUSTER for a cluster that needs no container engine"
        );
    }
    Ok(command::output(kind().args(["get", "clusters"]))?.lines().any(|line| line == NAME))
}

pub(crate) fn load_image(archive: &Path) -> Result<()> {
    command::run(kind().args(["load", "image-archive", "--name", NAME]).arg(archive))
}

pub(crate) fn kubeconfig() -> Result<PathBuf> {
    Ok(cache_folder()?.join("kind-kubeconfig"))
}

fn kind() -> Command {
    Command::new(PROGRAM)
}
