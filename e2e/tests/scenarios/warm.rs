//! Runs `kubectl mizuya warm` for the scenarios of loads and origins.

use anyhow::Result;
use mizuya_e2e::testbed::Scenario;
use mizuya_e2e::testbed::program::run_successfully;

/// Runs the plugin as users do, and returns what it prints.
pub(crate) async fn warm(scenario: &Scenario, arguments: &[&str]) -> Result<String> {
    let mut kubectl = scenario.plugin("warm")?;
    kubectl.args(arguments);
    run_successfully(kubectl, "").await
}
