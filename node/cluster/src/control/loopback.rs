//! This member's messages to itself, by which it votes on its own proposals.

use std::collections::VecDeque;

use crate::{call::CallContext, membership::member::MemberName, protocol::message::Message};

/// Queues the messages that this member addresses to itself. They are handled after the current message or tick.
#[derive(Default)]
pub(super) struct Loopback {
    messages: VecDeque<Message>,
}

impl Loopback {
    /// Sends a message to a peer, or loops it back to this member.
    pub(super) fn deliver(&mut self, to: &MemberName, message: Message, cx: &mut CallContext<'_>) {
        if to == cx.own_name() {
            self.messages.push_back(message);
        } else {
            cx.send(to, message);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Message> {
        self.messages.pop_front()
    }
}
