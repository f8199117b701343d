//! The open connections of the client port, and its counters, for `CLIENT` and `INFO`.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::SocketAddr,
    ptr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mizuya_cluster::Shedding;
use mizuya_store::{clock::Millis, commands::command_table};
use mizuya_wire::{
    activity::printable,
    admin::{ClientFilter, ClientGroup, ClientTraffic},
};
use parking_lot::Mutex;

use crate::{
    access::DEFAULT_USER,
    backend::Backend,
    socket::{Ends, Transport},
};

/// A shutdown waits for a client to read its replies, but not once the client has read nothing for this long.
pub(crate) const READER_STALL: Duration = Duration::from_secs(5);
/// A client that has sent nothing for this long is idle, and is not rebalanced.
const IDLE: Duration = Duration::from_mins(1);
/// Minimum age of a connection for rebalancing. A younger one may still be in its handshake, which libraries don't
/// retry.
const MIN_AGE_TO_MOVE: Duration = Duration::from_secs(1);
/// Maximum bytes of a client's or library's name in the list of the busiest clients.
const MAX_LISTED_LABEL: usize = 64;
/// A connection that holds no more than this is never shed: its own state is larger.
const NEGLIGIBLE_BYTES: usize = 1 << 10;
/// One round of shedding frees the excess divided by this. That may be enough, because replies often share memory.
const SHED_SHARE: usize = 4;

/// The names that a client has set with `CLIENT SETNAME`, `CLIENT SETINFO` or `HELLO`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Labels {
    pub(crate) name: String,
    /// Name and version.
    pub(crate) library: (String, String),
    /// `None` until the client authenticates. It counts as the user `default` meanwhile.
    pub(crate) user: Option<Box<str>>,
    /// The numbers of its channels, patterns and shard channels.
    pub(crate) subscriptions: [u32; 3],
}

/// A connection's fields for `CLIENT LIST`. The connection updates them without a lock.
#[derive(Debug)]
pub(crate) struct Client {
    /// The connection's number on this node.
    pub(crate) id: u64,
    /// The reply to `CLIENT ID`, unique among all nodes.
    pub(crate) public_id: u64,
    socket: Ends,
    commands: AtomicU64,
    opened: Millis,
    pub(crate) labels: Mutex<Labels>,
    /// When the client last sent a command, in `Millis`.
    last_used: AtomicU64,
    /// Address of that command's entry in the command table.
    last_command: AtomicUsize,
    pub(crate) resp3: AtomicBool,
    /// `CLIENT NO-EVICT` and `NO-TOUCH`.
    pub(crate) no_evict: AtomicBool,
    pub(crate) no_touch: AtomicBool,
    /// The selected database.
    pub(crate) database: AtomicU8,
    /// Bytes that were read and not processed yet, and bytes of replies that were not written yet.
    buffered: (AtomicUsize, AtomicUsize),
    /// Bytes that closing the connection may free, or 0 if they are negligible.
    held: AtomicU32,
    /// When the client last sent or read anything, in `Millis`. Updated only while the connection holds memory
    /// or closes.
    last_progress: AtomicU64,
    /// The client has read all replies, and waits for more. That is no stall.
    awaits_node: AtomicBool,
    pub(crate) gets_pushes: AtomicBool,
    should_move: AtomicBool,
    /// `CLIENT KILL` has selected the connection, or its user was removed.
    is_killed: AtomicBool,
    /// The connection executes no further command, and only sends its last replies.
    has_finished: AtomicBool,
}

impl Client {
    fn new(id: u64, public_id: u64, socket: Ends, now: Millis) -> Self {
        Self {
            id,
            public_id,
            socket,
            commands: AtomicU64::new(0),
            opened: now,
            labels: Mutex::default(),
            last_used: AtomicU64::new(now.0),
            last_command: AtomicUsize::new(0),
            resp3: AtomicBool::new(false),
            no_evict: AtomicBool::new(false),
            no_touch: AtomicBool::new(false),
            database: AtomicU8::new(0),
            buffered: Default::default(),
            held: AtomicU32::new(0),
            last_progress: AtomicU64::new(now.0),
            awaits_node: AtomicBool::new(false),
            gets_pushes: AtomicBool::new(false),
            should_move: AtomicBool::new(false),
            is_killed: AtomicBool::new(false),
            has_finished: AtomicBool::new(false),
        }
    }

