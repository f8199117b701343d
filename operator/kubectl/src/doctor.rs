//! `kubectl mizuya doctor`.

use std::{process::ExitCode, time::Duration};

use anyhow::Result;
use clap::Args;
use mizuya_wire::wording::counted;
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    cache::{ActivityReader, Cache, CacheName},
    diagnosis::{
        diagnose,
        finding::{Finding, Severity, prioritize},
        keys,
    },
    kubernetes::{Kubernetes, duration},
    login::LoginFlags,
    output::{self, Format, Tone, error_line},
    snapshot::Snapshot,
};

/// The exit status if there is an error or a warning.
const UNHEALTHY: u8 = 2;

const EXAMPLES: &str = "Examples:
  kubectl mizuya doctor sessions
  kubectl mizuya doctor sessions --interval 1m   # for a cache with little traffic
  kubectl mizuya doctor -o json | jq '.findings[].code'";

/// Find out what is wrong with a cache, and how to fix it.
///
/// Checks the spec, the pods, the network between them, quorum and copies, memory, refused values and error replies,
/// and why reads miss. Changes nothing. The exit status is 2 if there is an error or a warning.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// How long to watch the traffic, to tell current faults from past ones
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    interval: Duration,
    #[command(flatten)]
    login: LoginFlags,
}

#[derive(Serialize)]
struct Diagnosis {
    name: String,
    namespace: String,
    findings: Vec<Finding>,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<ExitCode> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?.with_login(&arguments.login);
    let mut reader = ActivityReader::default();
    // First, so that a refused login is not counted as a current fault of the clients.
    let earlier_activity = reader.read(&cache).await;
    let earlier = Snapshot::take(&cache).await?;
    let findings = if earlier.pods.iter().any(|pod| pod.state.ready) {
        sleep(arguments.interval).await;
        let cache = Cache::find(kubernetes, Some(&cache.id.name)).await?.with_login(&arguments.login);
        let now = Snapshot::take(&cache).await?;
        let mut findings = diagnose(&now, Some(&earlier));
        let of_keys = async {
            let earlier = earlier_activity?;
            anyhow::Ok(keys::findings(&reader.read(&cache).await?, &earlier, &now))
        };
        findings.extend(of_keys.await.unwrap_or_else(|error| {
            let cause = format!("prefixes, keys and slow commands were not checked: {}", error_line(&error));
            vec![Finding::new(Severity::Note, "KeysNotChecked", cause)]
        }));
        prioritize(findings)
    } else {
        diagnose(&earlier, None)
    };
    let is_healthy = findings.iter().all(|finding| finding.severity == Severity::Note);
    output::print(format, &Diagnosis { name: cache.id.name, namespace: cache.id.namespace, findings }, text)?;
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::from(UNHEALTHY) })
}

fn text(verdict: &Diagnosis) -> String {
    let count = |severity| verdict.findings.iter().filter(|finding| finding.severity == severity).count() as u64;
    let summary = match (count(Severity::Error), count(Severity::Warning)) {
        (0, 0) => Tone::Good.paint("no errors or warnings"),
        (errors, warnings) => format!("{}, {}", counted(errors, "error"), counted(warnings, "warning")),
    };
    let findings: String = verdict.findings.iter().map(|finding| finding.text() + "\n").collect();
    format!("{findings}{}/{}: {summary}\n", verdict.namespace, verdict.name)
}
