//! Keeps a snapshot that was not served, with its topology, in a folder of its own (rule U8, reported losses). Moved
//! back, the two files can be restored with `restore: lossy`. These calls block.

use std::{fs, io, path::Path};

use mizuya_cluster::topology::Topology;

use super::{atomic_file::unused_path, snapshot_file, topology_file};

const FOLDER: &str = "unserved";

/// Files that were kept before move to a numbered folder.
pub(super) fn keep(folder: &Path, topology: &Topology) -> io::Result<()> {
    let kept = folder.join(FOLDER);
    if kept.exists() {
        fs::rename(&kept, unused_path(folder, FOLDER))?;
    }
    fs::create_dir(&kept)?;
    // A link, because other partitions may still wait for this snapshot.
    fs::hard_link(folder.join(snapshot_file::FILE), kept.join(snapshot_file::FILE))?;
    topology_file::write(&kept, topology)?;
    tracing::warn!("the snapshot was not served, and is kept in {}", kept.display());
    Ok(())
}

/// Removes all files that were kept.
pub(super) fn remove(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let kept = entry?.path();
        if kept.file_stem().is_none_or(|name| name != FOLDER) {
            continue;
        }
        fs::remove_dir_all(&kept)?;
        tracing::warn!("removed the snapshot in {}", kept.display());
    }
    Ok(())
}
