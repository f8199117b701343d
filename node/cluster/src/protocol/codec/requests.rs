//! Requests that are forwarded to the primary of a partition.

use bytes::Bytes;
use mizuya_store::commands::{
    Access, Database,
    request::{AtLimit, AttemptId, Call, CallAction, KeySet, LockMode, Request, Script, Step, Transaction, WatchedKey},
};
use mizuya_store::version::PartitionEpoch;
use mizuya_wire::peer::{self as wire, call::Action, forward::Body};

use super::{Malformed, need, partition_in};
use crate::{
    membership::member::Generation,
    protocol::{
        forward_batch::ForwardBatch,
        message::Forward,
        origin::{FencingToken, RequestOptions},
    },
};

pub(super) fn batch_out(batch: ForwardBatch) -> wire::ForwardBatch {
    let ForwardBatch { first_id, epoch, options, reply_credit, connection, token, commands } = batch;
    wire::ForwardBatch {
        first_id,
        epoch,
        database: options.database.number().into(),
        reply_credit,
        connection,
        no_touch: options.no_touch,
        commands,
        token_owner: token.owner.0,
        token: token.number,
    }
}

pub(super) fn batch_in(batch: wire::ForwardBatch) -> Result<ForwardBatch, Malformed> {
    Ok(ForwardBatch {
        first_id: batch.first_id,
        epoch: batch.epoch,
        options: RequestOptions { database: database_in(batch.database)?, no_touch: batch.no_touch },
        reply_credit: batch.reply_credit,
        connection: batch.connection,
        token: FencingToken { owner: Generation(batch.token_owner), number: batch.token },
        commands: batch.commands,
    })
}

pub(super) fn forward_out(forward: Forward) -> wire::Forward {
    let mut args = Vec::new();
    let body = match forward.body {
        Request::Command(words) => {
            args = words;
            None
        }
        Request::Script(script) => Some(Body::Script(Box::new(script_out(*script)))),
        Request::Transaction(transaction) => Some(Body::Transaction(Box::new(transaction_out(*transaction)))),
        Request::Call(call) => Some(Body::Call(Box::new(call_out(*call)))),
        Request::Keys(keys) => Some(Body::Keys(keys)),
        Request::KillScripts => Some(Body::KillScripts(wire::KillScripts {})),
    };
    wire::Forward {
        id: forward.id,
        epoch: forward.epoch,
        hops: u32::from(forward.hops),
        partition: u32::from(forward.partition.0),
        database: forward.options.database.number().into(),
        args,
        body,
        wants_near_cache: forward.wants_near_cache,
        reply_credit: forward.reply_credit,
        request: forward.request,
        connection: forward.connection,
        no_touch: forward.options.no_touch,
        token_owner: forward.token.owner.0,
        token: forward.token.number,
    }
}

pub(super) fn forward_in(forward: wire::Forward) -> Result<Forward, Malformed> {
    let body = match forward.body {
        None if forward.args.is_empty() => return Err(Malformed::Missing("args")),
        None => Request::Command(forward.args),
        Some(Body::Script(script)) => Request::Script(Box::new(script_in(*script))),
        Some(Body::Transaction(transaction)) => Request::Transaction(Box::new(transaction_in(*transaction)?)),
        Some(Body::Call(call)) => Request::Call(Box::new(call_in(*call)?)),
        Some(Body::Keys(keys)) => Request::Keys(keys),
        Some(Body::KillScripts(wire::KillScripts {})) => Request::KillScripts,
    };
    Ok(Forward {
        id: forward.id,
        epoch: forward.epoch,
        hops: u8::try_from(forward.hops).map_err(|_| Malformed::Range("hops", u64::from(forward.hops)))?,
        partition: partition_in(forward.partition)?,
        options: RequestOptions { database: database_in(forward.database)?, no_touch: forward.no_touch },
        body,
        wants_near_cache: forward.wants_near_cache,
        reply_credit: forward.reply_credit,
        request: forward.request,
        connection: forward.connection,
        token: FencingToken { owner: Generation(forward.token_owner), number: forward.token },
    })
}

pub(super) fn database_in(number: u32) -> Result<Database, Malformed> {
    u8::try_from(number).ok().and_then(Database::of_member).ok_or(Malformed::Range("database", number.into()))
}

