//! Estimates an origin's p99 latency, to detect when it hangs.

use std::time::Duration;

/// An origin counts as failed when its latency exceeds this multiple of its p99.
const TIMEOUT_FACTOR: f64 = 3.0;
/// Relative step size of the estimator.
const STEP: f64 = 0.1;

/// The estimated p99 latency in seconds. `None` before the first response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LatencyEstimate(Option<f64>);

impl LatencyEstimate {
    /// Records the latency of a response.
    pub(crate) fn took(&mut self, time: Duration) {
        let seconds = time.as_secs_f64();
        // A step up is 99 times a step down, so the estimate settles where 1 in 100 responses is slower.
        self.0 = Some(match self.0 {
            None => seconds,
            Some(p99) if seconds > p99 => (p99 * (1.0 + 0.99 * STEP)).max(0.001),
            Some(p99) => p99 * (1.0 - 0.01 * STEP),
        });
    }

    /// Returns how long to wait for a response. `before` is the latency of the previous response to the same request.
    pub(crate) fn response_timeout(self, before: Duration) -> Duration {
        Duration::from_secs_f64(self.0.unwrap_or_default().max(before.as_secs_f64()) * TIMEOUT_FACTOR)
    }
}
