//! Nodes with volumes: they write topologies and snapshots to disk, and restore them when they start.

use bytes::BytesMut;
use mizuya_cluster::{
    Node, Persist,
    effects::Effects,
    membership::member::Generation,
    protocol::snapshot::{self, Reader, Section},
    replica::SnapshotCursor,
};
use mizuya_settings::Restore;
use mizuya_store::clock::Clock;
use rand::RngExt;

use super::Cluster;
use crate::world::{Disk, Disks, Event, PendingWrite, SnapshotWrite};

/// Small, so that partitions of few entries have several pages.
const PAGE_BYTES: usize = 2 << 10;

impl Cluster {
    /// Gives every host a volume. Call this before the simulation runs.
    pub(crate) fn add_volumes(&mut self, restore: Restore) {
        self.world.disks.restore = Some(restore);
        self.world.disks.max_write_time = 20;
        self.monitor.members_have_volumes();
    }

    /// Loads a starting node's volume.
    pub(super) fn restore(&mut self, host: usize, node: &Node, clock: Clock) {
        if self.world.disks.restore_on(host).is_none() {
            return;
        }
        let disk = &self.world.disks.hosts[host];
        let mut load = node.volume().load(clock);
        if disk.is_slow {
            return;
        }
        let mut reader = Reader::checking(clock);
        reader.push(disk.snapshot.as_deref().unwrap_or_default());
        let sections: Vec<Section> = std::iter::from_fn(|| reader.next_section().ok().flatten()).collect();
        for section in &sections {
            load.measure(section);
        }
        for section in sections {
            load.take(section);
        }
        let mut effects = Effects::default();
        load.finish(disk.topology.as_deref().cloned(), &mut effects);
        for notice in effects.notices {
            self.world.log(|| format!("node-{host}: {}", notice.text));
        }
    }

    /// Lets a node that started with a slow disk finish loading it.
    pub(crate) fn finish_loading(&mut self, host: usize) {
        self.world.disks.hosts[host].is_slow = false;
        let clock = self.clock(host);
        let process = self.nodes.remove(host).expect("the node runs");
        self.restore(host, &process.node, clock);
        self.nodes.insert(host, *process);
    }

    /// Performs a node's writes and erasures on its volume.
    pub(super) fn write(&mut self, host: usize, persist: Option<Persist>, erase: bool) {
        if self.world.disks.restore_on(host).is_none() {
            return;
        }
        if let Some(persist) = persist {
            self.schedule_write(host, PendingWrite::Topology(persist));
        }
        if erase {
            self.world.disks.hosts[host].snapshot = None;
            if let Some(node) = self.nodes.node(host) {
                node.volume().snapshot_erased();
            }
        }
    }

    fn schedule_write(&mut self, host: usize, write: PendingWrite) {
        let Some(generation) = self.nodes.generation_of(host) else { return };
        let at = self.world.now + self.world.rng.random_range(1..=self.world.disks.max_write_time);
        self.world.schedule(at, Event::WriteDone(host, generation, write));
    }

    /// Ends a process as SIGTERM does: it first writes a snapshot if it has a volume.
    pub(crate) fn shut_down(&mut self, host: usize) {
        let Some(node) = self.nodes.node(host) else { return };
        if self.world.disks.restore_on(host).is_none() {
            return self.crash(host);
        }
        if node.volume().has_departed() {
            self.world.disks.hosts[host] = Disk::default();
            return self.crash(host);
        }
        let mut effects = Effects::default();
        node.volume().retire(&mut effects);
        self.apply_effects(host, effects);
        self.begin_snapshot(host, true);
    }

    /// Begins to write a snapshot, if the node has anything to keep.
    pub(crate) fn begin_snapshot(&mut self, host: usize, then_exit: bool) {
        let clock = self.clock(host);
        let Some(node) = self.nodes.node(host) else { return };
        let Some(header) = node.volume().snapshot_header(clock) else {
            if then_exit {
                self.crash(host);
            }
            return;
        };
        let mut bytes = BytesMut::new();
        let cursor = SnapshotCursor::new(&header);
        snapshot::write_start(&mut bytes);
        snapshot::write(&Section::Header(header), clock, &mut bytes);
        self.world.log(|| format!("node-{host} writes a snapshot{}", if then_exit { " and exits" } else { "" }));
        let snapshot = SnapshotWrite { bytes, cursor, then_exit };
        self.schedule_write(host, PendingWrite::Snapshot(Box::new(snapshot)));
    }

    pub(super) fn write_done(&mut self, host: usize, generation: Generation, write: PendingWrite) {
        if self.nodes.generation(host, generation).is_none() {
            return;
        }
        match write {
            PendingWrite::Topology(_) if self.world.disks.hosts[host].is_full => self.topology_not_written(host),
            PendingWrite::Topology(persist) => {
                let topology = persist.topology.clone();
                if self.write_to_disk(|disks| disks.hosts[host].topology = Some(topology)) {
                    let clock = self.clock(host);
                    let mut effects = Effects::default();
                    if let Some(node) = self.nodes.node(host) {
                        node.volume().topology_written(persist.number, clock, &mut effects);
                    }
                    self.apply_effects(host, effects);
                }
            }
            PendingWrite::Snapshot(snapshot) if !snapshot.cursor.is_at_end() => {
                self.write_next_page(host, snapshot);
            }
            PendingWrite::Snapshot(snapshot) if self.world.disks.hosts[host].is_full => {
                if snapshot.then_exit {
                    self.crash(host);
                }
            }
            PendingWrite::Snapshot(snapshot) => {
                let bytes = snapshot.bytes.to_vec();
                if self.write_to_disk(|disks| disks.hosts[host].snapshot = Some(bytes)) {
                    if let Some(node) = self.nodes.node(host) {
                        node.volume().snapshot_written();
                    }
                    if snapshot.then_exit {
                        self.crash(host);
                    }
                }
            }
        }
    }

    /// Handles a failed topology write: discards the outdated stored topology, and the node continues without its
    /// volume.
    fn topology_not_written(&mut self, host: usize) {
        self.world.disks.hosts[host].topology = None;
        let clock = self.clock(host);
        let mut effects = Effects::default();
        if let Some(node) = self.nodes.node(host) {
            node.volume().write_failed("it is full", clock, &mut effects);
        }
        self.apply_effects(host, effects);
    }

    /// Frees space on a full disk, and lets its node notice.
    pub(crate) fn free_disk(&mut self, host: usize) {
        self.world.disks.hosts[host].is_full = false;
        let clock = self.clock(host);
        let mut effects = Effects::default();
        if let Some(node) = self.nodes.node(host).filter(|node| !node.volume().topology_is_stored()) {
            node.volume().write_recovered(clock, &mut effects);
        }
        self.apply_effects(host, effects);
    }

    /// Other events may run between pages.
    fn write_next_page(&mut self, host: usize, mut snapshot: Box<SnapshotWrite>) {
        let clock = self.clock(host);
        let Some(node) = self.nodes.node(host) else { return };
        for section in node.volume().snapshot_page(&mut snapshot.cursor, PAGE_BYTES) {
            snapshot::write(&section, clock, &mut snapshot.bytes);
        }
        self.schedule_write(host, PendingWrite::Snapshot(snapshot));
    }

    /// Returns false if the power fails: then every process has ended.
    fn write_to_disk(&mut self, write: impl FnOnce(&mut Disks)) -> bool {
        let has_power = self.world.disks.write(write);
        if !has_power {
            self.world.log(|| "power failure".to_owned());
            for host in self.nodes.running() {
                self.crash(host);
            }
        }
        has_power
    }
}
