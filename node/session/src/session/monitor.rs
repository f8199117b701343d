//! `MONITOR`: every connection reports its commands while there is a monitor, and monitors write the reports.

use mizuya_cluster::protocol::event::{Event, Interest, InterestKind};
use mizuya_store::{
    commands::{Database, command_table::CommandId},
    resp::Reply,
};

use super::outbox::{CloseState, Outbox};
use crate::{access::Login, backend::Batch, port::Port, pushes::monitors::MonitoredCommand};

/// Returns the interest that makes all members report their commands to this node.
pub(super) fn interest() -> [Interest; 1] {
    [Interest::new(InterestKind::Monitor, b"")]
}

/// Writes a line to a monitor. An error, such as a lost permission, closes the connection.
pub(super) fn write_line(line: &Reply, login: &Login, database: Database, outbox: &mut Outbox) {
    // Permissions may have changed since `MONITOR`.
    let command = CommandId::Monitor.row();
    let refusal = login.check_acl(command, &[b"monitor"], database, b"");
    let refusal = refusal.map(|refusal| refusal.reply_to(command.name));
    let line = refusal.as_ref().unwrap_or(line);
    outbox.queue.write_push(line);
    if line.is_error() {
        outbox.close(CloseState::AfterReplies);
    }
}

/// Sends a command to the monitors of all nodes.
#[cold]
pub(super) fn report(port: &Port, batch: &mut Batch, monitored: &MonitoredCommand<'_>) {
    if let Some(line) = port.pushes.monitors.line(monitored, &port.backend, batch.context.clock()) {
        port.backend.node().subscriptions().emit(Event::Monitored(line), &mut batch.effects);
    }
}
