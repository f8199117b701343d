//! The volume of a member: the newest topology and a snapshot of its partitions, in the folder `data_dir` (rules S1 and
//! S2, volumes).
//!
//! Two threads write what the engine puts into its [`VolumeQueue`](crate::engine::volume_queue::VolumeQueue): one
//! [topologies](topology_file), one [snapshots](snapshot_file). The coordinator waits until a topology is on disk, so
//! it must not wait behind a snapshot.
//!
//! A failing volume never stops the node: both threads retry until it works again. A node refuses to start only
//! if its user can still recover the data: with the snapshot's key, more memory, or a newer release.

mod atomic_file;
mod encryption;
mod folder;
mod outdated;
mod page_cache;
mod snapshot_file;
mod topology_file;
mod unserved;

use std::{
    io,
    path::Path,
    sync::{
        Arc, Weak,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use mizuya_cluster::{
    Node, Persist,
    effects::{Effects, Restart},
    protocol::snapshot::Section,
    replica::SnapshotCursor,
    topology::Topology,
};
use mizuya_settings::{Restore, domain_of};
use mizuya_store::clock::Clock;
use sha2::{Digest, Sha256};

use self::{
    encryption::Keys,
    folder::Folder,
    snapshot_file::{Found, Pass},
};
use crate::{
    engine::{
        Engine,
        volume_queue::{SnapshotJob, VolumeInbox, VolumeQueue},
    },
    memory::limit::MemoryLimits,
};

/// Bytes of a partition to read per lock acquisition. Commands for its keys wait meanwhile.
const PAGE_BYTES: usize = 64 << 10;
/// Pause between two pages.
const PAUSE: Duration = Duration::from_micros(50);

/// Interval between retries after a failed topology write.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A failed volume is used again once a test write takes less than this.
const PROMPT: Duration = Duration::from_secs(1);
/// A failed snapshot is retried after this time, or after ten times the attempt's duration, which leaves most of a core
/// and of the disk to clients.
const RETRY_SNAPSHOT_AFTER: Duration = Duration::from_secs(5);
const RETRY_SNAPSHOT_FACTOR: u32 = 10;
/// How long a stopping node retries its final writes to a failing volume.
const RETRY_LAST_FOR: Duration = Duration::from_secs(5);
/// Polling interval while waiting for the other thread to write the last topology.
const CHECK_TOPOLOGY_EVERY: Duration = Duration::from_millis(10);

/// A process whose volume yields no section of its snapshot for this long exits, because its peers wait for it.
const LOAD_STALLS_AFTER: Duration = Duration::from_mins(2);

/// Why a node doesn't start.
pub(crate) enum StartError {
    /// The snapshot's key is missing or invalid, its pinned entries exceed the memory of the process, or a newer
    /// release wrote the volume. The files are left untouched.
    Snapshot(String),
    Threads(io::Error),
}

/// Begins to load the previous process's state from the folder, and starts the writer threads. A large snapshot
/// takes minutes to load, so this returns after its first section: the node answers probes and peers meanwhile.
pub(crate) fn start(folder: &Path, engine: &Arc<Engine>, inbox: VolumeInbox) -> Result<(), StartError> {
    let read_keys = || Keys::read(engine.settings().data_key.as_deref()).map_err(StartError::Snapshot);
    let thread = |name: &str| thread::Builder::new().name(name.to_owned());
    let keys = read_keys()?;
    let folder = Arc::new(Folder::new(folder));
    let (progress, loading) = mpsc::channel();
    match folder.claim_at_start() {
        Ok(()) => {
            let keys = read_keys()?.accepting_plaintext(engine.settings().accept_unencrypted == Some(true));
            if let Some(queue) = engine.volume() {
                queue.set_encrypted(encryption::is_encrypted(folder.path(), snapshot_file::FILE));
            }
            let (path, engine) = (folder.path().to_owned(), engine.clone());
            thread("volume-load").spawn(move || load(&path, &keys, &engine, &progress)).map_err(StartError::Threads)?;
        }
        // Only log this: the first topology write fails too, and then the status reports it.
        Err(error) => {
            drop(progress);
            tracing::error!("data_dir {}: {error}", folder.path().display());
        }
    }
    loading.recv().unwrap_or(Ok(())).map_err(StartError::Snapshot)?;
    let topologies = TopologyWriter { folder: folder.clone(), engine: Arc::downgrade(engine), has_begun: false };
    let snapshots = SnapshotWriter { folder, engine: Arc::downgrade(engine), keys };
    let VolumeInbox { topologies: topology_inbox, snapshots: snapshot_inbox } = inbox;
    let poison = engine.poison().clone();
    let write_topologies = move || {
        wait_for_load(&loading, &topologies.engine);
        poison.guard(|| topologies.run(&topology_inbox));
    };
    thread("volume-topologies").spawn(write_topologies).map_err(StartError::Threads)?;
    let interval = Some(engine.settings().snapshot_interval).filter(|interval| !interval.is_zero());
    let poison = engine.poison().clone();
    let write_snapshots = move || poison.guard(|| snapshots.run(&snapshot_inbox, interval));
    thread("volume-snapshots").spawn(write_snapshots).map_err(StartError::Threads)?;
    Ok(())
}

/// Returns when the snapshot is loaded. Ends the process if the load stalls, panics or is refused.
fn wait_for_load(loading: &Receiver<Result<(), String>>, engine: &Weak<Engine>) {
    let mut reason = "loading the snapshot makes no progress; check the volume".to_owned();
    while let Ok(progress) = loading.recv_timeout(LOAD_STALLS_AFTER) {
        if let Err(refusal) = progress {
            reason = refusal;
        }
    }
    if let Some(engine) = engine.upgrade().filter(|engine| engine.node().volume().is_loading()) {
        engine.apply(Effects { must_restart: Some(Restart::discarding(reason)), ..Effects::default() });
    }
}

/// Reports each section to `progress`, or instead why the snapshot can't be loaded.
fn load(folder: &Path, keys: &Keys, engine: &Engine, progress: &Sender<Result<(), String>>) {
    let refuse_newer = |file: &str, formats: String| {
        let _ = progress.send(Err(format!(
            "a newer release wrote the {file} in {}: {formats}; run that release, or empty the folder to start without \
             its keys",
            folder.display()
        )));
    };
    if let Some(formats) = topology_file::newer_format(folder) {
        return refuse_newer("topology", formats);
    }
    let clock = engine.clock();
    let node = engine.node();
    let mut load = node.volume().load(clock);
    let mut unreadable = Vec::new();
    let check_header = |header: &_| node.volume().load(clock).check_header(header);
    let unusable = |reason: &dyn std::fmt::Display| format!("the snapshot on the volume can't be used: {reason}");
    let limits = MemoryLimits::read(Some(node.memory().max_bytes()));
    let mut excessive_bytes = None;
    let take = |pass, section| {
        let _ = progress.send(Ok(()));
        match pass {
            Pass::Check => load.measure(&section),
            Pass::Load => {
                excessive_bytes = Some(load.required_bytes()).filter(|bytes| *bytes > limits.max_pinned());
                if excessive_bytes.is_none() {
                    load.take(section);
                }
            }
        }
    };
    let found = snapshot_file::read(folder, keys, clock, check_header, take);
    if let Some(bytes) = excessive_bytes {
        let _ = progress.send(Err(format!(
            "the snapshot has {} MiB of entries with eviction: never, and this node can hold {} MiB; raise the memory \
             limit and max_memory, or change the rule",
            bytes >> 20,
            limits.max_pinned() >> 20
        )));
        return;
    }
    match found {
        Ok(Found::Nothing | Found::Valid) => {}
        Ok(Found::Locked(reason)) => {
            let _ = progress.send(Err(format!("the snapshot in {}: {reason}", folder.display())));
            return;
        }
        Ok(Found::Newer(formats)) => return refuse_newer("snapshot", formats),
        Ok(Found::Unusable(reason)) => unreadable.push(unusable(&reason)),
        Err(error) => unreadable.push(unusable(&error)),
    }
    let topology = topology_file::read(folder).unwrap_or_else(|reason| {
        unreadable.push(reason);
        None
    });
    let is_copy = topology.as_ref().is_some_and(|topology| is_of_another_cache(topology, engine));
    if is_copy {
        tracing::warn!("the volume is a copy from another cache, so this node starts empty");
        unreadable.clear();
    }
    let mut effects = Effects::default();
    load.finish(topology.filter(|_| !is_copy), &mut effects);
    engine.apply(effects);
    if !unreadable.is_empty() {
        let what = unreadable.join("; ");
        tracing::error!("{what}");
        node.volume().report_unreadable(what);
    }
}

/// Whether the volume is a backup restored into another namespace. With its topology, the node would contact the
/// original's members and wait for them.
fn is_of_another_cache(topology: &Topology, engine: &Engine) -> bool {
    let own = domain_of(engine.identity().name.as_str());
    engine.settings().is_from_operator() && topology.members.iter().all(|member| domain_of(member.name.as_str()) != own)
}

/// The thread that writes topologies. It ends with the engine.
struct TopologyWriter {
    folder: Arc<Folder>,
    engine: Weak<Engine>,
    /// Whether the previous process's backup copy of the topology has been removed.
    has_begun: bool,
}

impl TopologyWriter {
    fn run(mut self, inbox: &Receiver<Persist>) {
        while let Ok(mut persist) = inbox.recv() {
            while let Ok(next) = inbox.try_recv() {
                persist = if next.number > persist.number { next } else { persist };
            }
            let Some(engine) = self.engine.upgrade() else { return };
            let restore = engine.settings().restore;
            let number = persist.number;
            let written = self.write(&persist.topology, restore);
            // After a write that was too slow, the node has continued without the volume.
            let works = written.is_ok()
                && engine.call(|node, clock, _, effects| node.volume().topology_written(number, clock, effects));
            if !works {
                self.disown(restore);
            }
            if let Err(error) = written {
                self.report(&engine, &error);
            }
            drop(engine);
            if !works && !self.wait_until_writable(&persist.topology) {
                return;
            }
        }
    }

    fn write(&mut self, topology: &Topology, restore: Restore) -> io::Result<()> {
        self.folder.claim()?;
        if !self.has_begun {
            topology_file::remove_copy(self.folder.path())?;
            self.has_begun = true;
        }
        match topology_file::write(self.folder.path(), topology) {
            Err(error) if atomic_file::is_full(&error) && restore == Restore::Strict => {
                // Removing the old file may free enough space.
                self.disown(restore);
                topology_file::write(self.folder.path(), topology)
            }
            written => written,
        }
    }

    /// Invalidates the topology file, which is older than what this member is about to accept, so that a later process
    /// doesn't trust it. With `restore: lossy` the file stays.
    fn disown(&self, restore: Restore) {
        let folder = self.folder.path();
        let is_taken = self.folder.claim().is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy);
        if restore == Restore::Strict
            && !is_taken
            && let Err(error) = topology_file::erase(folder)
        {
            tracing::error!(
                "the topology in {} is out of date and can't be removed: {error}; remove it before the next start, or deleted keys \
                 may come back",
                folder.display()
            );
        }
    }

    /// Probes the volume until it is writable again, while the node runs without it. Returns false if the engine has
    /// stopped.
    fn wait_until_writable(&self, topology: &Topology) -> bool {
        loop {
            // Release the lock, so that the volume can be unmounted meanwhile.
            self.folder.release();
            thread::sleep(RETRY_AFTER);
            let Some(engine) = self.engine.upgrade() else { return false };
            let began = Instant::now();
            match self.folder.claim().and_then(|()| topology_file::try_write(self.folder.path(), topology)) {
                Ok(()) if began.elapsed() < PROMPT => {
                    engine.call(|node, clock, _, effects| node.volume().write_recovered(clock, effects));
                    return true;
                }
                Ok(()) => {}
                Err(error) => self.report(&engine, &error),
            }
        }
    }

    fn report(&self, engine: &Engine, error: &io::Error) {
        if atomic_file::is_full(error) {
            free_disk_space(self.folder.path());
        }
        let reason = format!("{}: {error}", self.folder.path().display());
        engine.call(|node, clock, _, effects| node.volume().write_failed(&reason, clock, effects));
    }
}

/// The thread that writes snapshots. It ends with the engine.
struct SnapshotWriter {
    folder: Arc<Folder>,
    engine: Weak<Engine>,
    keys: Keys,
}

/// The reason for writing a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Periodic,
    /// The final snapshot at shutdown.
    Last,
}

