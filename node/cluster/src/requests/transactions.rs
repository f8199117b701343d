//! `EXEC`: commands run under one lock of their partition, so nobody sees a state between them (rule C3, several keys).

use mizuya_store::{
    commands::{
        Access, Args, command_table, script,
        transaction::{self, MAX_PROCESSED_BYTES, MAX_READ_BYTES, MAX_WORK},
    },
    entries::mix,
    resp::Reply,
    version,
};

use super::{Requests, RoutedCommand};
use crate::{call::CallContext, origin::Origin, replica::Replica};

/// What a transaction or script has used so far. Other clients of the partition wait for it (rule M3, short work).
pub(super) struct Allowance {
    reply_bytes: usize,
    written_bytes: usize,
    /// As many as the request has may be written without counting: the client's own values are in memory already.
    request_bytes: usize,
    work_before: usize,
}

impl Allowance {
    pub(super) fn new(request: &Args<'_>, cx: &CallContext<'_>) -> Self {
        Self { reply_bytes: 0, written_bytes: 0, request_bytes: size(request), work_before: cx.effects.work }
    }

    fn add_reply(&mut self, reply: &Reply) {
        self.reply_bytes += reply.size_hint();
    }

    fn is_used_up(&self, cx: &CallContext<'_>) -> bool {
        let bytes = self.reply_bytes + self.written_bytes.saturating_sub(self.request_bytes);
        bytes > MAX_PROCESSED_BYTES || cx.effects.work - self.work_before > MAX_WORK
    }
}

fn size(args: &Args<'_>) -> usize {
    args.iter().map(|arg| arg.len()).sum()
}

impl Requests {
    pub(super) fn execute_transaction(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let Some(commands) = transaction::commands_in(routed.args) else { return Some(transaction::malformed()) };
        let map = routed.database.map(&cx.shared.partitions.default_map);
        let (watched, _) = transaction::watched_in(routed.args).unwrap_or_default();
        let has_changed = |[key, version]: &[&[u8]; 2]| {
            let entry = replica.store.peek(map, *key, cx.clock.now);
            version::watched(entry.map(|entry| entry.version())) != **version
        };
        let before = replica.last().sequence;
        if watched.iter().any(has_changed) && !mutant!("transaction_ignores_changes_of_watched_keys") {
            return answer_together(replica, origin, Reply::NilArray, before, cx);
        }
        // `RENAME` reads a value with its version, and needs it whole.
        let only_reads = watched.is_empty()
            && commands.iter().all(|(command, _)| command.access == Access::Read && !command.is_watch());
        if !watched.is_empty() {
            replica.begin_undoable();
        }
        let mut allowance = Allowance::new(routed.args, cx);
        let mut replies = Vec::with_capacity(commands.len());
        for (command, args) in &commands {
            let one = RoutedCommand { command, args, hint: None, ..routed };
            let reply = self.execute_in_transaction(replica, origin, one, &mut allowance, cx);
            let Some(reply) = reply.filter(|_| !only_reads || allowance.reply_bytes <= MAX_READ_BYTES) else { break };
            replies.push(reply);
        }
        if replies.len() < commands.len() && !watched.is_empty() {
            cx.shared.partitions.accounted(replica, Replica::undo_changes);
            return Some(transaction::not_atomic());
        }
        replica.keep_changes();
        replies.resize_with(commands.len(), transaction::too_long);
        answer_together(replica, origin, Reply::Array(replies), before, cx)
    }

    /// Executes a command of a transaction or script. None: the allowance is used up, or it is a script that can't run here.
    pub(super) fn execute_in_transaction(
        &self,
        replica: &mut Replica,
        origin: &Origin,
        routed: RoutedCommand<'_>,
        allowance: &mut Allowance,
        cx: &mut CallContext<'_>,
    ) -> Option<Reply> {
        let RoutedCommand { command, args, .. } = routed;
        if allowance.is_used_up(cx) {
            return None;
        }
        // Each command needs its own random number.
        cx.random = mix(cx.random);
        if command.names_script() {
            return Some(script::no_script());
        }
        if command.is_script() {
            return self
                .run_script(replica, origin, routed, allowance, cx)
                .ok()
                .inspect(|reply| allowance.add_reply(reply));
        }
        if command.is_mget()
            && let Some(get) = command_table::find(b"get")
        {
            // One by one, because it may name a long value many times.
            let read = |key: &&[u8]| {
                let one = RoutedCommand { command: get, args: &[&b"get"[..], *key], ..routed };
                let reply = self.execute_in_transaction(replica, origin, one, allowance, cx)?;
                Some(if reply.is_error() { Reply::Nil } else { reply })
            };
            return args[1..].iter().map(read).collect::<Option<_>>().map(Reply::Array);
        }
        let hint = cx.shared.partitions.hint_for(command, routed.database, args);
        let done = self.execute_on_store(replica, origin, RoutedCommand { hint, ..routed }, None, cx);
        if done.last_change.is_some() {
            // Keys take memory, too.
            allowance.written_bytes += done.written.max(size(args));
        }
        allowance.add_reply(&done.reply);
        Some(done.reply)
    }
}

/// Copies get the changes after `before` all together or not at all (rule W11, batches), and the reply waits for them.
pub(super) fn answer_together(
    replica: &mut Replica,
    origin: &Origin,
    reply: Reply,
    before: u64,
    cx: &mut CallContext<'_>,
) -> Option<Reply> {
    cx.shared.outboxes.schedule_replication(replica, cx.effects);
    replica.mark_atomic_since(before);
    let last = mutant!("transaction_is_answered_before_a_copy_has_it", replica.last().sequence, before);
    replica.answer_write(origin, reply, last, cx.now())
}
