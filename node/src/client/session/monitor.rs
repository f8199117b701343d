//! `MONITOR`: a connection becomes a monitor, and every connection reports its commands while there is one.

use mizuya_cluster::event::{Event, Interest, InterestKind};
use mizuya_store::{
    commands::{
        borrow_args,
        command_table::{self, Command},
    },
    resp::Reply,
};

use super::{
    CloseState, Session,
    parsing::{CommandGroup, KeyCommand, ParsedCommand, ParsedKind},
};
use crate::{client::pushes::monitors::MonitoredCommand, engine::Batch};

const MONITOR: usize = command_table::position("monitor");

fn interest() -> [Interest; 1] {
    [Interest::new(InterestKind::Monitor, b"")]
}

impl Session {
    pub(super) fn is_monitor(&self) -> bool {
        self.deferred.pushes.as_ref().is_some_and(|state| state.is_monitor)
    }

    /// Answers when all members report their commands.
    pub(super) fn begin_monitor(&mut self, batch: &mut Batch) {
        if self.is_monitor() {
            return self.answer(Reply::OK);
        }
        match self.port.engine.node().subscriptions().add_interests(
            &interest(),
            batch.context.clock(),
            &mut batch.effects,
        ) {
            Ok(ticket) => {
                let mailbox = self.mailbox();
                self.port.pushes.monitors.add(mailbox);
                self.push_state().is_monitor = true;
                self.answer_when_confirmed(Reply::OK, ticket);
            }
            Err(error) => self.answer(error),
        }
    }

    pub(super) fn end_monitor(&mut self) {
        if self.is_monitor() {
            self.push_state().is_monitor = false;
            self.port.pushes.monitors.remove(self.client.id);
            self.port
                .engine
                .call(|node, clock, _, effects| node.subscriptions().remove_interests(&interest(), clock, effects));
        }
    }

    pub(super) fn write_monitor_line(&mut self, line: &Reply) {
        // Permissions may have changed since `MONITOR`.
        let command: &Command = &command_table::all()[MONITOR];
        let refusal = self.login.check_acl(command, &[b"monitor"], self.database, b"");
        let refusal = refusal.map(|refusal| refusal.reply_to(command.name));
        let line = refusal.as_ref().unwrap_or(line);
        self.write_push(line);
        if line.is_error() {
            self.close_state = CloseState::AfterReplies;
        }
    }

    /// Sends a command to the monitors of all nodes.
    #[cold]
    pub(super) fn report_to_monitors(&self, batch: &mut Batch, group: &CommandGroup<'_>, parsed: &ParsedCommand) {
        let inline = borrow_args(&group.inline);
        let (command, args) = match &parsed.kind {
            ParsedKind::OneKey(KeyCommand { command, .. }, args) | ParsedKind::Other(command, args) => {
                (Some(*command), &group.args[args.clone()])
            }
            ParsedKind::Inline => (command_table::lookup(&inline).ok(), &inline[..]),
            ParsedKind::Invalid(..) | ParsedKind::Empty | ParsedKind::ProtocolError(_) => return,
        };
        // Unauthenticated clients must not be able to trip a monitor's rate limit.
        let Some(command) = command.filter(|_| self.login.is_authenticated()) else { return };
        let monitored = MonitoredCommand { command, args, database: self.next_database(), peer: self.client.peer() };
        if let Some(line) = self.port.pushes.monitors.line(&monitored, batch.context.clock().now) {
            self.port.engine.node().subscriptions().emit(Event::Monitored(line), &mut batch.effects);
        }
    }
}
