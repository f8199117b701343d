//! Answers commands that are about the connection or the whole server, such as `PING`, `CLIENT` and `INFO`.
//!
//! They need no partition. Their replies are those of Redis.

mod acl;
mod activity;
mod client;
mod cluster;
mod command;
mod config;
mod hello;
mod info;
mod olric;
mod pubsub;

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mizuya_store::{
    commands::{
        Args, Database, cluster_disabled,
        command_table::{Command, CommandId},
        parse_database, refused_command, script,
    },
    resp::{Obstacle, Protocol, Reply, integer},
};
use mizuya_wire::admin::{ActivityRequest, CacheActivity};

pub(super) use self::config::parse_set as parse_config_set;
use super::{
    access::{Access, Login},
    clients::Client,
};
use crate::{backend::Backend, jobs::Query};

/// The Redis version whose commands are supported or explicitly refused. Clients use it for feature detection: redis-py
/// and Jedis enable client-side caching from 7.4 on (rule I7, version).
const REDIS_VERSION: &str = "7.4.0";

/// Limit on the total bytes of patterns in one `CONFIG GET` or `COMMAND LIST`. Each is matched against every name.
const MAX_PATTERN_BYTES: usize = 16 << 10;

/// The server and connection state that a connection command can read or change.
pub(super) struct CommandContext<'a> {
    pub(super) backend: &'a Backend,
    /// The client that sent the command.
    pub(super) client: &'a Client,
    pub(super) access: &'a Access,
    /// The connection's authentication state.
    pub(super) login: &'a mut Login,
    /// The protocol version of this reply and all later ones.
    pub(super) protocol: Protocol,
    /// The database of all later commands.
    pub(super) database: Database,
    /// Set to close the connection after this reply.
    pub(super) is_closing: bool,
}

impl CommandContext<'_> {
    fn is_redis_cluster(&self) -> bool {
        self.access.connections.is_redis_cluster()
    }

    /// Returns the mode that `INFO` and `HELLO` report.
    fn redis_mode(&self) -> &'static str {
        if self.is_redis_cluster() { "cluster" } else { "standalone" }
    }

    fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
        self.client.resp3.store(protocol == Protocol::Resp3, Ordering::Relaxed);
    }

    fn select(&mut self, database: Database) {
        self.database = database;
        self.client.database.store(database.number(), Ordering::Relaxed);
    }
}

/// A reply, or a query to all nodes that produces the reply.
pub(super) enum Answer {
    Ready(Reply),
    OfNodes(Box<Query>),
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Self {
        Self::Ready(reply)
    }
}

impl Answer {
    /// Builds a query that tolerates unreachable nodes, for a reply that names the missing nodes itself.
    fn of_reachable_nodes(
        request: ActivityRequest,
        reply: impl FnOnce(CacheActivity) -> Reply + Send + 'static,
    ) -> Self {
        Self::OfNodes(Box::new(Query { request, reply: Box::new(reply) }))
    }

    /// Builds a query that fails if any node does not answer, because the client would mistake a partial result for the
    /// total.
    fn of_all_nodes(request: ActivityRequest, reply: impl FnOnce(CacheActivity) -> Reply + Send + 'static) -> Self {
        let has_effect = request.kill_clients.is_some() || request.reset_slow_log;
        Self::of_reachable_nodes(request, move |cache| {
            if cache.unreachable.is_empty() {
                return reply(cache);
            }
            let reason = format!("no answer from {}; try again", cache.unreachable.join(", "));
            if has_effect { Reply::outcome_unknown(reason) } else { Reply::not_executed(Obstacle::Unavailable, reason) }
        })
    }
}

/// Whether [`answer`] may return [`Answer::OfNodes`].
pub(super) fn may_ask_all_nodes(command: &Command, args: &Args<'_>) -> bool {
    match command.id {
        CommandId::Activity
        | CommandId::Hotkeys
        | CommandId::Info
        | CommandId::Latency
        | CommandId::Slowlog
        | CommandId::Stats => true,
        CommandId::Config => args[1].eq_ignore_ascii_case(b"get"),
        CommandId::Client => [b"kill", b"list"].iter().any(|name| args[1].eq_ignore_ascii_case(*name)),
        _ => false,
    }
}

/// Answers a command that was found in the command table, which also checked the number of its arguments.
pub(super) fn answer(command: &Command, args: &[Bytes], context: &mut CommandContext<'_>) -> Answer {
    match command.id {
        CommandId::Activity => activity::activity(),
        CommandId::Client => client::answer(args, context).unwrap_or_else(Answer::from),
        CommandId::Config => config::answer(args, context),
        CommandId::Hotkeys => activity::hot_keys(args, context.backend.clock().wall),
        CommandId::Info => info::answer(args, context),
        CommandId::Latency => activity::latency(args),
        CommandId::Slowlog => activity::slow_log(args),
        CommandId::Stats => olric::stats(args, context),
        _ => answer_alone(command, args, context).into(),
    }
}

