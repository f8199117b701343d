//! Progress output and rate limiting for a long run.

use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct WarmProgress {
    next: Instant,
    shown: Instant,
    /// Maximum keys per second.
    rate: u32,
    done: u64,
    /// The total number of keys, if known.
    of: Option<u64>,
}

impl WarmProgress {
    pub(super) fn new(rate: u32, of: Option<u64>) -> Self {
        let now = Instant::now();
        Self { next: now, shown: now, rate, done: 0, of }
    }

    /// Records finished keys, prints the progress every `INTERVAL`, and returns the time from which the rate limit
    /// allows the next batch.
    pub(super) fn add(&mut self, keys: usize) -> Instant {
        self.done += keys as u64;
        if self.shown.elapsed() >= INTERVAL {
            let of = self.of.map_or_default(|all| format!(" of {all}"));
            eprintln!("{}{of} keys", self.done);
            self.shown = Instant::now();
        }
        // Unused time does not accumulate, so a stall is not followed by a burst.
        self.next = self.next.max(Instant::now()) + Duration::from_secs(1) * keys as u32 / self.rate;
        self.next
    }
}
