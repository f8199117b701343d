//! A cgroup, version 1 or 2, that limits the memory or the CPU of a node as a container does.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use mizuya_settings::Settings;

use crate::process::{Process, node_after};

const ROOT: &str = "/sys/fs/cgroup";

/// Removed when dropped, so its processes have to be dropped first.
pub struct Cgroup {
    folder: PathBuf,
}

impl Cgroup {
    fn new(controller: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("mizuya-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let version_1 = Path::new(ROOT).join(controller);
        let folder = if version_1.join("tasks").exists() {
            version_1.join(name)
        } else {
            // In version 2, the parent has to enable the controller for its children.
            let _ = fs::write(Path::new(ROOT).join("cgroup.subtree_control"), format!("+{controller}"));
            Path::new(ROOT).join(name)
        };
        fs::create_dir(&folder).expect("a cgroup needs root");
        Self { folder }
    }

    /// The kernel kills a node that exceeds the limit.
    pub fn with_memory_limit(mib: u64) -> Self {
        let cgroup = Self::new("memory");
        // Swap would hide a process that exceeds its limit. Each version has one of these files.
        for file in ["memory.swappiness", "memory.swap.max"] {
            let _ = fs::write(cgroup.folder.join(file), "0");
        }
        // Version 1 counts the buffers of sockets only if they have a limit of their own.
        let _ = fs::write(cgroup.folder.join("memory.kmem.tcp.limit_in_bytes"), "16G");
        cgroup.set_limit(mib);
        cgroup
    }

    pub fn with_cpu_limit(millicores: u64) -> Self {
        let cgroup = Self::new("cpu");
        // Microseconds of each period, which is 100 ms.
        cgroup.write(["cpu.cfs_quota_us", "cpu.max"], millicores * 100);
        cgroup
    }

    pub fn set_limit(&self, mib: u64) {
        self.write(["memory.limit_in_bytes", "memory.max"], mib << 20);
    }

    /// Returns the bytes of the processes and of their sockets' buffers, whose sum version 2 limits.
    pub fn charged_bytes(&self) -> u64 {
        let read = |file: &str| fs::read_to_string(self.folder.join(file)).unwrap_or_default();
        let statistics = format!("{}sock {}", read("memory.stat"), read("memory.kmem.tcp.usage_in_bytes"));
        let fields = statistics.lines().filter_map(|line| line.split_once(' '));
        let charged = fields.filter(|(name, _)| ["rss", "anon", "sock"].contains(name));
        charged.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
    }

    /// Writes the one of these files that the cgroup's version has.
    fn write(&self, files: [&str; 2], value: u64) {
        let file = files.map(|file| self.folder.join(file)).into_iter().find(|file| file.exists());
        fs::write(file.unwrap_or_else(|| panic!("the kernel has none of {files:?}")), value.to_string()).unwrap();
    }

    /// Returns a command that runs a node in this cgroup.
    pub(crate) fn node(&self) -> Command {
        node_after(&format!("echo $$ > {}/cgroup.procs", self.folder.display()))
    }

    /// Starts a node in this cgroup, as a pod with a request of 2 CPUs does.
    pub fn start(&self, settings: &Settings) -> Process {
        Process::start_with(self.node().env("MIZUYA_CPUS", "2"), settings)
    }

    /// Starts a node in this cgroup with so many connection threads, however many cores the machine has.
    pub fn start_with_threads(&self, settings: &Settings, threads: usize) -> Process {
        Process::start_with(self.node().args(["--threads", &threads.to_string()]), settings)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.folder);
    }
}
