//! Chooses the connection to close when there are too many.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use tokio::task::AbortHandle;

const MAX_CONNECTIONS: usize = 64;

/// The open connections and their clients' addresses, oldest first.
#[derive(Default)]
pub(crate) struct Connections(Vec<(IpAddr, AbortHandle)>);

impl Connections {
    /// Beyond the limit, closes the oldest connection of the address that has the most. So a flood displaces itself,
    /// and not the kubelet.
    pub(crate) fn add(&mut self, client: IpAddr, task: AbortHandle) {
        self.0.retain(|(_, task)| !task.is_finished());
        self.0.push((client, task));
        if self.0.len() > MAX_CONNECTIONS {
            let mut counts = BTreeMap::<IpAddr, usize>::new();
            self.0.iter().for_each(|(client, _)| *counts.entry(*client).or_default() += 1);
            let victim = (0..self.0.len()).min_by_key(|index| Reverse(counts[&self.0[*index].0]));
            self.0.remove(victim.unwrap_or_default()).1.abort();
        }
    }
}
