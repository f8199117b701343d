//! The start of a cluster.

use crate::addons::{dns, storage};
use crate::addresses::NODES;
use crate::artifacts::go_modules::KUBERNETES;
use crate::artifacts::images::{self, COREDNS_IMAGE, PAUSE_IMAGE};
use crate::control_plane::{ControlPlane, etcd, kube_proxy};
use crate::folders::StateFolder;
use crate::host::original_state::OriginalState;
use crate::host::{access, bridges, firewall, packages};
use crate::kubectl::Kubectl;
use crate::node::containerd::Containerd;
use crate::node::kubelet::Kubelet;
use crate::progress::step;
use crate::{down, health};
use anyhow::{Result, bail};
use std::path::PathBuf;
use std::time::Instant;

/// About how long one core takes to build Kubernetes.
const BUILD_MINUTES: usize = 25;

/// Starts a cluster unless a healthy one is running. Removes the remains of a broken cluster first.
pub(crate) fn up(state: &StateFolder) -> Result<()> {
    access::require_root()?;
    let _lock = access::lock()?;
    OriginalState::load().require_only_cluster(state)?;
    let started = Instant::now();
    if state.exists() {
        match health::check(state) {
            Ok(()) => {
                eprintln!("the cluster is up and healthy ({:.1} s)", started.elapsed().as_secs_f64());
                return Ok(());
            }
            Err(reason) => {
                eprintln!("recreating the cluster in {}: {reason:#}", state.root().display());
                step("remove the old cluster", || down::clean(state))?;
            }
        }
    }
    refuse_other_cluster()?;
    let archives = install_and_build()?;
    // A crashed run may have left something even if its state folder is lost.
    down::clean(state)?;
    if let Err(error) = start(state, &archives) {
        eprintln!("logs are in {}; `up` tries again, `down` cleans up", state.path("logs").display());
        return Err(error);
    }
    eprintln!("the cluster is up ({:.1} s)", started.elapsed().as_secs_f64());
    eprintln!("export KUBECONFIG={}", state.kubeconfig().display());
    Ok(())
}

/// Imports image archives into all nodes in parallel.
pub(crate) fn load_images(state: &StateFolder, archives: &[PathBuf]) -> Result<()> {
    std::thread::scope(|scope| {
        let imports = NODES.map(|node| {
            let import = move || archives.iter().try_for_each(|archive| Containerd::new(state, node).import(archive));
            scope.spawn(import)
        });
        imports.into_iter().try_for_each(|import| match import.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    })
}

/// Fails when this machine is a node of another cluster. Two kube-proxies on a machine would delete each other's rules,
/// and `down` could not tell them apart.
fn refuse_other_cluster() -> Result<()> {
    if bridges::existing().is_empty() && firewall::chains()?.contains("iptables/nat/KUBE-SERVICES") {
        bail!(
            "this machine is part of another cluster already (the firewall has KUBE-SERVICES): \
             use that one with CLUSTER=current, or another machine"
        );
    }
    Ok(())
}

/// Installs and builds the cluster's dependencies, and returns the image archives that its nodes need.
fn install_and_build() -> Result<Vec<PathBuf>> {
    if KUBERNETES.needs_compiling()? {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        eprintln!(
            "Building Kubernetes from source, which takes about {} minutes on {cores} cores. Later starts skip this step. \
             With micromamba installed it is downloaded in seconds. CLUSTER=kind uses kind instead, and CLUSTER=current the cluster of your kubectl.",
            (BUILD_MINUTES / cores).max(3)
        );
    }
    step("packages", packages::install_missing)?;
    step("programs", || KUBERNETES.build())?;
    step("images", || Ok(vec![images::of_cluster(PAUSE_IMAGE)?, images::of_cluster(COREDNS_IMAGE)?]))
}

fn start(state: &StateFolder, archives: &[PathBuf]) -> Result<()> {
    state.folder("")?;
    OriginalState::save(state)?;
    step("network", bridges::prepare)?;
    let control_plane = ControlPlane::new(state)?;
    step("control plane", || {
        etcd::start(state)?;
        control_plane.start_api_server()?;
        for node in NODES {
            Containerd::new(state, node).start()?;
        }
        for node in NODES {
            Containerd::new(state, node).wait_until_ready()?;
        }
        load_images(state, archives)?;
        control_plane.wait_for_api_server()?;
        control_plane.start_controllers()?;
        control_plane.start_scheduler()?;
        kube_proxy::start(&control_plane)
    })?;
    step("nodes", || {
        for node in NODES {
            let kubelet = Kubelet::new(state, node);
            kubelet.prepare(&control_plane.authority)?;
            kubelet.start()?;
        }
        let kubectl = Kubectl::new(state);
        dns::apply(&kubectl)?;
        storage::apply(&kubectl)?;
        health::wait_for_nodes(state)
    })?;
    step("cluster DNS", || health::wait_for_dns(state))?;
    // CoreDNS has reached the API server through its Service.
    kube_proxy::repeat_zone(&Kubectl::new(state))?;
    health::note_complete(state)
}
