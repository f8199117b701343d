//! `make loads`: clients read rows through `spec.postgres.loads` while the rows change and parts of the system fail. A
//! checker outside of the cache verifies `maxAge`, and PostgreSQL counts queries and connections.

mod faults;
mod run;
mod workload;

use anyhow::{Context, Result};
use mizuya_e2e::testbed::scenario;
use std::time::Duration;

const LIMIT: Duration = Duration::from_hours(2);

/// Reads a parameter from the environment.
fn parameter(name: &str, default: u32) -> Result<u32> {
    let given = std::env::var(name).ok().filter(|text| !text.is_empty());
    given.map_or(Ok(default), |text| text.parse().with_context(|| format!("{name} must be a number")))
}

#[test]
fn no_read_is_older_than_max_age_and_connections_stay_within_the_status() {
    scenario("loads-under-faults", LIMIT, async |scenario| {
        let size =
            workload::Size { changes_per_second: parameter("CHANGES", 1000)?, readers: parameter("READERS", 200)? };
        let options = run::Options {
            size,
            max_age: Some(Duration::from_secs(parameter("MAX_AGE", 1)?.into())).filter(|age| !age.is_zero()),
            phase: Duration::from_secs(parameter("PHASE", 20)?.into()),
            nodes: parameter("NODES", 9)?,
            only: std::env::var("ONLY").unwrap_or_default(),
        };
        run::check(scenario, &options).await
    });
}
