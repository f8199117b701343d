//! Corrects TTLs for the time that changes wait for a throttle or a busy thread (rule W9, remaining time).
//!
//! A change carries its remaining TTL, which assumes that it arrives at once. While this member reads the stream
//! slowly, it estimates the sender's clock from the last message that didn't wait, and deducts the difference.

use std::time::Duration;

use mizuya_store::clock::Millis;

/// A stream that is read at full speed for this long has no backlog any more.
const DRAIN: Duration = Duration::from_secs(1);

/// Relates the clock of a stream's sender to this member's. The two have unrelated origins, so differences wrap.
#[derive(Default)]
pub(super) struct Lag {
    /// This member's time less the sender's, in the last message that has not waited behind a pause.
    offset: Option<u64>,
    drained_at: Millis,
}

impl Lag {
    pub(super) fn record_pause(&mut self, now: Millis) {
        self.drained_at = now + DRAIN;
    }

    /// Estimates what the sender's clock shows `now`, for a message that it stamped with `sent`. Never too late.
    pub(super) fn sender_time(&mut self, sent: Millis, received: Millis, now: Millis) -> Millis {
        let offset = received.0.wrapping_sub(sent.0);
        let has_waited = |least: &u64| received < self.drained_at && offset.wrapping_sub(*least).cast_signed() > 0;
        let offset = *self.offset.insert(self.offset.filter(has_waited).unwrap_or(offset));
        Millis(now.0.wrapping_sub(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_behind_a_pause_counts_whichever_clock_is_ahead() {
        for origin in [0, 1_000_000] {
            let mut lag = Lag::default();
            let sender_time = |lag: &mut Lag, sent: u64, received: u64, now: u64| {
                lag.sender_time(Millis(origin + sent), Millis(received), Millis(now)).0 - origin
            };
            assert_eq!(sender_time(&mut lag, 10, 500, 503), 13);
            lag.record_pause(Millis(8500));
            assert_eq!(sender_time(&mut lag, 20, 8500, 8500), 8010);
            // This message was faster than the first.
            assert_eq!(sender_time(&mut lag, 8120, 8600, 8600), 8120);
            // The sender's clock may have stood still.
            assert_eq!(sender_time(&mut lag, 8130, 20_000, 20_000), 8130);
        }
    }
}
