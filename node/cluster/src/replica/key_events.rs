//! Turns changes of keys into invalidations and keyspace events (rule I1, tracking; rule Y1, keyspace events).

use std::collections::BTreeSet;

use bytes::Bytes;
use mizuya_settings::keyspace_flags::KeyspaceFlags;
use mizuya_store::{
    commands::{
        Args, Changes, Context, Database,
        command_table::{Command, CommandId},
        keyspace_events::{self, KeyspaceEvent},
    },
    entries::{Cause, Change, is_hidden, is_refills},
};

use super::observe::Announcer;
use crate::protocol::event::{Event, KeyChange, Publication};

impl Announcer<'_> {
    /// Queues the events that follow from the change alone: client-side cache invalidations and `evicted` events.
    pub(super) fn announce_change(&mut self, change: &Change<'_>) {
        let Some((map, key)) = change.entry() else { return };
        let cause = if let Change::Remove { cause, .. } = change { Some(*cause) } else { None };
        let is_automatic = matches!(cause, Some(Cause::Expired | Cause::Evicted));
        if !is_hidden(map) {
            let writer = if is_automatic { 0 } else { self.events.writer };
            self.announce_key(key, Database::of_map(map, &self.events.default_map), writer);
        } else if is_automatic && is_refills(map) {
            // A client must not cache a missing row for longer than the cache does.
            self.announce_key(key, Database::all().find(|database| database.refills() == *map), 0);
        }
        if cause == Some(Cause::Evicted) {
            self.announce_removal(change, [keyspace_events::EVICTED]);
        }
    }

    fn announce_key(&mut self, key: &[u8], database: Option<Database>, writer: u64) {
        if self.events.interests.has_prefixes() {
            self.queue_event(Event::Changed(KeyChange { key: Bytes::copy_from_slice(key), database, writer }));
        }
    }

    /// Queues the keyspace events of an expiry or eviction, after the change was applied.
    pub(crate) fn announce_removal(&mut self, change: &Change<'_>, events: impl IntoIterator<Item = KeyspaceEvent>) {
        if self.events.interests.watches_changes() {
            let mut messages = Vec::new();
            self.add_messages(change, events, &mut messages);
            self.queue_messages(messages);
        }
    }

    /// Derives a command's keyspace events before its changes are applied, and keeps them for
    /// [`Self::queue_command_messages`].
    #[cold]
    pub(crate) fn announce_command(
        &mut self,
        command: &Command,
        args: &Args<'_>,
        changes: &Changes<'_>,
        context: &Context<'_>,
    ) {
        // A client may have cached a row that has no entry, or a missing row (rule I4, invalidations without changes).
        if matches!(command.id, CommandId::Invalidate | CommandId::Del | CommandId::Unlink) {
            let entries = changes.iter().filter_map(Change::entry);
            let changed: BTreeSet<&[u8]> = entries.filter(|(map, _)| !is_hidden(map)).map(|(_, key)| &**key).collect();
            let is_row = |key: &[u8]| command.id == CommandId::Invalidate || context.rules.loads().contains(key);
            for key in args[1..].iter().filter(|key| !changed.contains(**key) && is_row(key)) {
                self.announce_key(key, Some(context.database), 0);
            }
        }
        let mut messages = Vec::new();
        if KeyspaceFlags(self.events.interests.keyspace_flags()).has_channels() {
            for change in changes {
                let events = keyspace_events::of_command(command, args, change, self.store, context.clock.now);
                self.add_messages(change, events, &mut messages);
            }
        }
        self.events.of_command = messages;
    }

    /// Queues the keyspace events that [`Self::announce_command`] has derived. Call it after the changes are
    /// applied.
    #[cold]
    pub(crate) fn queue_command_messages(&mut self) {
        let messages = std::mem::take(&mut self.events.of_command);
        self.queue_messages(messages);
    }

    fn add_messages(
        &self,
        change: &Change<'_>,
        events: impl IntoIterator<Item = KeyspaceEvent>,
        messages: &mut Vec<Publication>,
    ) {
        let flags = KeyspaceFlags(self.events.interests.keyspace_flags());
        let Some((map, key)) = change.entry() else { return };
        let Some(database) = Database::of_map(map, &self.events.default_map) else { return };
        for event in events.into_iter().filter(|event| flags.contains(event.class)) {
            let key = Bytes::copy_from_slice(key);
            let name = Bytes::from_static(event.name.as_bytes());
            let message = |kind: &str, subject: &[u8], payload: &Bytes| Publication {
                channel: [format!("__{kind}@{}__:", database.number()).as_bytes(), subject].concat().into(),
                payload: payload.clone(),
                is_sharded: false,
                key: Some((database, key.clone())),
            };
            messages.extend(flags.contains(KeyspaceFlags::KEYSPACE).then(|| message("keyspace", &key, &name)));
            messages.extend(flags.contains(KeyspaceFlags::KEYEVENT).then(|| message("keyevent", &name, &key)));
        }
    }

    fn queue_messages(&mut self, messages: Vec<Publication>) {
        for message in messages {
            self.queue_event(Event::Message(message));
        }
    }
}
