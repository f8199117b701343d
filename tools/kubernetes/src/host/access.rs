//! Restricts changes of the machine to root, and to one command at a time.

use crate::folders::cache_folder;
use anyhow::{Context, Result, bail};
use std::fs::{self, File};

/// Fails unless this process runs as root, which containers, mounts and firewall rules need.
pub(crate) fn require_root() -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the local cluster needs root: run this with sudo, or choose CLUSTER=kind or CLUSTER=current");
    }
    Ok(())
}

/// Takes the exclusive lock for creating or removing a cluster, blocking until it is free. Dropping the file releases
/// the lock.
pub(crate) fn lock() -> Result<File> {
    let folder = cache_folder()?.join("kubernetes");
    fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
    let file = File::create(folder.join("lock"))?;
    if file.try_lock().is_err() {
        eprintln!("  waiting for another command that creates or removes the cluster");
        file.lock()?;
    }
    Ok(file)
}