impl SnapshotWriter {
    /// `interval` counts from the end of the last job, because a large snapshot may take longer than that.
    fn run(mut self, inbox: &Receiver<SnapshotJob>, interval: Option<Duration>) {
        let mut failed: Option<(SnapshotJob, Duration)> = None;
        loop {
            let (planned, after) = failed.take().unwrap_or((SnapshotJob::Write, interval.unwrap_or(Duration::MAX)));
            let next = match inbox.recv_timeout(after) {
                Err(RecvTimeoutError::Timeout) => Ok(planned),
                other => other,
            };
            let (Ok(job), Some(engine)) = (next, self.engine.upgrade()) else { return };
            let Some(queue) = engine.volume() else { return };
            if engine.poison().is_set() {
                return;
            }
            let began = Instant::now();
            let again = match job {
                SnapshotJob::Erase => (!self.erase(&engine)).then_some(SnapshotJob::Erase),
                SnapshotJob::Write => (!self.write(&engine, queue, Occasion::Periodic)).then_some(SnapshotJob::Write),
                SnapshotJob::KeepUnserved => {
                    self.keep_unserved(&engine);
                    None
                }
                SnapshotJob::WriteFinal(done) => {
                    self.leave_everything(&engine, queue);
                    let _ = done.send(());
                    return;
                }
            };
            let pause = RETRY_SNAPSHOT_AFTER.max(began.elapsed() * RETRY_SNAPSHOT_FACTOR);
            failed = again.map(|job| (job, pause));
        }
    }

