//! A cgroup, version 1 or 2, that limits the memory or the CPU of a node as a container does.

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
}

impl Cgroup {
    /// Returns none if this process may not create a cgroup with this controller. The test is then skipped.
    fn new(controller: &str) -> Option<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("mizuya-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let version_1 = Path::new(ROOT).join(controller);
        let folder = if version_1.join("tasks").exists() {
            Some(version_1.join(name))
        } else {
            // In version 2, the parent has to enable the controller for its children.
            let _ = fs::write(Path::new(ROOT).join("cgroup.subtree_control"), format!("+{controller}"));
            let enabled = fs::read_to_string(Path::new(ROOT).join("cgroup.subtree_control")).unwrap_or_default();
            enabled.split_whitespace().any(|name| name == controller).then(|| Path::new(ROOT).join(name))
        };
        let cgroup = folder.filter(|folder| fs::create_dir(folder).is_ok()).map(|folder| Self { folder });
        if cgroup.is_none() {
            eprintln!("skipped: this test needs the right to create a {controller} cgroup");
        }
        cgroup
    }

    /// The kernel kills a node that exceeds the limit.
    pub fn with_memory_limit(mib: u64) -> Option<Self> {
        let cgroup = Self::new("memory")?;
        // Swap would hide a process that exceeds its limit. Each version has one of these files.
        for file in ["memory.swappiness", "memory.swap.max"] {
            let _ = fs::write(cgroup.folder.join(file), "0");
        }
        cgroup.set_limit(mib);
        Some(cgroup)
    }

    /// Also returns `None` if the kernel has no CPU quotas.
    pub fn with_cpu_limit(millicores: u64) -> Option<Self> {
        let cgroup = Self::new("cpu")?;
        // Microseconds of each period, which is 100 ms.
        cgroup.write(["cpu.cfs_quota_us", "cpu.max"], millicores * 100)?;
        Some(cgroup)
    }

    pub fn set_limit(&self, mib: u64) {
        self.write(["memory.limit_in_bytes", "memory.max"], mib << 20).unwrap();
    }

    /// Writes the one of these files that the cgroup's version has.
    fn write(&self, files: [&str; 2], value: u64) -> Option<()> {
        let file = files.map(|file| self.folder.join(file)).into_iter().find(|file| file.exists())?;
        fs::write(file, value.to_string()).ok()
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
