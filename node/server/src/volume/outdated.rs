//! Marks a topology file as outdated when the volume can't be written at all, with a note in `/dev/shm`. The note lasts
//! until the machine restarts or the pod is replaced.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use super::fingerprint;

const NOTES: &str = "/dev/shm";

fn path(folder: &Path) -> PathBuf {
    let folder = fs::canonicalize(folder).unwrap_or_else(|_| folder.to_owned());
    Path::new(NOTES).join(format!("mizuya-outdated-{}", fingerprint(folder.as_os_str().as_encoded_bytes())))
}

/// Marks this content of the topology file as outdated. With `None`, for an unreadable file, any content is outdated.
pub(super) fn note(folder: &Path, content: Option<&[u8]>) -> io::Result<()> {
    remove_note(folder);
    // `create_new` doesn't follow a symlink, which matters because `/dev/shm` is world-writable.
    File::create_new(path(folder))?.write_all(content.map_or_default(fingerprint).as_bytes())
}

pub(super) fn is_noted(folder: &Path, content: &[u8]) -> bool {
    fs::read(path(folder)).is_ok_and(|noted| noted.is_empty() || noted == fingerprint(content).as_bytes())
}

pub(super) fn remove_note(folder: &Path) {
    // Usually there is no note.
    let _ = fs::remove_file(path(folder));
}
