//! Commands about all keys of a map: `DM.SCAN` and `DM.DESTROY`.
//!
//! Olric's clients are told that there is one partition, so `DM.SCAN 0` walks all real partitions, with the cursors of
//! `SCAN`.

use bytes::Bytes;
use regex_automata::{
    Input,
    dfa::{Automaton, StartKind, dense},
    nfa::thompson,
    util::syntax,
};

use super::arguments::{check_map_name, select_map};
use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult},
        errors,
        redis::{
            keys,
            scan::{self, ClusterScan, DEFAULT_COUNT, MAX_PATTERN},
        },
    },
    resp::{Reply, integer},
};

/// Limits the memory of a compiled regular expression, and so the time to compile it: a few milliseconds.
const MAX_AUTOMATON_BYTES: usize = 128 << 10;

/// The arguments of `DM.SCAN` after the cursor.
struct ScanOptions<'a> {
    expression: Option<&'a [u8]>,
    count: usize,
    /// `RC`: the client requests the keys of replicas.
    is_for_replicas: bool,
}

impl<'a> ScanOptions<'a> {
    fn parse(args: &Args<'a>) -> Result<Self, Reply> {
        let mut options = Self { expression: None, count: DEFAULT_COUNT, is_for_replicas: false };
        let mut args = args[4..].iter();
        while let Some(name) = args.next() {
            if name.eq_ignore_ascii_case(b"RC") {
                options.is_for_replicas = true;
            } else if name.eq_ignore_ascii_case(b"MATCH") {
                options.expression = Some(args.next().ok_or_else(errors::syntax)?);
            } else if name.eq_ignore_ascii_case(b"COUNT") {
                let count = integer::parse(args.next().ok_or_else(errors::syntax)?);
                let count = usize::try_from(count.ok_or_else(errors::not_an_integer)?);
                options.count = Some(count.map_err(|_| errors::not_positive())?)
                    .filter(|count| *count > 0)
                    .unwrap_or(DEFAULT_COUNT);
            } else {
                return Err(errors::syntax());
            }
        }
        Ok(options)
    }
}

/// Parses a client's `DM.SCAN partition map cursor [MATCH expression] [COUNT n] [RC]`. The caller applies the
/// [`KeyExpression`].
pub(in crate::commands) fn begin_scan(args: &Args<'_>, partitions: u16) -> Result<ClusterScan, Reply> {
    if args[1] != b"0" {
        return Err(Reply::error("INVALIDARGUMENT the routing table has one partition; scan partition 0"));
    }
    check_map_name(args[2])?;
    let options = ScanOptions::parse(args)?;
    let request = vec![Bytes::from_static(b"DM.SCAN"), Bytes::from_static(b"0"), Bytes::copy_from_slice(args[2])];
    // The routing table names no replicas.
    let partitions = if options.is_for_replicas { 0 } else { partitions };
    ClusterScan::page(request, args[3], options.count, partitions)
}

/// `DM.SCAN 0 map position COUNT n`, in one partition.
pub(in crate::commands) fn scan(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call, call.arg(2))?;
    scan::scan_partition(call, &call.args[3..])
}

/// `DM.DESTROY map`, in one partition.
pub(in crate::commands) fn destroy(call: &mut CommandCall<'_, '_>) -> CommandResult {
    select_map(call, call.arg(1))?;
    if call.map == call.context.default_map {
        keys::clear_database(call);
    } else if call.store.map_len(call.map) > 0 {
        call.clear(Some(call.map));
    }
    Ok(Reply::OK)
}

/// The `MATCH` of `DM.SCAN`: a regular expression that may match anywhere in a key's bytes. It is a DFA, so matching
/// takes one step for each byte, whatever the expression.
pub struct KeyExpression(dense::DFA<Vec<u32>>);

impl KeyExpression {
    /// Compiles the expression of a `DM.SCAN`, if there is one.
    ///
    /// # Errors
    /// The reply for the client, if the expression is invalid or too complex.
    pub fn of_scan(args: &Args<'_>) -> Result<Option<Self>, Reply> {
        let Some(source) = ScanOptions::parse(args)?.expression else { return Ok(None) };
        let invalid = || {
            Reply::error(format!(
                "ERR error parsing regexp: MATCH takes a simple regular expression of up to {MAX_PATTERN} bytes, such as ^user:, \
                 without Unicode classes"
            ))
        };
        let source = str::from_utf8(source).ok().filter(|source| source.len() <= MAX_PATTERN).ok_or_else(invalid)?;
        let limit = Some(MAX_AUTOMATON_BYTES);
        let automaton = dense::Builder::new()
            .syntax(syntax::Config::new().unicode(false).utf8(false))
            .thompson(thompson::Config::new().utf8(false).nfa_size_limit(limit))
            .configure(
                dense::Config::new()
                    .start_kind(StartKind::Unanchored)
                    .dfa_size_limit(limit)
                    .determinize_size_limit(limit),
            )
            .build(source);
        Ok(Some(Self(automaton.map_err(|_| invalid())?)))
    }

    pub fn matches(&self, key: &[u8]) -> bool {
        self.0.try_search_fwd(&Input::new(key).earliest(true)).is_ok_and(|found| found.is_some())
    }
}