/// Answers a command that needs no other node.
fn answer_alone(command: &Command, args: &[Bytes], context: &mut CommandContext<'_>) -> Reply {
    match command.id {
        CommandId::Acl => acl::answer(args, context),
        CommandId::Asking | CommandId::Cluster | CommandId::Readonly | CommandId::Readwrite
            if !context.is_redis_cluster() =>
        {
            cluster_disabled()
        }
        CommandId::Auth => hello::auth(args, context),
        CommandId::Cluster => cluster::answer(args, context),
        CommandId::ClusterMembers => olric::members(context),
        CommandId::ClusterRoutingtable => olric::routing_table(context),
        CommandId::Command => command::answer(args),
        CommandId::Echo => Reply::Bulk(args[1].clone()),
        CommandId::Hello => hello::hello(args, context).unwrap_or_else(|error| error),
        CommandId::Ping => ping(args),
        CommandId::Pubsub => pubsub::answer(args, context).unwrap_or_else(|error| error),
        CommandId::Quit => {
            context.is_closing = true;
            Reply::OK
        }
        CommandId::Asking | CommandId::Readonly | CommandId::Readwrite | CommandId::Unwatch => Reply::OK,
        CommandId::Reset => {
            context.set_protocol(Protocol::Resp2);
            context.select(Database::default());
            context.client.no_touch.store(false, Ordering::Relaxed);
            context.client.no_evict.store(false, Ordering::Relaxed);
            *context.login = Login::new(context.access);
            context.client.labels.lock().name.clear();
            context.show_user();
            Reply::Simple("RESET")
        }
        CommandId::Role => Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())]),
        CommandId::Select => match parse_database(&args[1]) {
            Ok(database) => {
                context.select(database);
                Reply::OK
            }
            Err(error) => error,
        },
        CommandId::Time => {
            script::time(context.backend.node().task_resources().time_in_micros(context.backend.clock()))
        }
        CommandId::Wait => wait(args, context.backend),
        _ => Reply::error(format!("ERR '{}' is not supported by this server", command.name)),
    }
}

/// Returns the reply to a request that the command table has rejected with `error`. A single Redis gives every
/// subcommand of `CLUSTER` the same reply, including those that the cache lacks.
pub(super) fn rejection(error: Reply, access: &Access) -> Reply {
    let is_of_cluster =
        error.command_error().and_then(refused_command).is_some_and(|name| name.starts_with("cluster|"));
    if is_of_cluster && !access.connections.is_redis_cluster() { cluster_disabled() } else { error }
}

/// PING [message]
fn ping(args: &[Bytes]) -> Reply {
    match args {
        [_] => Reply::Simple("PONG"),
        [_, message] => Reply::Bulk(message.clone()),
        _ => Reply::error("ERR wrong number of arguments for 'ping' command"),
    }
}

/// WAIT replicas timeout
///
/// A write is acknowledged only when its replicas have it (rule W2, acknowledged writes), and the session has waited
/// for the connection's earlier writes. So this returns immediately, with the lowest number of in-sync replicas of any
/// partition.
fn wait(args: &[Bytes], backend: &Backend) -> Reply {
    match (integer::parse(&args[1]), integer::parse(&args[2])) {
        (None, _) => Reply::error("ERR value is not an integer or out of range"),
        (_, None) => Reply::error("ERR timeout is not an integer or out of range"),
        (_, Some(..0)) => Reply::error("ERR timeout is negative"),
        _ => {
            let routing = backend.node().routing();
            let partitions = routing.topology.iter().flat_map(|topology| &topology.partitions);
            let replicas = partitions.map(|assignment| assignment.in_sync().count().saturating_sub(1));
            Reply::Integer(replicas.min().unwrap_or(0) as i64)
        }
    }
}

fn patterns_too_long() -> Reply {
    Reply::error(format!("ERR patterns can have at most {MAX_PATTERN_BYTES} bytes in total"))
}

/// The name of the subcommand in lower case; empty if there is none.
fn subcommand(args: &[Bytes]) -> String {
    args.get(1).map_or_default(|name| String::from_utf8_lossy(name).to_ascii_lowercase())
}

/// The reply to `HELP`: a list of lines.
fn help(command: &str, lines: &[&'static str]) -> Reply {
    let first = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let last = ["HELP", "    Prints this help."];
    let lines = lines.iter().chain(&last).map(|line| Reply::Simple(line));
    Reply::Array([Reply::Status(first)].into_iter().chain(lines).collect())
}
