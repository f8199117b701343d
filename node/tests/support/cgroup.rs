//! A memory cgroup, version 1 or 2, in which the kernel kills a node that exceeds its limit.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

const ROOT: &str = "/sys/fs/cgroup";

/// Removed when dropped, so its processes have to be dropped first.
pub struct Cgroup {
    folder: PathBuf,
    limit_file: &'static str,
}

impl Cgroup {
    /// Returns none if this process may not create a cgroup with a memory limit. The test is then skipped.
    pub fn new(limit_mib: u64) -> Option<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("mizuya-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let version_1 = Path::new(ROOT).join("memory");
        let cgroup = if version_1.join("memory.limit_in_bytes").exists() {
            Self { folder: version_1.join(name), limit_file: "memory.limit_in_bytes" }
        } else {
            // In version 2, the parent has to enable the controller for its children.
            let _ = fs::write(Path::new(ROOT).join("cgroup.subtree_control"), "+memory");
            Self { folder: Path::new(ROOT).join(name), limit_file: "memory.max" }
        };
        if fs::create_dir(&cgroup.folder).is_err() || !cgroup.folder.join(cgroup.limit_file).exists() {
            eprintln!("skipped: this test needs the right to create a memory cgroup");
            return None;
        }
        // Swap would hide a process that exceeds its limit. Each version has one of these files.
        for file in ["memory.swappiness", "memory.swap.max"] {
            let _ = fs::write(cgroup.folder.join(file), "0");
        }
        cgroup.set_limit(limit_mib);
        Some(cgroup)
    }

    pub fn set_limit(&self, mib: u64) {
        fs::write(self.folder.join(self.limit_file), (mib << 20).to_string()).unwrap();
    }

    /// Returns a command that runs `program` in this cgroup.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "echo $$ > \"$0/cgroup.procs\" && exec \"$@\""]).arg(&self.folder).arg(program);
        command
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.folder);
    }
}
