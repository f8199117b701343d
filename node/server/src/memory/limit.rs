//! Reads the process's memory limit and usage: from cgroups v1 and v2, and from `proc(5)`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use mizuya_settings::memory::{entries_budget, headroom_beside};
use nix::unistd::{SysconfVar, sysconf};

/// Minimum allowance for memory other than entries when there is no container limit. An idle node uses 30 MiB.
const MIN_BESIDE_ENTRIES: u64 = 128 << 20;
/// Budget of the entries where no limit is known.
const DEFAULT_BUDGET: u64 = 1 << 30;
/// Values from here upward mean "unlimited", which cgroups v1 writes as a huge number.
const NO_LIMIT: u64 = 1 << 60;

/// The memory limits that follow from the setting `max_memory` and the container's limit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryLimits {
    /// For all entries: the effective `max_memory`.
    pub(crate) entries: u64,
    /// For the whole process.
    pub(crate) process: u64,
}

impl MemoryLimits {
    /// Derives the limits from the container's current limit.
    pub(crate) fn read(max_memory: Option<u64>) -> Self {
        Self::new(max_memory, container_limit())
    }

    pub(super) fn new(max_memory: Option<u64>, container: Option<u64>) -> Self {
        let Some(limit) = container else {
            let entries = max_memory.unwrap_or(DEFAULT_BUDGET);
            return Self { entries, process: implied_limit(entries) };
        };
        Self { entries: entries_budget(limit, max_memory), process: limit }
    }

    /// Returns the bytes of pinned entries that a snapshot may have. They can exceed the limit for entries, as long as
    /// the process has memory left to serve their consumers.
    pub(crate) fn max_pinned(self) -> u64 {
        const BESIDE_ENTRIES: u64 = 24 << 20;
        (self.process / 10 * 9).saturating_sub(BESIDE_ENTRIES).max(self.entries)
    }

    /// Logs a warning if the limit for entries is a guess, or lower than configured.
    pub(crate) fn warn_if_unexpected(self, max_memory: Option<u64>) {
        let entries_mib = self.entries >> 20;
        match max_memory {
            None if container_limit().is_none() => tracing::warn!(
                "the settings have no max_memory and the container has no memory limit: entries are limited to \
                 {entries_mib} MiB; set max_memory"
            ),
            Some(configured) if configured > self.entries => tracing::warn!(
                "max_memory of {} MiB doesn't fit the container's memory limit of {} MiB: entries are limited to \
                 {entries_mib} MiB; raise the limit or lower max_memory",
                configured >> 20,
                self.process >> 20
            ),
            _ => {}
        }
    }
}

/// Returns the limit for the whole process, given `max_bytes` for entries: the container's limit, or without one a
/// limit that leaves at least 128 MiB for everything else. A small `max_bytes` does not lower the container's limit.
pub fn process_limit(max_bytes: u64) -> u64 {
    MemoryLimits::read(Some(max_bytes)).process
}

fn implied_limit(max_bytes: u64) -> u64 {
    max_bytes.saturating_add(headroom_beside(max_bytes).max(MIN_BESIDE_ENTRIES))
}

pub(crate) fn container_limit() -> Option<u64> {
    Cgroups::open().limit().ok().flatten()
}

/// The files of this process's cgroup and of its ancestors. They stay open, so that reading them is cheap and works
/// when the process is out of file descriptors.
pub(super) struct Cgroups(Vec<Cgroup>);

struct Cgroup {
    limit: File,
    sockets: Option<File>,
}

/// The names of the files with the limit and with the bytes in sockets' buffers.
const FILES_V1: [&str; 2] = ["memory.limit_in_bytes", "memory.kmem.tcp.usage_in_bytes"];
const FILES_V2: [&str; 2] = ["memory.max", "memory.stat"];

impl Cgroups {
    pub(super) fn open() -> Self {
        Self::open_in(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
    }

    /// Inside a container, the files of its own cgroup are at the root.
    fn open_in(root: &Path, groups: &str) -> Self {
        let mut folders = BTreeSet::from([(root.to_owned(), FILES_V2), (root.join("memory"), FILES_V1)]);
        for line in groups.lines() {
            let mut parts = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
            let (base, files) = match controllers {
                "" => (root.to_owned(), FILES_V2),
                list if list.split(',').any(|controller| controller == "memory") => (root.join("memory"), FILES_V1),
                _ => continue,
            };
            let own = base.join(path.trim_start_matches('/'));
            let within = own.ancestors().take_while(|group| group.starts_with(&base));
            folders.extend(within.map(|group| (group.to_owned(), files)));
        }
        let open = |(folder, files): &(PathBuf, [&str; 2])| {
            let [limit, sockets] = files.map(|name| File::open(folder.join(name)).ok());
            Some(Cgroup { limit: limit?, sockets })
        };
        Self(folders.iter().filter_map(open).collect())
    }

    /// Returns the lowest limit, or none if no cgroup has one.
    pub(super) fn limit(&self) -> io::Result<Option<u64>> {
        Ok(self.tightest()?.map(|(limit, _)| limit))
    }

    /// Returns the bytes in the buffers of sockets that count against that limit. Version 1 counts them only on
    /// request.
    pub(super) fn socket_bytes(&self) -> u64 {
        let file = self.tightest().ok().flatten().and_then(|(_, cgroup)| cgroup.sockets.as_ref());
        let mut text = [0; 1024];
        let length = file.and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
        let text = str::from_utf8(&text[..length]).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix("sock ").unwrap_or(line).parse().ok()).unwrap_or(0)
    }

