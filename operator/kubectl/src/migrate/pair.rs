//! The source and the target together: copies or compares a list of keys.

use std::{collections::BTreeMap, time::Instant};

use anyhow::{Result, bail, ensure};
use futures::future::try_join;
use redis::{Value, cmd};

use super::{
    entry::{Tolerance, UnixMillis},
    fault::Fault,
    read::{self, Found, Shape},
    scope::{Role, Scope},
    server::Server,
    side::{self, Request, Side},
};
use crate::replies;

/// Maximum size of the entries that are read together, unless one is larger.
pub(super) const BATCH_BYTES: u64 = 4 << 20;
/// A repair is stricter than a comparison, so that a deadline that passes the former also passes the latter.
const REPAIR_TOLERANCE_MILLIS: i64 = 500;
const COMPARISON_TOLERANCE_MILLIS: i64 = 2000;
const PROBE_TTL_MILLIS: u64 = 600_000;

/// The two servers and the options of one migration.
pub(super) struct Plan {
    pub(super) source: Server,
    pub(super) target: Server,
    pub(super) scope: Scope,
    /// False for `--once`.
    pub(super) follows: bool,
    pub(super) may_replace: bool,
    /// Maximum keys per second of a scan, except for a comparison in the pause.
    pub(super) rate: u32,
    pub(super) started: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Copies without reading the target.
    Overwrite,
    /// Copies the keys that differ.
    Repair,
    /// Leaves the keys that differ as they are.
    Compare,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyOutcome {
    Equal,
    /// Neither side has the key, or it is about to expire.
    Absent,
    /// The target's key was written or deleted.
    Changed,
    Failed(Fault),
}

pub(super) struct Pair<'a> {
    pub(super) plan: &'a Plan,
    pub(super) source: Side,
    pub(super) target: Side,
    max_argument_bytes: u64,
}

impl<'a> Pair<'a> {
    /// Connects, and starts to collect the changes of both sides.
    pub(super) async fn open(plan: &'a Plan) -> Result<Self> {
        let scope = &plan.scope;
        let tracked = plan.follows.then_some(scope.prefix.as_str());
        let source = Side::open(&plan.source, Role::Source, scope, tracked).await?;
        let mut target = Side::open_any(&plan.target, Role::Target, scope, tracked).await?;
        let max_argument_bytes = target.max_argument_bytes(&plan.target).await?;
        let mut pair = Self { plan, source, target, max_argument_bytes };
        pair.require_two_servers(&scope.probe_key()).await?;
        Ok(pair)
    }

    /// Writes a key to the target, and looks for it in the source. Addresses can't tell: a server may have many.
    async fn require_two_servers(&mut self, key: &[u8]) -> Result<()> {
        let request = |command: &mut redis::Cmd| vec![Request { key, commands: vec![command.clone()] }];
        let written = self.target.call(request(cmd("SET").arg(key).arg(1).arg("PX").arg(PROBE_TTL_MILLIS))).await?;
        if let Some(error) = replies::errors(&written[0]).next() {
            bail!("cannot write to the target: {}", replies::error_text(error));
        }
        // The key must also be removed if the source fails.
        let seen = self.source.call(request(cmd("EXISTS").arg(key))).await;
        self.target.call(request(cmd("DEL").arg(key))).await?;
        let is_same = seen?[0] == [Value::Int(1)] || self.source.changes().contains(key);
        ensure!(!is_same, "the source and the target are the same server");
        Ok(())
    }

    pub(super) fn side(&mut self, role: Role) -> &mut Side {
        if role == Role::Source { &mut self.source } else { &mut self.target }
    }

    /// Counts the keys in each of a side's databases, by its number in the source.
    pub(super) async fn sizes(&mut self, role: Role) -> Result<BTreeMap<u32, u64>> {
        let sizes = self.side(role).sizes().await?.into_iter();
        Ok(sizes.map(|(number, keys)| (self.plan.scope.only.map_or(number, |only| only.source), keys)).collect())
    }

    /// Selects a database. Returns false if the server has no such database.
    pub(super) async fn select(&mut self, role: Role, database: u32) -> Result<bool> {
        let number = self.plan.scope.number_in(role, database);
        let side = self.side(role);
        let exists = side.databases.contains(&number);
        if exists {
            side.select(number).await?;
        }
        Ok(exists)
    }

    /// Returns those of the keys that the source lacks.
    pub(super) async fn missing_in_source(&mut self, database: u32, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        if !self.select(Role::Source, database).await? {
            return Ok(keys);
        }
        let requests = keys.iter().map(|key| Request { key, commands: vec![cmd("EXISTS").arg(key).clone()] });
        let replies = self.source.call(requests.collect()).await?;
        Ok(keys.into_iter().zip(replies).filter(|(_, reply)| *reply != [Value::Int(1)]).map(|(key, _)| key).collect())
    }

