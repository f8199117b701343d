//! The servers that are compared.

use std::fmt;
use std::process::Command;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerKind {
    Mizuya,
    /// An earlier build of the node, to measure the effect of a change in one run.
    MizuyaBefore,
    /// A dummy server, which shows what the kernel alone costs.
    Baseline,
    /// Mizuya with one thread, for workloads where it may use two cores.
    MizuyaOneThread,
    Redis,
    Valkey,
    Memcached,
    /// A TCP proxy in front of one primary with two replicas.
    HaProxy,
    /// A sharding proxy in front of several primaries with one replica each.
    Twemproxy,
}

impl ServerKind {
    /// In the order of the table's columns.
    pub(super) const ALL: [Self; 9] = [
        Self::Mizuya,
        Self::MizuyaBefore,
        Self::Redis,
        Self::Valkey,
        Self::Memcached,
        Self::Baseline,
        Self::MizuyaOneThread,
        Self::HaProxy,
        Self::Twemproxy,
    ];

    /// The server behind the proxies: Valkey, or Redis on a machine without Valkey.
    pub(super) fn proxy_backend() -> Self {
        if Self::Valkey.is_installed() { Self::Valkey } else { Self::Redis }
    }

    /// Whether the server speaks the Redis protocol.
    pub(super) fn is_resp(self) -> bool {
        self != Self::Memcached
    }

    pub(super) fn is_proxy(self) -> bool {
        matches!(self, Self::HaProxy | Self::Twemproxy)
    }

    /// The program to look for in `$PATH`, or `None` if the server is built from this repository.
    pub(super) fn program(self) -> Option<&'static str> {
        match self {
            Self::Mizuya | Self::MizuyaBefore | Self::Baseline | Self::MizuyaOneThread => None,
            Self::Redis => Some("redis-server"),
            Self::Valkey => Some("valkey-server"),
            Self::Memcached => Some("memcached"),
            Self::HaProxy => Some("haproxy"),
            Self::Twemproxy => Some("nutcracker"),
        }
    }

    pub(super) fn is_installed(self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        self.program().is_none_or(|program| std::env::split_paths(&path).any(|folder| folder.join(program).is_file()))
    }

    /// The name with the installed version, such as `Valkey 9.1`.
    pub(super) fn title(self) -> String {
        let flag = if self == Self::HaProxy { "-v" } else { "--version" };
        let output = self.program().and_then(|program| Command::new(program).arg(flag).output().ok());
        let printed = output.map_or_default(|output| [output.stdout, output.stderr].concat());
        match minor_version(&String::from_utf8_lossy(&printed)) {
            Some(version) => format!("{self} {version}"),
            None => self.to_string(),
        }
    }
}

/// Finds the first version number in `text`, and returns it without the patch level.
fn minor_version(text: &str) -> Option<String> {
    text.split(|letter: char| !letter.is_ascii_digit() && letter != '.').find_map(|word| {
        let mut numbers = word.split('.').map(str::parse::<u32>);
        Some(format!("{}.{}", numbers.next()?.ok()?, numbers.next()?.ok()?))
    })
}

impl fmt::Display for ServerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Mizuya => "Mizuya",
            Self::MizuyaBefore => "Mizuya (before)",
            Self::Baseline => "baseline",
            Self::MizuyaOneThread => "Mizuya, 1 thread",
            Self::Redis => "Redis",
            Self::Valkey => "Valkey",
            Self::Memcached => "memcached",
            Self::HaProxy => "HAProxy",
            Self::Twemproxy => "twemproxy",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_each_program_is_found() {
        let cases = [
            ("Valkey server v=9.1.0 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64", Some("9.1")),
            ("HAProxy version 2.6.12-1+deb12u4 2026/10/17", Some("2.6")),
            ("This is nutcracker-0.5.0", Some("0.5")),
            ("Error 1. Try again.", None),
        ];
        for (printed, version) in cases {
            assert_eq!(minor_version(printed).as_deref(), version, "{printed}");
        }
    }
}