    /// Breaks the connection off. Returns false if that has happened before.
    fn kill(&self, backend: &Backend) -> bool {
        let was_killed = self.is_killed.swap(true, Ordering::AcqRel);
        backend.wake(self.id);
        !was_killed
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }

    pub(crate) fn set_finished(&self) {
        self.has_finished.store(true, Ordering::Relaxed);
    }

    /// The address at which the client has reached this node.
    pub(crate) fn local_address(&self) -> SocketAddr {
        self.socket.local
    }

    pub(crate) fn peer(&self) -> SocketAddr {
        self.socket.peer
    }

    pub(crate) fn matches(&self, filter: &ClientFilter, now: Millis) -> bool {
        let is_address = |wanted: &Option<String>, own| wanted.as_ref().is_none_or(|text| text.parse() == Ok(own));
        let is_user = |user: &String| user == self.labels.lock().user.as_deref().unwrap_or(DEFAULT_USER);
        (filter.ids.is_empty() || filter.ids.contains(&self.public_id))
            && filter.except_id != Some(self.public_id)
            && is_address(&filter.address, self.socket.peer)
            && is_address(&filter.local_address, self.socket.local)
            && filter.user.as_ref().is_none_or(is_user)
            && filter.is_subscriber.is_none_or(|wanted| wanted == (self.labels.lock().subscriptions != [0; 3]))
            && now.since(self.opened) / 1000 >= filter.min_age_seconds.unwrap_or(0)
    }

    /// Only the connection's own task calls this, so it needs no atomic addition.
    pub(crate) fn count_commands(&self, count: u64) {
        self.commands.store(self.commands.load(Ordering::Relaxed) + count, Ordering::Relaxed);
    }

    pub(crate) fn set_last_command(&self, command: &'static command_table::Command, now: Millis) {
        self.last_used.store(now.0, Ordering::Relaxed);
        self.last_command.store(ptr::from_ref(command).addr(), Ordering::Relaxed);
    }

    /// Publishes the bytes of unprocessed input and of unwritten replies, for `CLIENT LIST`.
    pub(crate) fn set_buffered(&self, input: usize, output: usize) {
        self.buffered.0.store(input, Ordering::Relaxed);
        self.buffered.1.store(output, Ordering::Relaxed);
    }

    /// Publishes the bytes of replies that are not yet written to the socket.
    pub(crate) fn set_unread(&self, output: usize) {
        self.buffered.1.store(output, Ordering::Relaxed);
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held.load(Ordering::Relaxed) as usize
    }

    /// Publishes the memory that the connection keeps alive. Most connections hold nothing, and don't read the clock.
    pub(crate) fn set_held(&self, bytes: usize, awaits_node: impl FnOnce() -> bool, now: impl FnOnce() -> Millis) {
        let bytes = if bytes > NEGLIGIBLE_BYTES { u32::try_from(bytes).unwrap_or(u32::MAX) } else { 0 };
        if bytes > 0 {
            if self.held_bytes() == 0 || self.awaits_node.load(Ordering::Relaxed) {
                self.set_last_progress(now());
            }
            self.awaits_node.store(awaits_node(), Ordering::Relaxed);
        }
        self.held.store(bytes, Ordering::Relaxed);
    }

    /// Records that the node keeps the client waiting, until the next [`Client::set_held`].
    pub(crate) fn await_node(&self) {
        self.awaits_node.store(true, Ordering::Relaxed);
    }

    /// Whether the client holds memory, and has kept the node waiting for [`Shedding::STALL`].
    pub(crate) fn is_stalled(&self, now: Millis) -> bool {
        self.held_bytes() > 0 && !self.awaits_node.load(Ordering::Relaxed) && self.is_quiet_for(Shedding::STALL, now)
    }

