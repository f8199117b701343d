//! `PUBLISH` and `SPUBLISH` on the primary of the channel's partition, or of the script's (rules P1 to P4, pub/sub).

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{Access, command_table::CommandId, redis::pubsub::check_publish},
    resp::{Obstacle, Reply},
};

use super::admission::Requirements;
use crate::{
    call::CallContext,
    events::{AddressedEvent, MAX_PUBLISH_BACKLOG, PACED_BACKLOG, Recipients},
    protocol::{
        event::{Event, Publication},
        origin::Origin,
    },
    replica::PartitionCopy,
    requests::{Execution, RoutedCommand},
};

/// Estimated nanoseconds per message, without its patterns and bytes.
const MESSAGE_WORK: usize = 1000;
/// Estimated nanoseconds per delivery to one subscriber.
const SUBSCRIBER_WORK: usize = 100;
/// A publisher may be ahead of the delivery by about this many nanoseconds of work (rule P4, limits of pub/sub).
const PACED_WORK: usize = 20_000_000;

/// The result of queuing a message in its partition.
pub(super) struct Published {
    /// The number of subscribers.
    pub(crate) reply: Reply,
    recipients: Recipients,
    /// With a longer backlog than this, the reply is delayed.
    paced_backlog: usize,
}

#[cold]
pub(super) fn execute_publish(
    origin: &Origin,
    routed: RoutedCommand<'_>,
    deadline: Millis,
    cx: &mut CallContext<'_>,
) -> Execution {
    // A message is not stored, so its arguments need no memory.
    let requirements = Requirements { access: Access::Write, growth: None, args: &[], added: None };
    let mut copy = match requirements.admit(routed.partition, deadline, cx) {
        Ok(copy) => copy,
        Err(execution) => return execution,
    };
    let Published { reply, recipients, paced_backlog } = match publish(&mut copy, routed, cx) {
        Ok(published) => published,
        Err(error) => return Execution::Answered { reply: error, near_cache_ms: 0 },
    };
    let sequence = copy.last().sequence;
    let reply = if recipients.backlog() > paced_backlog {
        copy.events.interests.pace(origin.clone(), reply, recipients.catch_up(paced_backlog), cx.now());
        None
    } else {
        copy.answer_write(origin, reply, sequence, cx.now())
    };
    if reply.is_none() {
        cx.schedule_replication(&mut copy);
    }
    copy.release_events(cx.effects);
    Execution::of(reply)
}

/// Queues a message behind the partition's changes.
pub(super) fn publish(
    copy: &mut PartitionCopy,
    routed: RoutedCommand<'_>,
    cx: &mut CallContext<'_>,
) -> Result<Published, Reply> {
    let RoutedCommand { command, args, .. } = routed;
    check_publish(args)?;
    let message = Event::Message(Publication {
        channel: Bytes::copy_from_slice(args[1]),
        payload: Bytes::copy_from_slice(args[2]),
        is_sharded: command.id == CommandId::Spublish,
        key: None,
    });
    // The commit addresses the message again, so an attempt keeps it even without a subscriber.
    let unaddressed = copy.is_private().then(|| AddressedEvent::new(message.clone(), Recipients::default()));
    let addressing = copy.events.interests.address(message);
    cx.effects.work += MESSAGE_WORK + addressing.work + args[2].len() / 4;
    let reply = Reply::Integer(addressing.receivers as i64);
    let recipients = addressing.event.as_ref().map_or_default(|event| event.recipients.clone());
    if recipients.backlog() > MAX_PUBLISH_BACKLOG {
        return Err(Reply::not_executed(
            Obstacle::Overloaded,
            "messages are published faster than a node can deliver them; try again later",
        ));
    }
    copy.counts.commands += 1;
    let mut paced_backlog = PACED_BACKLOG;
    if let Some(event) = addressing.event.or(unaddressed) {
        let work = MESSAGE_WORK + addressing.work + SUBSCRIBER_WORK * addressing.receivers as usize;
        paced_backlog = paced_backlog.min(event.weight() * PACED_WORK.div_ceil(work));
        copy.announcer().queue_addressed(event);
    }
    Ok(Published { reply, recipients, paced_backlog })
}
