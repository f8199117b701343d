//! Moves pushes from the connection's mailbox to its replies, and blocks commands until all members know the
//! connection's interests.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mizuya_cluster::{event::InterestTicket, multi::Output};
use mizuya_store::{
    clock::Millis,
    resp::{Reply, Sink},
};

use super::{CloseState, Session, subscriptions::Subscriptions, tracking_options::TrackingOptions};
use crate::client::{
    port::PortContext,
    pushes::{Mailbox, Push, PushKind},
};

/// Unread bytes beyond which pushes stay in the mailbox, where connections share them.
const PUSH_WINDOW: usize = 16 << 10;
/// A connection whose interests are not confirmed within this time is closed (rule E2, confirmed interests).
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a connection that gets pushes.
pub(super) struct PushState {
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) subscriptions: Subscriptions,
    pub(super) tracking: Option<TrackingOptions>,
    pub(super) is_monitor: bool,
}

/// The wait for an [`InterestTicket`].
pub(super) struct Confirmation {
    port: Arc<PortContext>,
    connection: u64,
    ticket: InterestTicket,
    pub(super) until: Millis,
}

impl Confirmation {
    pub(super) fn is_done(&self) -> bool {
        self.ticket <= self.port.engine.node().events().confirmed()
    }
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        self.port.pushes.cancel_confirmation(self.connection, self.ticket);
    }
}

impl Session {
    pub(super) fn push_state(&mut self) -> &mut PushState {
        self.deferred.pushes.get_or_insert_with(|| {
            let PortContext { engine, memory, pushes, .. } = &*self.port;
            self.client.gets_pushes.store(true, Ordering::Relaxed);
            let mailbox = Mailbox::new(self.client.id, engine.clone(), memory.clone(), pushes.closed_slow.clone());
            Box::new(PushState {
                mailbox: Arc::new(mailbox),
                subscriptions: Subscriptions::default(),
                tracking: None,
                is_monitor: false,
            })
        })
    }

    pub(super) fn mailbox(&mut self) -> Arc<Mailbox> {
        self.push_state().mailbox.clone()
    }

    /// Whether the connection has to wake for pushes while it is idle.
    #[inline]
    pub(in crate::client) fn gets_pushes(&self) -> bool {
        self.deferred.pushes.is_some()
    }

    /// Whether the idle timeout spares the connection (rule P6, subscribers in a roll).
    pub(in crate::client) fn stays_connected(&self) -> bool {
        self.is_subscribed() || self.is_monitor()
    }

    /// The reply and all later commands wait until every member has confirmed the ticket.
    pub(super) fn answer_when_confirmed(&mut self, reply: Reply, ticket: InterestTicket) {
        self.defer(Output::Reply(reply));
        let connection = self.client.id;
        self.port.pushes.await_confirmation(connection, ticket);
        let until = self.port.engine.clock().now + CONFIRMATION_TIMEOUT;
        self.wait_for_confirmation(Confirmation { port: self.port.clone(), connection, ticket, until });
    }

    /// A command with several steps may be in the middle of its reply (rule E7, order of pushes).
    fn can_buffer_pushes(&self, max_unread: usize) -> bool {
        self.accepts_commands() && self.unread_bytes() < max_unread
    }

    /// Whether [`Session::receive_pushes`] would take some.
    pub(super) fn has_pushes_to_take(&self) -> bool {
        let is_waiting = |state: &PushState| state.mailbox.queued_bytes() > 0;
        self.deferred.pushes.as_deref().is_some_and(is_waiting) && self.can_buffer_pushes(PUSH_WINDOW)
    }

    /// Takes as many pushes as the client is likely to read soon, or ends the connection if its mailbox was closed.
    #[cold]
    pub(super) fn receive_pushes(&mut self) {
        if self.deferred.pushes.as_ref().is_some_and(|state| state.mailbox.is_closed()) {
            self.close_state = CloseState::Broken;
        }
        self.take_pushes_up_to(PUSH_WINDOW);
    }

    /// Puts the waiting pushes before the replies to later commands.
    #[cold]
    pub(super) fn take_pushes(&mut self) {
        self.take_pushes_up_to(usize::MAX);
    }

    fn take_pushes_up_to(&mut self, max_unread: usize) {
        while self.can_buffer_pushes(max_unread)
            && let Some(push) = self.deferred.pushes.as_ref().and_then(|state| state.mailbox.pop())
        {
            match push.kind {
                PushKind::Message if self.accepts_push(&push) => self.write_message(&push),
                PushKind::Message => {}
                PushKind::Invalidation { broadcast_in } => self.write_invalidation(&push.reply, broadcast_in),
                PushKind::MonitorLine => self.write_monitor_line(&push.reply),
            }
        }
    }

    fn write_message(&mut self, push: &Push) {
        match push.encoded(self.protocol) {
            Some(encoded) if self.replies.is_empty() => self.output.put(encoded),
            _ => self.write_push(&push.reply),
        }
    }

    pub(super) fn write_push(&mut self, push: &Reply) {
        self.replies.push_shared(push, self.protocol, &mut self.output);
    }

    /// Ends the connection if its user has lost the permission for the subscription (rule P7, permissions for
    /// channels).
    fn accepts_push(&mut self, push: &Push) -> bool {
        let Some(interest) = &push.interest else { return true };
        if !self.deferred.pushes.as_ref().is_some_and(|state| state.subscriptions.contains(interest)) {
            return false;
        }
        if !self.login.may_subscribe(interest) {
            self.close_state = CloseState::AfterReplies;
            return false;
        }
        push.key.as_ref().is_none_or(|(database, key)| self.login.may_read(*database, key))
    }

    /// For `RESET`, and for the end of the connection.
    pub(super) fn end_pushes(&mut self) {
        self.end_subscriptions();
        self.end_tracking();
        self.end_monitor();
        if let Some(state) = self.deferred.pushes.take() {
            state.mailbox.close();
            self.client.gets_pushes.store(false, Ordering::Relaxed);
        }
    }
}
