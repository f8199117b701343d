//! Replaces files atomically: writes the new content to a file beside the old one, syncs it, and renames it. After a
//! crash either the old or the new content is there. These calls block.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// Marks the name of an unusable file that was kept for inspection.
const SET_ASIDE: &str = ".unreadable";

fn temporary(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.new"))
}

/// Replaces a file. An error leaves the previous file in place.
pub(super) fn replace<T>(folder: &Path, name: &str, write: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
    let temporary = temporary(folder, name);
    let result = (|| {
        let mut file = File::create(&temporary)?;
        let result = write(&mut file)?;
        file.sync_all()?;
        fs::rename(&temporary, folder.join(name))?;
        sync(folder)?;
        Ok(result)
    })();
    if result.is_err() {
        // Free the space, because the disk may be full.
        let _ = fs::remove_file(&temporary);
    }
    result
}

/// Tests whether [`replace`] would succeed with this content, without changing the file.
pub(super) fn try_replace(folder: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = temporary(folder, name);
    let written = File::create(&temporary).and_then(|mut file| {
        io::Write::write_all(&mut file, content)?;
        file.sync_all()
    });
    let removed = fs::remove_file(&temporary);
    written.and(removed)
}

/// Returns the first of the paths `NAME`, `NAME.2`, `NAME.3` and so on that doesn't exist.
pub(super) fn unused_path(folder: &Path, name: &str) -> PathBuf {
    let mut path = folder.join(name);
    let mut number = 1;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = folder.join(format!("{name}.{number}"));
    }
    path
}

/// Renames an unusable file so that it can be inspected. Earlier such files stay. Returns a description of the outcome.
pub(super) fn set_aside(folder: &Path, name: &str) -> String {
    let aside = unused_path(folder, &format!("{name}{SET_ASIDE}"));
    match fs::rename(folder.join(name), &aside).and_then(|()| sync(folder)) {
        Ok(()) => format!("the file was renamed to {}", aside.display()),
        Err(error) => format!("the file can't be renamed and remains in place: {error}"),
    }
}

/// Whether a write failed for lack of disk space.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Removes the files that [`set_aside`] kept, to free disk space.
pub(super) fn remove_set_aside(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().contains(SET_ASIDE)) {
            fs::remove_file(&path)?;
            tracing::warn!("the volume is full: removed {}", path.display());
        }
    }
    Ok(())
}

/// Removes a file, and a temporary one that a crash left. Missing files are no error.
pub(super) fn remove(folder: &Path, name: &str) -> io::Result<()> {
    unlink(folder, name)?;
    sync(folder)
}

/// Like [`remove`], but without syncing the folder, so the file may reappear after a crash.
pub(super) fn unlink(folder: &Path, name: &str) -> io::Result<()> {
    for path in [temporary(folder, name), folder.join(name)] {
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

/// Removes the temporary file that a crash during [`replace`] left.
pub(super) fn remove_temporary(folder: &Path, name: &str) {
    // Usually the file doesn't exist. If the volume is not writable, the next write reports that.
    let _ = fs::remove_file(temporary(folder, name));
}

/// Syncs a folder, which makes a rename or removal in it durable.
fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}
