//! Ends the attempts that have written. The owner repeats each `Commit` until it is applied, and a primary whose lease
//! has run out asks the owner for its decision (rule X4, commits; rule X8, leases).

use std::sync::Arc;

use mizuya_store::{
    commands::request::{AttemptId, Call, CallAction, Request},
    partition::Partition,
};

use super::Requests;
use crate::{
    call::CallContext,
    membership::member::{MemberId, MemberName},
    protocol::{
        message::Message,
        origin::{Origin, ReplySlot},
    },
    task_resources::attempts::{Commit, DueCall},
};

impl Requests {
    /// Sends a commit's calls, until each has ended or has to wait.
    pub(crate) fn send_commit(&self, commit: &Commit, cx: &mut CallContext<'_>) {
        loop {
            let calls = commit.advance(cx.now());
            if calls.is_empty() {
                return;
            }
            for call in calls {
                self.submit_call(call, cx);
            }
        }
    }

    /// Asks an attempt's owner to release it.
    pub(crate) fn inquire(&self, partition: Partition, attempt: AttemptId, cx: &mut CallContext<'_>) {
        match owner_of(attempt, cx) {
            Some(owner) if owner != *cx.own_name() => cx.send(&owner, Message::Inquiry { partition, attempt }),
            _ => self.receive_inquiry(partition, attempt, cx),
        }
    }

    /// Aborts an attempt of this member, unless it is committing.
    pub(crate) fn receive_inquiry(&self, partition: Partition, attempt: AttemptId, cx: &mut CallContext<'_>) {
        if owner_of(attempt, cx).as_ref() == Some(cx.own_name())
            && cx.shared.partitions.has(partition)
            && cx.shared.task_resources.attempts.end(attempt)
        {
            let call = Call { attempt, action: CallAction::Release };
            self.submit_call(DueCall { partition, call, reply: Arc::new(ReplySlot::default()) }, cx);
        }
    }

    fn submit_call(&self, due: DueCall, cx: &mut CallContext<'_>) {
        let DueCall { partition, call, reply } = due;
        let request = self.envelope(Origin::Node(reply), partition, Request::Call(Box::new(call)), cx.clock);
        self.serve_in_order(request, cx);
    }
}

fn owner_of(attempt: AttemptId, cx: &CallContext<'_>) -> Option<MemberName> {
    Some(cx.shared.view.routing().topology.as_ref()?.member(MemberId(attempt.owner))?.name.clone())
}
