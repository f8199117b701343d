//! Finds the processes of pods. They run on this machine only with the local cluster.

use anyhow::Result;
use nix::unistd::Pid;

/// Returns the processes of a container, such as `containerd://0af3`: those in the cgroup named after its id.
pub fn processes_of(container: &str) -> Result<Vec<Pid>> {
    let container = container.rsplit('/').next().unwrap_or_default();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let groups = std::fs::read_to_string(entry.path().join("cgroup")).unwrap_or_default();
        if groups.lines().any(|line| line.ends_with(&format!("/{container}"))) {
            found.push(Pid::from_raw(id));
        }
    }
    Ok(found)
}