    fn keep_unserved(&self, engine: &Engine) {
        if let Some(topology) = engine.node().volume().take_unserved()
            && let Err(error) = unserved::keep(self.folder.path(), &topology)
        {
            tracing::error!("cannot keep the snapshot that was not served: {error}");
        }
    }

    /// Removes the snapshot, and returns whether that succeeded.
    fn erase(&self, engine: &Engine) -> bool {
        let folder = self.folder.path();
        let erased =
            self.folder.claim().and_then(|()| snapshot_file::erase(folder)).and_then(|()| unserved::remove(folder));
        // A departing member doesn't wait for a failing volume: its peers know that it has left, and won't use its
        // snapshot.
        engine.node().volume().snapshot_erased();
        if let Err(error) = &erased {
            let reason = format!("cannot remove the snapshot in {}: {error}", folder.display());
            tracing::error!("{reason}");
            engine.node().volume().snapshot_failed(reason);
        }
        erased.is_ok()
    }

    /// Writes a snapshot. Returns false on failure, which leaves the previous snapshot in place.
    fn write(&mut self, engine: &Engine, queue: &VolumeQueue, occasion: Occasion) -> bool {
        match Keys::read(engine.settings().data_key.as_deref()) {
            Ok(keys) => self.keys = keys,
            Err(error) => tracing::error!("{error}; the snapshot is encrypted with the previous key"),
        }
        let node = engine.node();
        let clock = engine.clock();
        let folder = self.folder.path();
        let Some(sections) = sections(node, clock) else { return true };
        self.keep_unserved(engine);
        let is_cancelled = || engine.poison().is_set() || occasion == Occasion::Periodic && queue.is_stopping();
        let sections = sections.take_while(|_| !is_cancelled());
        match self.folder.claim().and_then(|()| snapshot_file::write(folder, &self.keys, sections, clock)) {
            Ok(bytes) => {
                queue.count_snapshot(bytes, clock.wall);
                node.volume().snapshot_written();
                tracing::info!(bytes, ms = engine.clock().now.since(clock.now), "wrote a snapshot");
                true
            }
            Err(_) if is_cancelled() => true,
            Err(error) => {
                queue.count_failure();
                let reason = format!("cannot write a snapshot to {}: {error}", folder.display());
                if node.volume().snapshot_failed(reason.clone()) {
                    tracing::error!("{reason}; trying again");
                }
                if atomic_file::is_full(&error) {
                    free_disk_space(folder);
                    if occasion == Occasion::Last
                        && let Some(sections) = self::sections(node, clock)
                        && let Err(error) = snapshot_file::free_disk_space(folder, sections, clock)
                    {
                        tracing::error!("cannot replace the snapshot in {}: {error}", folder.display());
                    }
                }
                false
            }
        }
    }

