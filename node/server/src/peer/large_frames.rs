//! Admits the large frames of all peers, each of which would otherwise take the memory of a value at the same time
//! (rule M7, room).

use futures::StreamExt;
use mizuya_cluster::Shedding;
use mizuya_limits::{Pool, Room};
use mizuya_wire::peer::Frame;
use tokio::time::timeout;

use super::frames::Frames;

/// The bytes of the frames that are being received.
#[derive(Clone, Default)]
pub(super) struct LargeFrames(Pool);

impl LargeFrames {
    /// Receives the next frame. `None` means that the stream has ended. Frames that exceed the room are received one
    /// at a time. They don't wait for free memory, because the confirmations that free it may be behind them.
    pub(super) async fn next(&self, frames: &mut Frames, room: &Room) -> Option<Frame> {
        let frame = frames.next().await?.ok()?;
        let Some(length) = frames.codec_mut().take_announced() else { return Some(frame) };
        let mut reservation = self.0.empty();
        if !reservation.try_grow(length, room.spare()) {
            reservation.overdraw(self.0.overdraft().await);
        }
        let received = timeout(Shedding::STALL, frames.next()).await;
        // A peer that is paused must not hold up the others.
        drop(reservation);
        match received {
            Ok(frame) => frame?.ok(),
            Err(_) => frames.next().await?.ok(),
        }
    }
}
