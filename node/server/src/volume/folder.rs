//! Locks a node's data folder, because two nodes that share one would overwrite each other's files.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// How long a starting node waits for its previous process, which may still be writing.
const LAST_RUN_ENDS_WITHIN: Duration = Duration::from_secs(5);
const CHECK_LOCK_EVERY: Duration = Duration::from_millis(20);

pub(super) struct Folder {
    path: PathBuf,
    /// The open, locked folder. `None` while the volume has failed, so that it can be unmounted.
    lock: Mutex<Option<File>>,
}

impl Folder {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), lock: Mutex::default() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the folder if it is missing, and locks it unless this node already holds the lock.
    pub(super) fn claim(&self) -> io::Result<()> {
        let mut lock = self.lock.lock();
        if lock.is_some() {
            return Ok(());
        }
        fs::create_dir_all(&self.path)?;
        let folder = File::open(&self.path)?;
        if let Err(TryLockError::WouldBlock) = folder.try_lock() {
            let why = "another node uses this folder; give each node a data_dir of its own";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        // Other errors mean that the file system has no locks, so continue without one.
        *lock = Some(folder);
        Ok(())
    }

    /// Like [`Folder::claim`], but waits a while if another process holds the lock.
    pub(super) fn claim_at_start(&self) -> io::Result<()> {
        let deadline = Instant::now() + LAST_RUN_ENDS_WITHIN;
        loop {
            match self.claim() {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                    thread::sleep(CHECK_LOCK_EVERY);
                }
                other => return other,
            }
        }
    }

    pub(super) fn release(&self) {
        *self.lock.lock() = None;
    }
}
