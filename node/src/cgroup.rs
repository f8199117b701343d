//! Finds the cgroups of this process, in versions 1 and 2 (`cgroups(7)`).

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Returns the folders that may have files of `controller` for this process: its cgroup and the ancestors.
pub(crate) fn folders(controller: &str) -> BTreeSet<PathBuf> {
    folders_in(Path::new("/sys/fs/cgroup"), &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(), controller)
}

/// `groups` has the format of `/proc/self/cgroup`. Inside a container, the files of its own cgroup are at the root.
pub(crate) fn folders_in(root: &Path, groups: &str, controller: &str) -> BTreeSet<PathBuf> {
    let mut folders = BTreeSet::from([root.to_owned(), root.join(controller)]);
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let base = match controllers {
            "" => root.to_owned(),
            list if list.split(',').any(|name| name == controller) => root.join(controller),
            _ => continue,
        };
        let own = base.join(path.trim_start_matches('/'));
        folders.extend(own.ancestors().take_while(|folder| folder.starts_with(&base)).map(Path::to_owned));
    }
    folders
}

/// Returns how many CPUs the lowest quota allows, or `None` without a quota.
pub(crate) fn cpu_limit() -> Option<f64> {
    let limit = |folder: &PathBuf| {
        cpus_of(&read(folder, "cpu.max"))
            .or_else(|| cpus_of(&(read(folder, "cpu.cfs_quota_us") + &read(folder, "cpu.cfs_period_us"))))
    };
    folders("cpu").iter().filter_map(limit).reduce(f64::min)
}

/// Without a limit, the quota is `max` (version 2) or -1 (version 1).
fn cpus_of(quota_and_period: &str) -> Option<f64> {
    let mut numbers = quota_and_period.split_whitespace().map(|number| number.parse::<u32>().ok().map(f64::from));
    Some(numbers.next()?? / numbers.next()??)
}

/// Whether no other process shares this one's CPU weight, as in a container. The priorities of its threads then only
/// rank them against each other.
pub(crate) fn has_own_cpu_weight() -> bool {
    let own = std::process::id().to_string();
    folders("cpu").iter().any(|folder| {
        ["cpu.weight", "cpu.shares"].iter().any(|file| folder.join(file).exists())
            && read(folder, "cgroup.procs").trim() == own
    })
}

fn read(folder: &Path, file: &str) -> String {
    fs::read_to_string(folder.join(file)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_limit_may_be_a_fraction() {
        let limits = ["25000 100000\n", "150000\n100000\n", "max 100000\n", "-1\n100000\n", ""].map(cpus_of);
        assert_eq!(limits, [Some(0.25), Some(1.5), None, None, None]);
    }
}
