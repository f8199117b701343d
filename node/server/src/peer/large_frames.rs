//! Claims the memory for peers' large frames, each of which would otherwise take that of a value at the same time (rule
//! M7, room).
//!
//! The messages that would free memory may be behind the frame that needs it. So a long forward that doesn't fit is
//! skipped, and its sender repeats it. For any other frame the node sheds requests and refuses its clients' long
//! commands, and ends the stream if that fails.

use std::{io, time::Duration};

use futures::StreamExt;
use mizuya_cluster::{Shedding, membership::member::MemberName};
use mizuya_limits::Claim;
use mizuya_wire::peer::{Frame, LongForward};
use tokio::time::{Instant, sleep, timeout};

use super::frames::Frames;
use crate::engine::Engine;

const POLL: Duration = Duration::from_millis(2);
/// How long a frame waits before it is skipped, or requests are shed for it.
const PATIENCE: Duration = Duration::from_millis(250);
/// Longer than the peer of an earlier claim may take.
const MAX_WAIT: Duration = Shedding::STALL.saturating_mul(2);

/// Receives the next frame. `None` means that the stream has ended.
pub(super) async fn next_frame(frames: &mut Frames, from: &MemberName, engine: &Engine) -> io::Result<Option<Frame>> {
    let Some(frame) = read(frames).await else { return Ok(None) };
    let claim = if let Some(LongForward { id, bytes }) = frame.next {
        let Some(claim) = wait_for_claim(engine, usize::try_from(bytes).unwrap_or(usize::MAX)).await else {
            frames.codec_mut().skip_next();
            engine.call(|node, clock, _, _| node.peers().skipped(from, id, clock));
            return Ok(Some(frame));
        };
        claim
    } else if let Some(length) = frames.codec_mut().take_announced() {
        claim(engine, length).await?
    } else {
        return Ok(Some(frame));
    };
    let received = timeout(Shedding::STALL, read_claimed(frames)).await;
    // A peer that is paused must not hold up the others.
    drop(claim);
    Ok(match received {
        Ok(frame) => frame,
        Err(_) => read_claimed(frames).await,
    })
}

async fn read(frames: &mut Frames) -> Option<Frame> {
    frames.next().await?.ok()
}

async fn read_claimed(frames: &mut Frames) -> Option<Frame> {
    let frame = read(frames).await?;
    if frames.codec_mut().take_announced().is_some() { read(frames).await } else { Some(frame) }
}

/// Claims the memory for a message that can't be skipped. An error ends the stream, which frees all that is held for
/// its peer.
pub(super) async fn claim(engine: &Engine, bytes: usize) -> io::Result<Claim> {
    let end = Instant::now() + MAX_WAIT;
    let mut waiting = None;
    loop {
        if let Some(claim) = wait_for_claim(engine, bytes).await {
            return Ok(claim);
        }
        if Instant::now() >= end {
            tracing::warn!(bytes, "closing a peer's stream: its next message doesn't fit into the memory limit");
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        waiting.get_or_insert_with(|| engine.node().memory().room().count_waiting_stream());
        engine.call(|node, clock, _, effects| node.memory().shed_requests(clock, effects));
    }
}

async fn wait_for_claim(engine: &Engine, bytes: usize) -> Option<Claim> {
    let end = Instant::now() + PATIENCE;
    loop {
        let claim = engine.node().memory().room().claim(bytes);
        if claim.is_some() || Instant::now() >= end {
            return claim;
        }
        sleep(POLL).await;
    }
}
