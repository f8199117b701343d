//! A connection's mailbox and its reasons to get pushes: subscriptions, tracking and `MONITOR`.

use std::sync::{Arc, atomic::Ordering};

use mizuya_store::{
    commands::{Args, Database, command_table::Command},
    resp::{Protocol, Reply},
};

use super::{
    confirmation::InterestReply,
    monitor,
    outbox::{CloseState, Outbox},
    subscriptions::{Subscriptions, parse_interests},
    tracking::{ClientTracking, write_invalidation},
    tracking_options::{TrackingMode, TrackingOptions},
};
use crate::{
    access::Login,
    backend::Batch,
    clients::Client,
    port::Port,
    pushes::{Mailbox, Push, PushKind},
};

/// The push state of one connection. Boxed, because most connections get no pushes.
#[derive(Default)]
pub(super) struct PushState(Option<Box<Recipient>>);

/// The state of a connection that gets pushes.
struct Recipient {
    mailbox: Arc<Mailbox>,
    subscriptions: Subscriptions,
    tracking: Option<ClientTracking>,
    is_monitor: bool,
}

impl PushState {
    #[inline]
    pub(super) fn mailbox(&self) -> Option<&Mailbox> {
        self.0.as_ref().map(|recipient| &*recipient.mailbox)
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.0.as_ref().is_some_and(|recipient| !recipient.subscriptions.is_empty())
    }

    pub(super) fn is_monitor(&self) -> bool {
        self.0.as_ref().is_some_and(|recipient| recipient.is_monitor)
    }

    pub(super) fn tracking(&self) -> Option<&ClientTracking> {
        self.0.as_ref()?.tracking.as_ref()
    }

    pub(super) fn tracking_mut(&mut self) -> Option<&mut ClientTracking> {
        self.0.as_mut()?.tracking.as_mut()
    }

