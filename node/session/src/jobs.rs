//! The work that a connection can't do itself, because it needs IO or another thread.

use bytes::Bytes;
use mizuya_cluster::{multi, protocol::origin::RequestId};
use mizuya_store::{
    commands::{
        borrow_args,
        command_table::{Command, CommandId},
        loaded::reply_with_rows,
    },
    resp::Reply,
};
use mizuya_wire::admin::{ActivityRequest, CacheActivity};

/// Work for the owner of a connection. A job's replies go to [`Backend::answer`](crate::Backend::answer). A job may be
/// dropped when its connection has closed.
pub enum Job {
    /// Execute the query on all nodes, and answer with its reply.
    AskNodes(RequestId, Box<Query>),
    /// Load rows from the database.
    Load(Load),
    /// Compare a key's cached row with the database, for `compareOneIn`. Nothing waits for the result.
    Compare(Bytes),
    /// Run a script on another thread, and then answer with any reply.
    Compute(RequestId, multi::Job),
}

/// A request to all nodes, and the function that builds the reply from their answers.
pub struct Query {
    pub request: ActivityRequest,
    pub reply: Box<dyn FnOnce(CacheActivity) -> Reply + Send>,
}

/// The parts of one read that have missed their rows (rule G1, where rows are loaded).
pub struct Load {
    pub(crate) command: &'static Command,
    /// The id and the arguments of each part.
    pub(crate) missed: Vec<(RequestId, Vec<Bytes>)>,
}

impl Load {
    /// Returns the keys of all parts, in order.
    pub fn keys(&self) -> Vec<Bytes> {
        self.missed.iter().flat_map(|(_, args)| self.command.keys_in(args).cloned()).collect()
    }

    /// Whether the client only wants the rows to be cached.
    pub fn is_prefetch(&self) -> bool {
        self.command.id == CommandId::Prefetch
    }

    /// Returns the reply to each part. `rows` has the row of each of the [keys](Load::keys), or the loader's error.
    pub fn replies(self, rows: Result<Vec<Option<Bytes>>, Reply>) -> impl Iterator<Item = (RequestId, Reply)> {
        let Self { command, missed } = self;
        let mut rows = rows.map(Vec::into_iter);
        missed.into_iter().map(move |(id, args)| match &mut rows {
            Ok(rows) => (id, reply_with_rows(command, &borrow_args(&args), rows.take(command.keys_in(&args).count()))),
            Err(error) => (id, error.clone()),
        })
    }
}
