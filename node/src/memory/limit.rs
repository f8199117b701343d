//! How much memory this process may use and does use: the container's limit (control groups, version 1 and 2) and the
//! kernel's counters (`proc(5)`).

use std::{fs, path::Path};

/// Share of the container's limit that entries may take; the rest is for connections, buffers and the allocator.
const ENTRIES_PERCENT: u64 = 70;
/// That rest is at least this much, but entries get a third of the limit in any case.
const MIN_REST: u64 = 96 << 20;
/// Minimum that a process may take beside its entries where only their budget is known; an idle node takes 30 MiB.
const MIN_BESIDE_ENTRIES: u64 = 128 << 20;
/// Budget of the entries where no limit is known.
const DEFAULT_BUDGET: u64 = 1 << 30;
/// Version 1 of control groups writes a huge number where there is no limit.
const NO_LIMIT: u64 = 1 << 60;

/// How many bytes entries may take when the settings have no `max_memory`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Budget {
    pub(crate) bytes: u64,
    /// For the log, when there was no limit to derive the budget from.
    pub(crate) warning: Option<String>,
}

/// Derives the budget from the container's limit.
pub(crate) fn default_budget() -> Budget {
    budget_of(container_limit())
}

/// What this process may take in all when its entries may take `max_bytes`: the container's limit, or without one a limit
/// that leaves at least 128 MiB beside the entries. A budget far below the container's limit does not lower it: then the
/// container has memory for other things.
pub fn process_limit(max_bytes: u64) -> u64 {
    container_limit().unwrap_or_else(|| implied_limit(max_bytes))
}

fn implied_limit(max_bytes: u64) -> u64 {
    let max_bytes = u128::from(max_bytes);
    (max_bytes * 100 / u128::from(ENTRIES_PERCENT)).max(max_bytes + u128::from(MIN_BESIDE_ENTRIES)) as u64
}

fn container_limit() -> Option<u64> {
    limit(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
}

fn budget_of(limit: Option<u64>) -> Budget {
    match limit {
        Some(limit) => {
            let bytes = (limit / 100 * ENTRIES_PERCENT).min(limit.saturating_sub(MIN_REST)).max(limit / 3);
            Budget { bytes, warning: None }
        }
        None => Budget {
            bytes: DEFAULT_BUDGET,
            warning: Some(format!(
                "the settings have no max_memory and the container has no memory limit: entries may take {} MiB; set \
                 max_memory",
                DEFAULT_BUDGET >> 20
            )),
        },
    }
}

/// The lowest limit of the group that this process is in and of the groups above it. Inside a container the group's
/// own files are at the root.
fn limit(root: &Path, groups: &str) -> Option<u64> {
    let mut files = vec![root.join("memory.max"), root.join("memory/memory.limit_in_bytes")];
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next()) else { continue };
        let (base, name) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            list if list.split(',').any(|controller| controller == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let own = base.join(path.trim_start_matches('/'));
        files.extend(own.ancestors().take_while(|group| group.starts_with(&base)).map(|group| group.join(name)));
    }
    let read = |file: &std::path::PathBuf| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    files.iter().filter_map(read).filter(|limit| *limit < NO_LIMIT).min()
}

/// Bytes that this process holds, program and mapped files included (resident set).
pub(crate) fn resident() -> u64 {
    status_line("VmRSS:")
}

/// Bytes that only the process itself can return: no program, no files. Takes about 5 µs.
pub(super) fn resident_anonymous() -> u64 {
    status_line("RssAnon:")
}

fn status_line(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let kibibytes = line.split_ascii_whitespace().next().and_then(|number| number.parse::<u64>().ok());
    kibibytes.unwrap_or(0) << 10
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
    fn entries_may_take_seventy_percent_of_the_lowest_limit_above_this_process() {
        let mib = |count: u64| (count << 20).to_string();
        let small = mib(256);
        let usual = mib(1000);
        let large = mib(2000);
        let more = mib(3000);
        let cases = [
            (vec![("memory.max", &usual[..])], "0::/", Some(700)),
            (vec![("memory.max", &small)], "0::/", Some(160)),
            (
                vec![("memory.max", "max\n"), ("pod/memory.max", &large), ("pod/c/memory.max", "max")],
                "0::/pod/c",
                Some(1400),
            ),
            (vec![("pod/memory.max", &usual), ("pod/c/memory.max", &more)], "0::/pod/c", Some(700)),
            (vec![("memory/memory.limit_in_bytes", "9223372036854771712")], "4:memory:/", None),
            (vec![("memory/docker/x/memory.limit_in_bytes", &usual)], "4:cpu,memory:/docker/x\n0::/", Some(700)),
            (vec![], "", None),
        ];
        for (files, groups, expected) in cases {
            let root = with(&files);
            let budget = budget_of(limit(root.path(), groups));
            assert_eq!(budget.bytes, expected.map_or(DEFAULT_BUDGET, |mib| mib << 20), "{files:?}");
            assert_eq!(budget.warning.is_none(), expected.is_some());
        }
        assert!(resident() > resident_anonymous());
        assert!(resident_anonymous() > 0);
    }

    #[test]
    fn a_budget_implies_a_limit() {
        assert_eq!(implied_limit(700 << 20), 1000 << 20);
        assert_eq!(implied_limit(64 << 20), 192 << 20);
        assert_eq!(implied_limit(0), MIN_BESIDE_ENTRIES);
    }
}
