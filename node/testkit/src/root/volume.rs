//! A small file system that can be filled, emptied and made read-only.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::wait::wait_until;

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
    pub fn new(kibibytes: u64) -> Self {
        let volume = Self { folder: tempfile::tempdir().unwrap(), size: format!("size={kibibytes}k") };
        let mounted = mount(Some("tmpfs"), volume.path(), Some("tmpfs"), MsFlags::empty(), Some(volume.size.as_str()));
        mounted.expect("a tmpfs needs root");
        volume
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
        let flags = MsFlags::MS_REMOUNT | read_only;
        let remount = || mount(None::<&str>, self.path(), None::<&str>, flags, Some(self.size.as_str()));
        wait_until("the node is not writing a file", remount, Result::is_ok).unwrap();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
