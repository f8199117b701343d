//! Reads of keys whose rows the node loads from the database (rule G1, where rows are loaded).
//!
//! These reads take the normal path, so hits cost nothing extra. A part that needs a load is held back. Once all
//! parts have returned, the missed keys go to the loader together, and the loaded rows answer them. Meanwhile the
//! connection executes later commands.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use mizuya_cluster::protocol::origin::RequestId;
use mizuya_store::{
    commands::{
        Args, Database,
        command_table::Command,
        copy_request,
        loaded::{check_client_command, loads_rows},
    },
    resp::Reply,
};

use crate::{
    backend::Backend,
    jobs::{Job, Load},
    reply_queue::ReplyQueue,
};

/// The reads of one connection that may need the loader. Boxed, because most connections have none.
#[derive(Default)]
pub(super) struct PendingLoads(Option<Box<Reads>>);

/// By request number.
#[derive(Default)]
struct Reads(HashMap<u64, Read>);

/// The parts of one command that have only loaded keys.
struct Read {
    command: &'static Command,
    /// The arguments of each part without a reply.
    unanswered: HashMap<u32, Vec<Bytes>>,
    missed: Vec<(RequestId, Vec<Bytes>)>,
}

impl PendingLoads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Records an unanswered part of the newest command, if a miss of that part must be loaded from the database.
    #[inline]
    pub(super) fn expect_miss(
        &mut self,
        backend: &Backend,
        id: RequestId,
        database: Database,
        command: &'static Command,
        args: &Args<'_>,
    ) {
        let rules = backend.node().protection().rules();
        let loads = rules.loads();
        if loads.is_empty()
            || !may_load(backend, database, command, args)
            || !command.keys_in(args).all(|key| loads.contains(key))
        {
            return;
        }
        let reads = &mut self.0.get_or_insert_default().0;
        let new = || Read { command, unanswered: HashMap::new(), missed: Vec::new() };
        reads.entry(id.request).or_insert_with(new).unanswered.insert(id.part, copy_request(command, args));
    }

    /// Records that a part is answered. Returns whether its reply is held back, because it is a miss.
    #[inline]
    pub(super) fn receive(&mut self, id: RequestId, is_miss: bool, jobs: &mut VecDeque<Job>) -> bool {
        let Some(Reads(reads)) = self.0.as_deref_mut() else { return false };
        let Some(read) = reads.get_mut(&id.request) else { return false };
        let Some(args) = read.unanswered.remove(&id.part) else { return false };
        if is_miss {
            read.missed.push((id, args));
        }
        if read.unanswered.is_empty()
            && let Some(read) = reads.remove(&id.request).filter(|read| !read.missed.is_empty())
        {
            jobs.push_back(Job::Load(Load { command: read.command, missed: read.missed }));
        }
        is_miss
    }

    /// Frees the state once every request has its reply.
    #[inline]
    pub(super) fn release_if_answered(&mut self, queue: &ReplyQueue) {
        self.0.take_if(|_| queue.is_empty());
    }
}

/// Whether the key matches a template of `spec.postgres.loads`. Says nothing about whether its row is cached.
pub(super) fn is_loadable(backend: &Backend, database: Database, key: &[u8]) -> bool {
    database.is_default() && backend.node().protection().rules().loads().contains(key)
}

/// Whether a command reads from the map that has the loaded keys, and loads the rows that it misses.
fn may_load(backend: &Backend, database: Database, command: &Command, args: &Args<'_>) -> bool {
    let default_map = backend.settings().dmap_name.as_bytes();
    loads_rows(command) && command.map_in(args).map_or(database.is_default(), |map| map == default_map)
}

/// Refuses a command that would write a loaded key (rule G7, no writes). Otherwise picks some of its keys for
/// `compareOneIn`.
pub(super) fn check_command(
    backend: &Backend,
    database: Database,
    command: &Command,
    args: &Args<'_>,
    jobs: &mut VecDeque<Job>,
) -> Result<(), Reply> {
    let rules = backend.node().protection().rules();
    if rules.loads().is_empty() {
        return Ok(());
    }
    if let Some(error) = check_client_command(command, args, database, rules.loads()) {
        return Err(error);
    }
    if may_load(backend, database, command, args) {
        let map = backend.settings().dmap_name.as_bytes();
        for key in command.keys_in(args) {
            let one_in = rules.compare_one_in(map, key);
            if one_in > 0 && backend.host().random().is_multiple_of(one_in.into()) && rules.loads().contains(key) {
                jobs.push_back(Job::Compare(Bytes::copy_from_slice(key)));
            }
        }
    }
    Ok(())
}