    /// Returns an outcome for each key. After an error, the call can be repeated.
    pub(super) async fn visit(&mut self, database: u32, keys: &[Vec<u8>], action: Action) -> Result<Vec<KeyOutcome>> {
        let in_source = self.select(Role::Source, database).await?;
        let in_target = self.select(Role::Target, database).await?;
        let shapes = async |side, is_read| {
            if is_read { read::shapes(side, keys).await } else { Ok(vec![Ok(None); keys.len()]) }
        };
        let reads_target = in_target && action != Action::Overwrite;
        let (source_shapes, target_shapes) =
            try_join(shapes(&mut self.source, in_source), shapes(&mut self.target, reads_target)).await?;
        if !in_target {
            let refuse = |shape: Shape| match shape {
                Ok(None) => KeyOutcome::Absent,
                _ => KeyOutcome::Failed(Fault::NoDatabase),
            };
            return Ok(source_shapes.into_iter().map(refuse).collect());
        }
        let mut outcomes = Vec::with_capacity(keys.len());
        while outcomes.len() < keys.len() {
            let first = outcomes.len();
            let batch = first..first + batch_length(&source_shapes[first..], &target_shapes[first..]);
            let keys = &keys[batch.clone()];
            let (originals, copies) = try_join(
                read::entries(&mut self.source, keys, &source_shapes[batch.clone()]),
                read::entries(&mut self.target, keys, &target_shapes[batch]),
            )
            .await?;
            let found = keys.iter().zip(&originals).zip(copies);
            let judged = found.map(|((key, original), copy)| self.judge(database, key, original, &copy, action));
            let mut judged: Vec<KeyOutcome> = judged.collect();
            self.write(keys, originals, &mut judged, action).await?;
            outcomes.extend(judged);
        }
        Ok(outcomes)
    }

    /// Returns `Failed` for a key that has to be written.
    fn judge(&self, database: u32, key: &[u8], original: &Found, copy: &Found, action: Action) -> KeyOutcome {
        let (original, copy) = match (original, copy) {
            (Err(fault), _) | (_, Err(fault)) => return KeyOutcome::Failed(fault.clone()),
            _ if action == Action::Overwrite => return KeyOutcome::Failed(Fault::Missing),
            (Ok(original), Ok(copy)) => (original.as_ref(), copy.as_ref()),
        };
        let millis = if action == Action::Compare { COMPARISON_TOLERANCE_MILLIS } else { REPAIR_TOLERANCE_MILLIS };
        let now = side::now();
        let shortening =
            original.and_then(|entry| self.plan.scope.shortening(database, key, entry)).unwrap_or_default();
        let started = UnixMillis(now.0 - self.plan.started.elapsed().as_millis() as i64);
        let tolerance = Tolerance { now, millis, shortening, started };
        let may_have_expired = original.is_some_and(|entry| tolerance.may_have_ended(entry));
        match tolerance.difference(original, copy) {
            Some(Fault::Missing) if may_have_expired && action == Action::Compare => KeyOutcome::Absent,
            Some(fault) => KeyOutcome::Failed(fault),
            None if original.is_some() && copy.is_some() => KeyOutcome::Equal,
            None => KeyOutcome::Absent,
        }
    }

    /// Except in a comparison, writes the keys whose outcome is `Failed`, and updates it. A key that can't be copied is
    /// deleted, so that the target keeps neither an old value nor a part of a collection.
    async fn write(
        &mut self,
        keys: &[Vec<u8>],
        originals: Vec<Found>,
        outcomes: &mut [KeyOutcome],
        action: Action,
    ) -> Result<()> {
        let limit = self.max_argument_bytes;
        let delete = |key: &[u8]| vec![cmd("DEL").arg(key).clone()];
        let mut requests = Vec::new();
        for ((key, original), outcome) in keys.iter().zip(originals).zip(outcomes.iter_mut()) {
            let mut commands = Vec::new();
            if action != Action::Compare && matches!(outcome, KeyOutcome::Failed(_)) {
                (commands, *outcome) = match original {
                    Ok(Some(entry)) if entry.longest_argument() as u64 > limit => {
                        (delete(key), KeyOutcome::Failed(Fault::TooLarge { limit }))
                    }
                    Ok(Some(entry)) => (entry.write(key, self.target.clock), KeyOutcome::Changed),
                    Ok(None) => (delete(key), KeyOutcome::Changed),
                    Err(fault) => (delete(key), KeyOutcome::Failed(fault)),
                };
            } else if *outcome == KeyOutcome::Absent && matches!(original, Ok(None)) {
                // The target may have a stale value, which `GET` returns but no read here sees.
                commands = delete(key);
            }
            requests.push(Request { key, commands });
        }
        let replies = self.target.call(requests).await?;
        let mut cleanups = Vec::new();
        for ((key, replies), outcome) in keys.iter().zip(replies).zip(outcomes) {
            if let Err(fault) = read::check(&self.target, &replies) {
                *outcome = KeyOutcome::Failed(fault);
                cleanups.push(Request { key, commands: delete(key) });
            }
        }
        self.target.call(cleanups).await?;
        Ok(())
    }
}

/// Counts the first keys whose entries on both sides fit into `BATCH_BYTES`, but at least one.
pub(super) fn batch_length(source: &[Shape], target: &[Shape]) -> usize {
    let size = |shape: &Shape| if let Ok(Some((_, bytes))) = shape { *bytes } else { 0 };
    let mut bytes = 0;
    let fitting = source.iter().zip(target).take_while(|(source, target)| {
        bytes += size(source) + size(target);
        bytes <= BATCH_BYTES
    });
    fitting.count().max(1)
}