    /// Returns the bytes of the queued pushes and of the tracked prefixes.
    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        /// Memory of a prefix beside its name, here and in the tracking table.
        const PREFIX_OVERHEAD: usize = 96;
        let Some(mailbox) = self.mailbox() else { return 0 };
        let prefixes = self.tracking_options().into_iter().flat_map(|options| &options.listener.prefixes);
        mailbox.queued_bytes() + prefixes.map(|prefix| prefix.len() + PREFIX_OVERHEAD).sum::<usize>()
    }

    /// Creates the mailbox on first use.
    fn recipient(&mut self, port: &Port, client: &Client) -> &mut Recipient {
        self.0.get_or_insert_with(|| {
            let Port { backend, memory, pushes, .. } = port;
            client.gets_pushes.store(true, Ordering::Relaxed);
            let mailbox = Mailbox::new(client.id, backend.clone(), memory.clone(), pushes.closed_slow.clone());
            Box::new(Recipient {
                mailbox: Arc::new(mailbox),
                subscriptions: Subscriptions::default(),
                tracking: None,
                is_monitor: false,
            })
        })
    }

    /// Executes `SUBSCRIBE`, `UNSUBSCRIBE` or one of their relatives.
    pub(super) fn change_subscriptions(
        &mut self,
        port: &Port,
        client: &Client,
        batch: &mut Batch,
        command: &'static Command,
        args: &Args<'_>,
    ) -> InterestReply {
        let interests = parse_interests(command, args)?;
        let Recipient { mailbox, subscriptions, .. } = self.recipient(port, client);
        let reply = subscriptions.change(port, mailbox, batch, command, interests);
        client.labels.lock().subscriptions = subscriptions.counts();
        reply
    }

    /// Executes `MONITOR`. The reply waits until all members report their commands.
    pub(super) fn begin_monitor(&mut self, port: &Port, client: &Client, batch: &mut Batch) -> InterestReply {
        if self.is_monitor() {
            return Ok((Reply::OK, None));
        }
        let clock = batch.context.clock();
        let ticket =
            port.backend.node().subscriptions().add_interests(&monitor::interest(), clock, &mut batch.effects)?;
        let recipient = self.recipient(port, client);
        port.pushes.monitors.add(recipient.mailbox.clone());
        recipient.is_monitor = true;
        Ok((Reply::OK, Some(ticket)))
    }

    /// Executes `CLIENT TRACKING` or one of its relatives.
    pub(super) fn execute_tracking_command(
        &mut self,
        port: &Port,
        client: &Client,
        protocol: Protocol,
        batch: &mut Batch,
        args: &Args<'_>,
    ) -> InterestReply {
        let is = |index: usize, word: &str| args[index].eq_ignore_ascii_case(word.as_bytes());
        let reply = match &args[1].to_ascii_lowercase()[..] {
            b"getredir" => TrackingOptions::redirect(self.tracking_options()),
            b"trackinginfo" => TrackingOptions::describe(self.tracking_options()),
            b"caching" if is(2, "yes") => ClientTracking::make_exception(self.tracking_mut(), TrackingMode::OptIn),
            b"caching" if is(2, "no") => ClientTracking::make_exception(self.tracking_mut(), TrackingMode::OptOut),
            b"tracking" if is(2, "off") => {
                if let Some(tracking) = self.0.as_mut().and_then(|recipient| recipient.tracking.take()) {
                    tracking.disable(port);
                }
                Reply::OK
            }
            b"tracking" if is(2, "on") => return self.begin_tracking(port, client, protocol, batch, &args[3..]),
            _ => Reply::error("ERR syntax error"),
        };
        Ok((reply, None))
    }

    fn tracking_options(&self) -> Option<&TrackingOptions> {
        self.tracking().map(ClientTracking::options)
    }

    /// Turns tracking on, or changes its options. The reply waits until all members send their changes to this node.
    fn begin_tracking(
        &mut self,
        port: &Port,
        client: &Client,
        protocol: Protocol,
        batch: &mut Batch,
        words: &Args<'_>,
    ) -> InterestReply {
        let options = TrackingOptions::parse(words, self.tracking_options())?;
        if protocol != Protocol::Resp3 {
            return Err(Reply::error("ERR CLIENT TRACKING needs RESP3; send HELLO 3 first"));
        }
        let node = port.backend.node();
        let clock = batch.context.clock();
        let ticket = node.subscriptions().add_interests(&options.interests(), clock, &mut batch.effects)?;
        let recipient = self.recipient(port, client);
        port.pushes.trackers.enable(recipient.mailbox.clone(), options.listener.clone(), ticket, &port.backend);
        let tracking = ClientTracking::new(client.id, options, recipient.tracking.as_ref());
        if let Some(former) = recipient.tracking.replace(tracking) {
            node.subscriptions().remove_interests(&former.options().interests(), clock, &mut batch.effects);
        }
        Ok((Reply::OK, Some(ticket)))
    }

    /// Ends the effect of `CLIENT CACHING`, if tracking is on.
    pub(super) fn end_caching_exception(&mut self) {
        if let Some(tracking) = self.tracking_mut() {
            tracking.end_exception();
        }
    }

    /// Writes a push from the mailbox, if the connection still wants it and its user's ACL allows it.
    pub(super) fn write(&mut self, push: &Push, login: &Login, database: Database, outbox: &mut Outbox) {
        match push.kind {
            PushKind::Message if self.accepts_message(push, login, outbox) => outbox.write_message(push),
            PushKind::Message => {}
            PushKind::Invalidation { broadcast_in } => {
                let Some(tracking) = self.tracking_mut() else { return };
                write_invalidation(&push.reply, broadcast_in, login, outbox);
                tracking.wait_behind(outbox.queue.next_request());
            }
            PushKind::MonitorLine => monitor::write_line(&push.reply, login, database, outbox),
        }
    }

    /// Whether the connection should get this message. Closes the connection if its user has lost the permission for
    /// the subscription (rule P7, permissions for channels).
    fn accepts_message(&self, push: &Push, login: &Login, outbox: &mut Outbox) -> bool {
        let Some(interest) = &push.interest else { return true };
        if !self.0.as_ref().is_some_and(|recipient| recipient.subscriptions.contains(interest)) {
            return false;
        }
        if !login.may_subscribe(interest) {
            outbox.close(CloseState::AfterReplies);
            return false;
        }
        push.key.as_ref().is_none_or(|(database, key)| login.may_read(*database, key))
    }

    /// Ends all pushes, for `RESET` and at the end of the connection.
    pub(super) fn end(&mut self, port: &Port, client: &Client) {
        let Some(mut recipient) = self.0.take() else { return };
        if !recipient.subscriptions.is_empty() {
            recipient.subscriptions.end(port, client.id);
            client.labels.lock().subscriptions = recipient.subscriptions.counts();
        }
        if let Some(tracking) = recipient.tracking.take() {
            tracking.disable(port);
        }
        if recipient.is_monitor {
            port.pushes.monitors.remove(client.id);
            port.backend.call(|node, clock, _, effects| {
                node.subscriptions().remove_interests(&monitor::interest(), clock, effects)
            });
        }
        recipient.mailbox.close();
        client.gets_pushes.store(false, Ordering::Relaxed);
    }
}