    /// Of equal limits, returns that of the innermost cgroup.
    fn tightest(&self) -> io::Result<Option<(u64, &Cgroup)>> {
        let mut tightest = None;
        for cgroup in &self.0 {
            let mut text = [0; 32];
            let length = cgroup.limit.read_at(&mut text, 0)?;
            // Version 2 writes `max` where there is no limit.
            let limit = String::from_utf8_lossy(&text[..length]).trim().parse().unwrap_or(NO_LIMIT);
            if limit < NO_LIMIT && tightest.is_none_or(|(lowest, _)| limit <= lowest) {
                tightest = Some((limit, cgroup));
            }
        }
        Ok(tightest)
    }
}

/// Returns the resident set size in bytes, including the executable and mapped files.
pub(crate) fn resident() -> u64 {
    resident_and_shared()[0]
}

/// Returns the anonymous resident memory in bytes, which the kernel can't reclaim.
pub(crate) fn resident_anonymous() -> u64 {
    let [resident, shared] = resident_and_shared();
    resident.saturating_sub(shared)
}

/// Returns bytes, or 0 on a system without `proc(5)`. The file stays open, like those of [`Cgroups`].
fn resident_and_shared() -> [u64; 2] {
    static STATM: LazyLock<io::Result<File>> = LazyLock::new(|| File::open("/proc/self/statm"));
    let mut text = [0; 128];
    let length = STATM.as_ref().ok().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    let mut pages = str::from_utf8(&text[..length]).unwrap_or_default().split(' ').skip(1);
    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(0) as u64;
    [(); 2].map(|()| pages.next().and_then(|pages| pages.parse().ok()).unwrap_or(0) * page_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn the_budget_follows_the_lowest_limit_above_this_process() {
        let mib = |count: u64| (count << 20).to_string();
        let small = mib(256);
        let usual = mib(1000);
        let large = mib(2200);
        let more = mib(3000);
        let cases = [
            (vec![("memory.max", &usual[..])], "0::/", Some(700)),
            (vec![("memory.max", &small)], "0::/", Some(160)),
            (
                vec![("memory.max", "max\n"), ("pod/memory.max", &large), ("pod/c/memory.max", "max")],
                "0::/pod/c",
                Some(1870),
            ),
            (vec![("pod/memory.max", &usual), ("pod/c/memory.max", &more)], "0::/pod/c", Some(700)),
            (vec![("memory/memory.limit_in_bytes", "9223372036854771712")], "4:memory:/", None),
            (vec![("memory/docker/x/memory.limit_in_bytes", &usual)], "4:cpu,memory:/docker/x\n0::/", Some(700)),
            (vec![], "", None),
        ];
        for (files, groups, expected) in cases {
            let root = with(&files);
            let limits = MemoryLimits::new(None, Cgroups::open_in(root.path(), groups).limit().unwrap());
            assert_eq!(limits.entries, expected.map_or(DEFAULT_BUDGET, |mib| mib << 20), "{files:?}");
        }
        assert!(resident() > resident_anonymous());
        assert!(resident_anonymous() > 0);
    }

    #[test]
    fn a_changed_limit_is_read_in_both_cgroup_versions() {
        let versions =
            [("memory.max", "0::/", "max"), ("memory/memory.limit_in_bytes", "4:memory:/", "9223372036854771712")];
        for (file, groups, unlimited) in versions {
            let root = with(&[(file, "2000\n")]);
            let cgroup = Cgroups::open_in(root.path(), groups);
            for (text, expected) in [("100\n", Some(100)), (unlimited, None), ("3000\n", Some(3000))] {
                fs::write(root.path().join(file), text).unwrap();
                assert_eq!(cgroup.limit().unwrap(), expected);
            }
        }
    }

    #[test]
    fn the_sockets_are_those_of_the_cgroup_with_the_lowest_limit() {
        let stat = |bytes| format!("anon 7\nfile 8\npercpu 9\nsock {bytes}\nvmalloc 10\n");
        let (pod, container) = (stat(5000), stat(4000));
        for (limit, expected) in [("max", 5000), ("2000", 4000)] {
            let root = with(&[
                ("pod/memory.max", "2000"),
                ("pod/memory.stat", &pod),
                ("pod/c/memory.max", limit),
                ("pod/c/memory.stat", &container),
            ]);
            assert_eq!(Cgroups::open_in(root.path(), "0::/pod/c").socket_bytes(), expected);
        }
        let root = with(&[("memory/memory.limit_in_bytes", "2000"), ("memory/memory.kmem.tcp.usage_in_bytes", "30\n")]);
        assert_eq!(Cgroups::open_in(root.path(), "4:memory:/").socket_bytes(), 30);
    }

    #[test]
    fn a_configured_max_memory_is_capped_by_the_limit_of_the_container() {
        let entries = |limit: u64| MemoryLimits::new(Some(180 << 20), Some(limit << 20)).entries >> 20;
        assert_eq!([1024, 256, 192, 96, 48].map(entries), [180, 180, 131, 49, 16]);
    }

    #[test]
    fn a_budget_implies_a_limit() {
        assert_eq!(implied_limit(700 << 20), 1000 << 20);
        assert_eq!(implied_limit(64 << 20), 192 << 20);
        assert_eq!(implied_limit(0), MIN_BESIDE_ENTRIES);
    }
}
