//! Parses the options of `CLIENT TRACKING`, and describes them for `CLIENT TRACKINGINFO`.

use bytes::Bytes;
use mizuya_cluster::{
    protocol::event::{Interest, InterestKind},
    tracking::{Listener, MAX_PREFIX_BYTES},
};
use mizuya_store::{commands::Args, resp::Reply};
use mizuya_wire::activity::printable;

const MAX_PREFIXES: usize = 64;

/// Decides which reads of a connection are tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TrackingMode {
    #[default]
    AllReads,
    OptIn,
    OptOut,
    /// Reads are not tracked: the connection is notified of all keys with its prefixes.
    Broadcast,
}

#[derive(Clone, Debug, Default)]
pub(super) struct TrackingOptions {
    pub(super) mode: TrackingMode,
    pub(super) listener: Listener,
    /// `CLIENT CACHING` has made the next command an exception of the mode.
    pub(super) has_exception: bool,
}

impl TrackingOptions {
    /// Parses the arguments after `ON`. The prefixes of `before`, the current options, are kept, as in Redis.
    pub(super) fn parse(mut words: &Args<'_>, before: Option<&Self>) -> Result<Self, Reply> {
        let mut modes = Vec::new();
        let mut prefixes = Vec::new();
        let mut ignores_own_writes = false;
        while let Some((word, rest)) = words.split_first() {
            words = rest;
            match (&word.to_ascii_lowercase()[..], rest) {
                (b"bcast", _) => modes.push(TrackingMode::Broadcast),
                (b"optin", _) => modes.push(TrackingMode::OptIn),
                (b"optout", _) => modes.push(TrackingMode::OptOut),
                (b"noloop", _) => ignores_own_writes = true,
                (b"prefix", [prefix, rest @ ..]) => {
                    prefixes.push(*prefix);
                    words = rest;
                }
                (b"redirect", [_, ..]) => {
                    return Err(Reply::error(
                        "ERR REDIRECT isn't supported, because the other connection may be on another node; \
                         use HELLO 3, and read invalidations on this connection",
                    ));
                }
                _ => return Err(Reply::error("ERR syntax error")),
            }
        }
        let mode = modes.first().copied().unwrap_or_default();
        if modes.iter().any(|other| *other != mode) {
            return Err(Reply::error("ERR BCAST, OPTIN and OPTOUT are mutually exclusive; use one of them"));
        }
        if mode != TrackingMode::Broadcast && !prefixes.is_empty() {
            return Err(Reply::error("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if before.is_some_and(|before| before.mode != mode) {
            return Err(Reply::error(
                "ERR You can't switch the tracking mode while tracking is on; send CLIENT TRACKING OFF first",
            ));
        }
        if mode == TrackingMode::Broadcast && prefixes.is_empty() {
            prefixes.push(b"");
        }
        let mut all = before.map_or_default(|before| before.listener.prefixes.clone());
        prefixes.into_iter().try_for_each(|prefix| add_prefix(&mut all, prefix))?;
        Ok(Self { mode, listener: Listener { prefixes: all, ignores_own_writes }, has_exception: false })
    }

    pub(super) fn interests(&self) -> Vec<Interest> {
        match self.mode {
            TrackingMode::Broadcast => {
                self.listener.prefixes.iter().map(|prefix| Interest::new(InterestKind::Prefix, prefix)).collect()
            }
            _ => vec![Interest::new(InterestKind::Prefix, b"")],
        }
    }

    pub(super) fn tracks_next_read(&self) -> bool {
        match self.mode {
            TrackingMode::AllReads => true,
            TrackingMode::OptIn => self.has_exception,
            TrackingMode::OptOut => !self.has_exception,
            TrackingMode::Broadcast => false,
        }
    }

    /// Returns the reply to `CLIENT TRACKINGINFO`.
    pub(super) fn describe(options: Option<&Self>) -> Reply {
        let mut flags = vec![if options.is_some() { "on" } else { "off" }];
        if let Some(options) = options {
            flags.extend(match (options.mode, options.has_exception) {
                (TrackingMode::AllReads, _) => &[][..],
                (TrackingMode::Broadcast, _) => &["bcast"],
                (TrackingMode::OptIn, false) => &["optin"],
                (TrackingMode::OptIn, true) => &["optin", "caching-yes"],
                (TrackingMode::OptOut, false) => &["optout"],
                (TrackingMode::OptOut, true) => &["optout", "caching-no"],
            });
            flags.extend(options.listener.ignores_own_writes.then_some("noloop"));
        }
        let prefixes = options.iter().flat_map(|options| &options.listener.prefixes).cloned().map(Reply::Bulk);
        Reply::Map(vec![
            (Reply::text("flags"), Reply::Set(flags.into_iter().map(Reply::text).collect())),
            (Reply::text("redirect"), Self::redirect(options)),
            (Reply::text("prefixes"), Reply::Array(prefixes.collect())),
        ])
    }

    /// Returns the reply to `CLIENT GETREDIR`.
    pub(super) fn redirect(options: Option<&Self>) -> Reply {
        Reply::Integer(if options.is_some() { 0 } else { -1 })
    }
}

fn add_prefix(prefixes: &mut Vec<Bytes>, prefix: &[u8]) -> Result<(), Reply> {
    match prefixes.iter().find(|known| known.starts_with(prefix) || prefix.starts_with(known)) {
        Some(known) if known == prefix => Ok(()),
        Some(known) => Err(Reply::error(format!(
            "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
            printable(prefix, MAX_PREFIX_BYTES),
            printable(known, MAX_PREFIX_BYTES)
        ))),
        None if prefixes.len() >= MAX_PREFIXES || prefix.len() > MAX_PREFIX_BYTES => Err(Reply::error(format!(
            "ERR a connection can track {MAX_PREFIXES} prefixes of at most {MAX_PREFIX_BYTES} bytes; use fewer or \
             shorter prefixes"
        ))),
        None => {
            prefixes.push(Bytes::copy_from_slice(prefix));
            prefixes.sort();
            Ok(())
        }
    }
}
