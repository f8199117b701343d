//! A small file system that can be filled, emptied and made read-only.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    time::{Duration, Instant},
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::LIMIT;

pub struct Volume {
    folder: tempfile::TempDir,
    size: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    ReadWrite,
    ReadOnly,
}

impl Volume {
    /// Returns `None` if this process may not mount a file system. The test is then skipped.
    pub fn new(kibibytes: u64) -> Option<Self> {
        let volume = Self { folder: tempfile::tempdir().unwrap(), size: format!("size={kibibytes}k") };
        let mounted = mount(Some("tmpfs"), volume.path(), Some("tmpfs"), MsFlags::empty(), Some(volume.size.as_str()));
        if let Err(error) = mounted {
            eprintln!("skipped: this test needs the right to mount a tmpfs: {error}");
            return None;
        }
        Some(volume)
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Fills all free space.
    pub fn fill(&self) {
        let mut file = File::create(self.path().join("filler")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    pub fn free(&self) {
        fs::remove_file(self.path().join("filler")).unwrap();
    }

    pub fn set_access(&self, access: Access) {
        let read_only = if access == Access::ReadOnly { MsFlags::MS_RDONLY } else { MsFlags::empty() };
        let began = Instant::now();
        // The node may be writing a file.
        while let Err(error) =
            mount(None::<&str>, self.path(), None::<&str>, MsFlags::MS_REMOUNT | read_only, Some(self.size.as_str()))
        {
            assert!(began.elapsed() < LIMIT, "{access:?}: {error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Not mounted if the test is skipped.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
