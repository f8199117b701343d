//! Locks on a node whose threads have read the clock at different times (rule X8, leases).

use mizuya_store::commands::request::{AttemptId, Call, CallAction, Request, Step, Transaction};

use super::*;
use crate::{
    protocol::{
        message::{Forward, Forwarded},
        origin::{FencingToken, RequestOptions},
    },
    replica::locks::LOCK_LEASE,
};

fn words(text: &'static str) -> Vec<Bytes> {
    text.split(' ').map(Bytes::from).collect()
}

impl Net {
    /// Node 0 gets a call of node 1's attempt. Returns whether it has executed the call.
    fn executes(&self, id: u64, partition: Partition, action: CallAction) -> bool {
        let (_, owner, generation) = &self.nodes[1];
        let attempt = AttemptId { owner: self.topology(0).named(owner).expect("a member").id.0, number: 1 };
        let forward = Forward {
            id,
            epoch: self.nodes[0].0.epoch(),
            hops: 1,
            partition,
            options: RequestOptions::default(),
            body: Request::Call(Box::new(Call { attempt, action })),
            connection: 2,
            token: FencingToken { owner: *generation, number: 0 },
            wants_near_cache: false,
            reply_credit: 1024,
            request: id,
        };
        self.inject(1, 0, Message::Forward(forward));
        let is_result =
            |outcome: &Forwarded| matches!(outcome, Forwarded::Reply { bytes, .. } if bytes.starts_with(b"*"));
        let messages = take_all(&self.nodes[0].0, owner, 1 << 20, self.clock);
        messages.iter().any(|message| matches!(message, Message::Forwarded { outcome, .. } if is_result(outcome)))
    }
}

#[test]
fn a_thread_with_an_older_time_does_not_renew_a_lock_that_a_write_has_passed() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 2);
    assert_eq!(net.set(0, partition), Reply::OK);
    let read = Step::Command(RequestOptions::default().database, words("GET key"));
    let read = Transaction { steps: vec![read], ..Transaction::default() };
    assert!(net.executes(1, partition, CallAction::Begin(read.clone())));
    let end = net.clock.now + LOCK_LEASE;
    net.until("the last tick of the lease", |net| end.since(net.clock.now) <= 20);

    let late = Clock { now: end, ..net.clock };
    let id = RequestId { connection: 1, request: 0, part: 0 };
    let mut effects = Effects::default();
    net.nodes[0].0.requests().submit(id, partition, &words("SET key value"), late, 1, &mut effects);
    while net.carry(&mut effects) > 0 {}
    let is_written = !effects.replies.is_empty();
    let is_renewed = net.executes(2, partition, CallAction::Run(read));
    assert!(!(is_written && is_renewed), "the attempt goes on with a value that was overwritten");

    let replies = [net.step(), net.step()].into_iter().flat_map(|effects| effects.replies);
    assert_eq!(replies.collect::<Vec<_>>(), [(id, Reply::OK)], "the write waits only for the next tick");
}
