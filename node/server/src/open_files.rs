//! The limit of open files. Each connection uses a file descriptor, and a node that runs out of them can't answer the
//! kubelet or other members.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// File descriptors reserved for health checks, peers and the volume. With a very low limit, a quarter is reserved.
const RESERVED: u64 = 256;
/// The HTTP cache gets this fraction of all file descriptors. Each of its requests may need two.
const HTTP_SERVICES_SHARE: u64 = 16;

/// Raises the process's soft limit to its hard limit. Containers often start with a soft limit of 1,024.
pub(crate) fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(current, most)| {
        if current < most { setrlimit(Resource::RLIMIT_NOFILE, most, most) } else { Ok(()) }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files: fewer clients can connect");
    }
}

/// How many clients may be connected.
pub(crate) fn for_clients() -> usize {
    clients_of(limit())
}

/// How many connections cached HTTP services may have.
pub(crate) fn for_http_services() -> usize {
    usize::try_from(limit() / HTTP_SERVICES_SHARE).unwrap_or(usize::MAX).max(1)
}

fn limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(current, _)| current)
}

fn clients_of(limit: u64) -> usize {
    usize::try_from(limit - RESERVED.min(limit / 4)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_files_are_kept_in_reserve() {
        assert_eq!([100, 1024, 1 << 20].map(clients_of), [75, 768, (1 << 20) - 256]);
    }
}