fn script_out(script: Script) -> wire::Script {
    let Script { source, keys, args, access, permissions } = script;
    wire::Script { source, keys, args, read_only: access == Access::Read, permissions }
}

fn script_in(script: wire::Script) -> Script {
    let wire::Script { source, keys, args, read_only, permissions } = script;
    Script { source, keys, args, access: if read_only { Access::Read } else { Access::Write }, permissions }
}

fn transaction_out(transaction: Transaction) -> wire::Transaction {
    let watched = |WatchedKey { database, key, version }| wire::transaction::WatchedKey {
        database: database.number().into(),
        key,
        version,
    };
    let step = |step| match step {
        Step::Command(database, args) => {
            wire::transaction::Step { database: database.number().into(), args, script: None }
        }
        Step::Script(database, script) => wire::transaction::Step {
            database: database.number().into(),
            args: Vec::new(),
            script: Some(script_out(script)),
        },
    };
    wire::Transaction {
        watched: transaction.watched.into_iter().map(watched).collect(),
        steps: transaction.steps.into_iter().map(step).collect(),
        stops_at_limit: transaction.at_limit == AtLimit::Stop,
        uses_reserve: transaction.uses_reserve,
    }
}

fn transaction_in(transaction: wire::Transaction) -> Result<Transaction, Malformed> {
    let watched = |wire::transaction::WatchedKey { database, key, version }| {
        Ok(WatchedKey { database: database_in(database)?, key, version })
    };
    let step = |wire::transaction::Step { database, args, script }| {
        let database = database_in(database)?;
        Ok(script.map_or(Step::Command(database, args), |script| Step::Script(database, script_in(script))))
    };
    Ok(Transaction {
        watched: transaction.watched.into_iter().map(watched).collect::<Result<_, _>>()?,
        steps: transaction.steps.into_iter().map(step).collect::<Result<_, _>>()?,
        at_limit: if transaction.stops_at_limit { AtLimit::Stop } else { AtLimit::Undo },
        uses_reserve: transaction.uses_reserve,
    })
}

fn call_out(call: Call) -> wire::Call {
    let action = match call.action {
        CallAction::Begin(transaction) => Action::Begin(transaction_out(transaction)),
        CallAction::Run(transaction) => Action::Run(transaction_out(transaction)),
        CallAction::Lock(set) => {
            let keys =
                |wanted| set.keys.iter().filter(|(_, mode)| **mode == wanted).map(|(key, _)| key.clone()).collect();
            Action::Lock(wire::call::Lock { shared: keys(LockMode::Shared), exclusive: keys(LockMode::Exclusive) })
        }
        CallAction::Commit { repeats } => Action::Commit(wire::call::Commit { repeats: repeats.map(|epoch| epoch.0) }),
        CallAction::Release => Action::Release(wire::call::Release {}),
    };
    wire::Call { attempt: Some(attempt_out(call.attempt)), action: Some(action) }
}

fn call_in(call: wire::Call) -> Result<Call, Malformed> {
    let action = match need(call.action, "action")? {
        Action::Begin(transaction) => CallAction::Begin(transaction_in(transaction)?),
        Action::Run(transaction) => CallAction::Run(transaction_in(transaction)?),
        Action::Lock(wire::call::Lock { shared, exclusive }) => {
            let with = |keys: Vec<Bytes>, mode| keys.into_iter().map(move |key| (key, mode));
            let keys = with(shared, LockMode::Shared).chain(with(exclusive, LockMode::Exclusive)).collect();
            CallAction::Lock(KeySet { keys, is_everything: false })
        }
        Action::Commit(wire::call::Commit { repeats }) => CallAction::Commit { repeats: repeats.map(PartitionEpoch) },
        Action::Release(wire::call::Release {}) => CallAction::Release,
    };
    Ok(Call { attempt: attempt_in(call.attempt)?, action })
}

pub(super) fn attempt_out(attempt: AttemptId) -> wire::AttemptId {
    wire::AttemptId { owner: attempt.owner, number: attempt.number }
}

pub(super) fn attempt_in(attempt: Option<wire::AttemptId>) -> Result<AttemptId, Malformed> {
    need(attempt, "attempt").map(|wire::AttemptId { owner, number }| AttemptId { owner, number })
}