    /// Records that the client has sent or read something.
    pub(crate) fn record_progress(&self, now: impl FnOnce() -> Millis) {
        if self.held_bytes() > 0 {
            self.set_last_progress(now());
        }
    }

    pub(crate) fn set_last_progress(&self, now: Millis) {
        self.last_progress.store(now.0, Ordering::Relaxed);
    }

    fn is_quiet_for(&self, duration: Duration, now: Millis) -> bool {
        Millis(self.last_progress.load(Ordering::Relaxed)) + duration <= now
    }

    /// Whether the connection closes after its next reply, for rebalancing.
    pub(crate) fn should_move(&self) -> bool {
        // A pool that tests a connection with PING sends its real command without another check.
        self.should_move.load(Ordering::Relaxed) && !self.has_just_pinged()
    }

    pub(crate) fn has_just_pinged(&self) -> bool {
        self.last_command_name() == Some("ping")
    }

    /// Whether closing the connection relieves this node and causes no error in the client.
    fn can_move(&self, now: Millis) -> bool {
        let is_idle = Millis(self.last_used.load(Ordering::Relaxed)) + IDLE <= now;
        let is_new = now < self.opened + MIN_AGE_TO_MOVE;
        !is_idle
            && !is_new
            && !self.gets_pushes.load(Ordering::Relaxed)
            && reconnects_without_error(&self.labels.lock().library.0, self.socket.transport)
    }

    fn last_command_name(&self) -> Option<&'static str> {
        let address = self.last_command.load(Ordering::Relaxed);
        let is_last = |command: &&command_table::Command| ptr::from_ref(*command).addr() == address;
        command_table::all().iter().find(is_last).map(|command| command.name)
    }

    /// The line of `CLIENT LIST`, with the fields of Redis.
    pub(crate) fn line(&self, now: Millis) -> String {
        let labels = self.labels.lock().clone();
        let command = self.last_command_name().unwrap_or("NULL");
        let idle = now.since(Millis(self.last_used.load(Ordering::Relaxed))) / 1000;
        let resp = if self.resp3.load(Ordering::Relaxed) { 3 } else { 2 };
        let [channels, patterns, shard_channels] = labels.subscriptions;
        let flags = [
            (labels.subscriptions != [0; 3], 'P'),
            (self.no_evict.load(Ordering::Relaxed), 'e'),
            (self.no_touch.load(Ordering::Relaxed), 'T'),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, letter)| is_set.then_some(letter)).collect();
        let flags = if flags.is_empty() { "N" } else { &flags };
        format!(
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={idle} flags={flags} db={} sub={channels} psub={patterns} \
             ssub={shard_channels} multi=-1 qbuf={} qbuf-free=0 \
             argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem={} tot-mem={} events=r cmd={command} \
             user={} redir=-1 resp={resp} lib-name={} lib-ver={}\n",
            self.public_id,
            self.socket.peer,
            self.socket.local,
            labels.name,
            now.since(self.opened) / 1000,
            self.database.load(Ordering::Relaxed),
            self.buffered.0.load(Ordering::Relaxed),
            self.buffered.1.load(Ordering::Relaxed),
            self.held_bytes(),
            labels.user.as_deref().unwrap_or(DEFAULT_USER),
            labels.library.0,
            labels.library.1,
        )
    }
}

/// Whether a library, named by `CLIENT SETINFO LIB-NAME`, replaces a connection that ended with a reply without failing
/// a command (rule L3, closed connections).
fn reconnects_without_error(library: &str, transport: Transport) -> bool {
    // Frameworks append their own name, as in `redis-py(django-redis_v6.0.0)`.
    match library.split_once('(').map_or(library, |(name, _)| name) {
        "redis-py" | "ioredis" | "Lettuce" => true,
        // With TLS, each closed connection in its pool uses up one of a command's three retries.
        "go-redis" => transport == Transport::Plain,
        _ => false,
    }
}

/// The open connections by id, and counters since the start.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    first_id: u64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    accepted: AtomicU64,
    refused: AtomicU64,
}

