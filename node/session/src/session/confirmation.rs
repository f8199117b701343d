//! Holds a reply back until all members know the connection's interests (rule E2, confirmed interests).

use std::{sync::Arc, time::Duration};

use mizuya_cluster::protocol::event::InterestTicket;
use mizuya_store::{clock::Millis, resp::Reply};

use crate::port::Port;

/// A connection whose interests are not confirmed within this time is closed (rule E2, confirmed interests).
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout is at least this many suspicion times. A silent stream between two non-voters times out after two, and
/// only then does a relay replace it.
const SUSPICION_TIMES: u32 = 3;

/// The reply to a command that may change the events that members send to this node. With a ticket, the reply and all
/// later commands wait until every member has confirmed it.
pub(super) type InterestReply = Result<(Reply, Option<InterestTicket>), Reply>;

/// The wait for an [`InterestTicket`].
pub(super) struct Confirmation {
    port: Arc<Port>,
    connection: u64,
    ticket: InterestTicket,
    pub(super) until: Millis,
}

impl Confirmation {
    /// Registers the connection to be woken when the ticket is confirmed.
    pub(super) fn new(port: Arc<Port>, connection: u64, ticket: InterestTicket) -> Self {
        port.pushes.await_confirmation(connection, ticket);
        let until =
            port.backend.clock().now + CONFIRMATION_TIMEOUT.max(port.backend.timing().suspicion * SUSPICION_TIMES);
        Self { port, connection, ticket, until }
    }

    pub(super) fn is_done(&self) -> bool {
        self.ticket <= self.port.backend.node().events().confirmed()
    }
}

impl Drop for Confirmation {
    fn drop(&mut self) {
        self.port.pushes.cancel_confirmation(self.connection, self.ticket);
    }
}