    /// Persists the state after the node has stopped serving: writes the final snapshot, and waits for the other thread
    /// to write the newest topology.
    fn leave_everything(&mut self, engine: &Engine, queue: &VolumeQueue) {
        if engine.node().volume().has_departed() {
            self.erase(engine);
            let _ = topology_file::erase(self.folder.path());
        } else {
            engine.call(|node, _, _, effects| node.volume().retire(effects));
            let deadline = Instant::now() + RETRY_LAST_FOR;
            while !self.write(engine, queue, Occasion::Last) && Instant::now() < deadline {
                thread::sleep(RETRY_AFTER);
            }
            while !engine.node().volume().topology_is_stored() && Instant::now() < deadline {
                thread::sleep(CHECK_TOPOLOGY_EVERY);
            }
            if engine.node().volume().topology_is_stored()
                && let Err(error) = topology_file::copy(self.folder.path())
            {
                tracing::warn!("cannot copy the topology in {}: {error}", self.folder.path().display());
            }
        }
        self.folder.release();
    }
}

/// Frees space on a full volume by removing the unreadable and unserved files that were kept.
fn free_disk_space(folder: &Path) {
    if let Err(error) = atomic_file::remove_set_aside(folder).and_then(|()| unserved::remove(folder)) {
        tracing::warn!("cannot free up space in {}: {error}", folder.display());
    }
}

/// Hashes content to 16 hex digits.
fn fingerprint(content: &[u8]) -> String {
    let number = Sha256::digest(content).iter().take(8).fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    format!("{number:016x}")
}

/// Returns the sections of a snapshot of this node, or `None` if none should be written now.
fn sections(node: &Node, clock: Clock) -> Option<impl Iterator<Item = Section> + '_> {
    let header = node.volume().snapshot_header(clock)?;
    let mut cursor = SnapshotCursor::new(&header);
    let pages = std::iter::from_fn(move || {
        // A thread that has just slept is unlikely to be preempted while it holds the partition's lock.
        thread::sleep(PAUSE);
        (!cursor.is_at_end()).then(|| node.volume().snapshot_page(&mut cursor, PAGE_BYTES))
    });
    Some(std::iter::once(Section::Header(header)).chain(pages.flatten()))
}