impl Clients {
    /// Creates an empty list. `first_id` is added to each connection's number to form its `CLIENT ID`.
    pub(crate) fn new(first_id: u64) -> Self {
        Self { first_id, ..Self::default() }
    }

    pub(crate) fn add(&self, id: u64, socket: Ends, now: Millis) -> Arc<Client> {
        let client = Arc::new(Client::new(id, self.first_id + id, socket, now));
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.open.lock().insert(id, client.clone());
        client
    }

    pub(crate) fn remove(&self, id: u64) {
        self.open.lock().remove(&id);
    }

    /// Redis counts refused connections as accepted, too.
    pub(crate) fn count_refused(&self) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counters of connections.
    pub(crate) fn traffic(&self) -> ClientTraffic {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ClientTraffic {
            open_connections: self.open.lock().len() as u64,
            accepted_connections: load(&self.accepted),
            rejected_connections: load(&self.refused),
            ..ClientTraffic::default()
        }
    }

    /// Marks up to `count` eligible connections, oldest first, to be closed with their next reply, and also those whose
    /// opening time satisfies `is_misrouted`. Unmarks all others, and returns the number of marked connections.
    pub(crate) fn move_away(&self, count: usize, is_misrouted: impl Fn(Millis) -> bool, now: Millis) -> usize {
        let mut marked = 0;
        for client in self.open.lock().values() {
            let moves = (marked < count || is_misrouted(client.opened)) && client.can_move(now);
            marked += usize::from(moves);
            client.should_move.store(moves, Ordering::Relaxed);
        }
        marked
    }

    /// Returns the connections to close, if those that may be shed hold more than `most` bytes together. The largest go
    /// first, and connections with `NO-EVICT` last.
    pub(crate) fn select_for_shedding(&self, shedding: Shedding, most: usize, now: Millis) -> Vec<u64> {
        let open = self.open.lock();
        let mut candidates: Vec<_> = open
            .values()
            .filter(|client| client.held_bytes() > 0 && (shedding == Shedding::Any || client.is_stalled(now)))
            .map(|client| (client.no_evict.load(Ordering::Relaxed), Reverse(client.held_bytes()), client.id))
            .collect();
        drop(open);
        candidates.sort_unstable();
        let total: usize = candidates.iter().map(|(_, Reverse(bytes), _)| bytes).sum();
        let mut to_free = total.saturating_sub(most).div_ceil(SHED_SHARE);
        let mut selected = Vec::new();
        for (_, Reverse(bytes), id) in candidates {
            if to_free == 0 {
                break;
            }
            to_free = to_free.saturating_sub(bytes);
            selected.push(id);
        }
        selected
    }

