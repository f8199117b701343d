//! Claims the memory for peers' large frames, each of which would otherwise take that of a value at the same time (rule
//! M7, room).

use std::{io, time::Duration};

use futures::StreamExt;
use mizuya_cluster::Shedding;
use mizuya_limits::{Claim, Room};
use mizuya_wire::peer::Frame;
use tokio::time::{Instant, sleep, timeout};

use super::frames::Frames;

const POLL: Duration = Duration::from_millis(2);
/// Longer than the peer of an earlier claim may take.
const MAX_WAIT: Duration = Shedding::STALL.saturating_mul(2);

/// Receives the next frame. `None` means that the stream has ended.
pub(super) async fn next_frame(frames: &mut Frames, room: &Room) -> io::Result<Option<Frame>> {
    let Some(Ok(frame)) = frames.next().await else { return Ok(None) };
    let Some(length) = frames.codec_mut().take_announced() else { return Ok(Some(frame)) };
    let claim = claim(room, length).await?;
    let received = timeout(Shedding::STALL, frames.next()).await;
    // A peer that is paused must not hold up the others.
    drop(claim);
    let frame = match received {
        Ok(frame) => frame,
        Err(_) => frames.next().await,
    };
    Ok(frame.and_then(Result::ok))
}

/// Waits for a claim. The messages that would free the memory may be behind the one that needs it. So after a while the
/// stream has to end, which frees all that is held for its peer.
pub(super) async fn claim(room: &Room, bytes: usize) -> io::Result<Claim> {
    let end = Instant::now() + MAX_WAIT;
    loop {
        if let Some(claim) = room.claim(bytes) {
            return Ok(claim);
        }
        if Instant::now() >= end {
            tracing::warn!(bytes, "closing a peer's stream: its next message doesn't fit into the memory limit");
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        sleep(POLL).await;
    }
}
