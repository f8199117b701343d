//! Keeps a snapshot that was not served, with its topology, in a folder of its own (rule U8, reported losses). Moved
//! back, the two files can be restored with `restore: lossy`. These calls block.

use std::{fs, io, path::Path};

use mizuya_cluster::topology::Topology;

use super::{snapshot_file, topology_file};

const FOLDER: &str = "unserved";

/// Replaces the files that were kept before.
pub(super) fn keep(folder: &Path, topology: &Topology) -> io::Result<()> {
    let kept = folder.join(FOLDER);
    remove(folder)?;
    fs::create_dir(&kept)?;
    // A link, because other partitions may still wait for this snapshot.
    fs::hard_link(folder.join(snapshot_file::FILE), kept.join(snapshot_file::FILE))?;
    topology_file::write(&kept, topology)?;
    tracing::warn!("the snapshot was not served, and is kept in {}", kept.display());
    Ok(())
}

pub(super) fn remove(folder: &Path) -> io::Result<()> {
    let kept = folder.join(FOLDER);
    if kept.exists() {
        fs::remove_dir_all(&kept)?;
        tracing::warn!("removed the snapshot in {}", kept.display());
    }
    Ok(())
}