    /// Copies the list, so that connections can open and close while the caller iterates.
    fn snapshot(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Returns the `CLIENT LIST` lines of the matching connections, ordered by id.
    pub(crate) fn list(&self, filter: &ClientFilter, now: Millis) -> String {
        self.snapshot().iter().filter(|client| client.matches(filter, now)).map(|client| client.line(now)).collect()
    }

    /// Closes the connections that match, and returns their number.
    pub(crate) fn kill(&self, filter: &ClientFilter, backend: &Backend) -> u64 {
        let now = backend.clock().now;
        self.snapshot().iter().filter(|client| client.matches(filter, now) && client.kill(backend)).count() as u64
    }

    /// Closes the connections that have authenticated as one of these users.
    pub(crate) fn kill_users(&self, is_selected: impl Fn(&str) -> bool, backend: &Backend) {
        for client in self.open.lock().values() {
            if client.labels.lock().user.as_deref().is_some_and(&is_selected) {
                client.kill(backend);
            }
        }
    }

    pub(crate) fn wake_all(&self, backend: &Backend) {
        self.snapshot().iter().for_each(|client| backend.wake(client.id));
    }

    /// Whether no connection executes commands any more.
    pub(crate) fn have_finished(&self) -> bool {
        self.open.lock().values().all(|client| client.has_finished.load(Ordering::Relaxed))
    }

    /// Whether a client is reading its last replies, after [`Clients::have_finished`].
    pub(crate) fn have_readers(&self, now: Millis) -> bool {
        self.open.lock().values().any(|client| !client.is_quiet_for(READER_STALL, now))
    }

    /// The busiest clients, by host and user.
    pub(crate) fn groups(&self) -> Vec<ClientGroup> {
        ClientGroup::merged(self.snapshot().iter().map(|client| {
            let labels = client.labels.lock();
            ClientGroup {
                host: client.socket.peer.ip().to_string(),
                user: labels.user.as_deref().unwrap_or(DEFAULT_USER).to_owned(),
                name: printable(labels.name.as_bytes(), MAX_LISTED_LABEL),
                library: printable(labels.library.0.as_bytes(), MAX_LISTED_LABEL),
                connections: 1,
                commands: client.commands.load(Ordering::Relaxed),
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_with_no_evict_is_closed_last() {
        let clients = Clients::default();
        let add = |id, unread| {
            let client = clients.add(id, socket(Transport::Plain), Millis(0));
            client.set_held(unread, || false, || Millis(0));
            client
        };
        let slowest = add(1, 9000);
        add(2, 2000);
        assert_eq!(clients.select_for_shedding(Shedding::Any, 5000, Millis(0)), [1]);
        slowest.no_evict.store(true, Ordering::Relaxed);
        assert_eq!(clients.select_for_shedding(Shedding::Any, 5000, Millis(0)), [2]);
        clients.remove(2);
        assert_eq!(clients.select_for_shedding(Shedding::Any, 5000, Millis(0)), [1]);
    }

    #[test]
    fn only_clients_that_stall_and_together_pin_much_are_shed_early() {
        let clients = Clients::default();
        let all = [1, 2, 3].map(|id| clients.add(id, socket(Transport::Plain), Millis(0)));
        for client in &all {
            client.set_held(client.id as usize * 2000, || false, || Millis(5000));
        }
        all[2].record_progress(|| Millis(5500));
        let shed = |most, now| clients.select_for_shedding(Shedding::Stalled, most, Millis(now));
        assert!(shed(5000, 5999).is_empty() && shed(6000, 6000).is_empty());
        assert_eq!(shed(5000, 6000), [2]);
    }

    fn socket(transport: Transport) -> Ends {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        Ends { peer: address, local: address, transport }
    }

    fn client(library: &str, transport: Transport) -> Client {
        let client = Client::new(1, 1, socket(transport), Millis(0));
        client.labels.lock().library.0 = library.to_owned();
        client
    }

    #[test]
    fn only_busy_connections_of_libraries_that_reconnect_can_move() {
        for (library, transport, age, expected) in [
            ("redis-py", Transport::Tls, 1000, true),
            ("redis-py", Transport::Plain, 999, false),
            ("redis-py", Transport::Plain, 60_000, false),
            ("redis-py-fork", Transport::Plain, 1000, false),
            ("Lettuce(spring-data-redis_v4.0.0)", Transport::Plain, 1000, true),
            ("ioredis", Transport::Plain, 1000, true),
            ("go-redis(,go1.25.1)", Transport::Plain, 1000, true),
            ("go-redis(,go1.25.1)", Transport::Tls, 1000, false),
            ("jedis", Transport::Plain, 1000, false),
            ("node-redis", Transport::Plain, 1000, false),
            ("", Transport::Plain, 1000, false),
        ] {
            assert_eq!(client(library, transport).can_move(Millis(age)), expected, "{library} {transport:?} {age}");
        }
    }

    #[test]
    fn a_connection_does_not_move_with_the_reply_to_ping() {
        let client = client("redis-py", Transport::Plain);
        client.should_move.store(true, Ordering::Relaxed);
        for (name, expected) in [("ping", false), ("get", true)] {
            client.set_last_command(command_table::find(name.as_bytes()).unwrap(), Millis(0));
            assert_eq!(client.should_move(), expected, "{name}");
        }
    }
}
