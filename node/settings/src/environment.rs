//! Presets for the failure detector's timeouts, and transitions between presets (rule T14, changing the environment).

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString};

/// A preset for the failure detector's timeouts, named after the network distance between members.
/// [`Environment::timing`] has the values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Environment {
    /// All on one host.
    Local,
    /// In one data centre.
    #[default]
    Lan,
    /// In several data centres.
    Wan,
}

/// The failure detector's intervals and timeouts, and the lease durations that depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two rounds of gossip.
    pub gossip_interval: Duration,
    /// Time between two probes of other members.
    pub probe_interval: Duration,
    /// How long a member may take to answer a probe; at most the interval.
    pub probe_timeout: Duration,
    /// How long a silent member is suspected before it counts as down (rule T10, failure detection).
    pub suspicion: Duration,
    /// How long a primary may serve after a quorum last confirmed its topology; shorter than `suspicion` (rule W7,
    /// leases).
    pub lease: Duration,
    /// The longest `lease` that another member may hold, and so how long a voter waits for one to end.
    pub longest_lease: Duration,
    /// Time between two heartbeats on the peer streams.
    pub heartbeat: Duration,
    /// How long a replica may be silent before writes no longer wait for it (rule W2, acknowledged writes).
    pub replica_timeout: Duration,
}

impl Environment {
    pub fn timing(self) -> Timing {
        let ms = Duration::from_millis;
        let (gossip, interval, timeout, suspicion, lease) = match self {
            Self::Local => (100, 100, 100, 400, 300),
            Self::Lan => (200, 1000, 500, 1000, 800),
            Self::Wan => (500, 3000, 2000, 5000, 4000),
        };
        Timing {
            gossip_interval: ms(gossip),
            probe_interval: ms(interval),
            probe_timeout: ms(timeout),
            suspicion: ms(suspicion),
            lease: ms(lease),
            longest_lease: ms(lease),
            heartbeat: ms(lease / 5),
            replica_timeout: ms(suspicion * 2),
        }
    }
}

/// The presets that a node is compatible with: one normally, two during a transition. Displays as `lan` or `lan+wan`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Environments {
    /// The preset with the shorter timeouts. Equal to `farthest` outside a transition.
    pub nearest: Environment,
    pub farthest: Environment,
}

impl Environments {
    pub fn new(one: Environment, other: Option<Environment>) -> Self {
        let other = other.unwrap_or(one);
        Self { nearest: one.min(other), farthest: one.max(other) }
    }

    /// Combines the intervals and lease of the faster preset with the timeouts of the slower preset.
    pub fn timing(self) -> Timing {
        let Timing { gossip_interval, lease, heartbeat, .. } = self.nearest.timing();
        Timing { gossip_interval, lease, heartbeat, ..self.farthest.timing() }
    }

    /// Parses the slower preset from the displayed form. Returns `None` if that names only one preset.
    pub fn farthest_of_two(displayed: &str) -> Option<Environment> {
        let (_, farthest) = displayed.split_once('+')?;
        [Environment::Lan, Environment::Wan].into_iter().find(|preset| preset.to_string() == farthest)
    }

    /// Whether two displayed forms have a preset in common.
    pub fn can_mix(one: &str, other: &str) -> bool {
        one.split('+').any(|preset| other.split('+').any(|theirs| theirs == preset))
    }
}

impl fmt::Display for Environments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nearest == self.farthest {
            self.nearest.fmt(f)
        } else {
            write!(f, "{}+{}", self.nearest, self.farthest)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_may_share_a_cluster_wait_for_each_others_leases_and_heartbeats() {
        let presets = [Environment::Local, Environment::Lan, Environment::Wan];
        let all = presets.map(|one| presets.map(|other| Environments::new(one, Some(other)))).concat();
        for (one, other) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other))) {
            if Environments::can_mix(&one.to_string(), &other.to_string()) {
                assert!(one.timing().lease <= other.timing().longest_lease, "{one} and {other}");
                assert!(one.timing().heartbeat * 5 <= other.timing().suspicion, "{one} and {other}");
            }
        }
    }
}
