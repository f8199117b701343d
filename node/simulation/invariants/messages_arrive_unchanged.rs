//! A message that is encoded as protobuf and decoded again is the message that was sent. Otherwise real nodes would run
//! another protocol than the simulated ones, for example because a decoder refuses a value that nodes do send.

use bytes::Bytes;
use mizuya_cluster::protocol::{codec, message::Message};
use mizuya_store::clock::Millis;
use mizuya_wire::peer as wire;
use prost::Message as _;

use crate::world::{Violation, convert_deadlines};

pub(crate) const NAME: &str = "messages_arrive_unchanged";

/// Milliseconds by which the decoder's clock is ahead, so that the codec must convert deadlines (rule W9, time left).
const CLOCK_OFFSET: u64 = 1_000_000;

/// Replaces a message that is sent at `now` with the result of encoding and decoding it, and compares the two.
pub(crate) fn round_trip(message: &mut Message, now: Millis) -> Option<Violation> {
    let bytes = Bytes::from(codec::to_wire(message.clone(), now).encode_to_vec());
    let mut decoded =
        match wire::Message::decode(bytes).map(|wire| codec::from_wire(wire, Millis(now.0 + CLOCK_OFFSET))) {
            Ok(Ok(Some(decoded))) => decoded,
            failure => return Some(Violation::new(NAME, format!("{failure:?} is the result of decoding {message:?}"))),
        };
    convert_deadlines(&mut decoded, |deadline| Millis(deadline.0.wrapping_sub(CLOCK_OFFSET)));
    let sent = std::mem::replace(message, decoded);
    (sent != *message).then(|| Violation::new(NAME, format!("{sent:?} arrives as {message:?}")))
}
