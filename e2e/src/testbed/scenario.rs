//! The harness of each test: its own namespace, a health check at the end, and diagnostics on failure.

use super::cache::Cache;
use super::health::require_health;
use super::kubernetes::Kubernetes;
use super::operator;
use super::program::{built_programs, run};
use super::wait::Wait;
use crate::source_tree;
use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use kube::runtime::watcher;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::process::Command;

/// Label of all namespaces that tests create. Cleanup uses it to find the leftovers of a killed run.
const LABEL: &str = "e2e.mizuya.dev/scenario";
/// The last lines of a pod's log, which are kept when a test fails.
const LOG_LINES: &str = "--tail=400";
/// How many warnings and errors of these logs are also printed.
const PRINTED_WARNINGS: usize = 20;

pub struct Scenario {
    /// The cluster, which other tests use at the same time.
    pub kubernetes: Kubernetes,
    /// Only this test uses it. It is deleted when the test ends.
    pub namespace: String,
    start: Instant,
    /// The signs of bad health that the final health check ignores. `None` skips the check.
    accepted: Mutex<Option<BTreeSet<&'static str>>>,
}

/// Runs a test in its own namespace. Panics if the test fails or takes longer than `limit`, with the path of a file
/// that has the objects, events and logs.
pub fn scenario(name: &str, limit: Duration, body: impl AsyncFnOnce(&Scenario) -> Result<()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(run_scenario(name, limit, body)),
        Err(error) => Err(error.into()),
    };
    if let Err(error) = result {
        panic!("{name}: {error:#}");
    }
}

/// Runs the body of a [`scenario`]. A test that needs a second namespace calls this inside its own.
pub async fn run_scenario(name: &str, limit: Duration, body: impl AsyncFnOnce(&Scenario) -> Result<()>) -> Result<()> {
    let kubernetes = Kubernetes::connect().await?;
    operator::require_installed(&kubernetes).await?;
    let namespace = create_namespace(&kubernetes, name).await?;
    let scenario =
        Scenario { kubernetes, namespace, start: Instant::now(), accepted: Mutex::new(Some(BTreeSet::new())) };
    let ended = tokio::time::timeout(limit, body(&scenario)).await;
    let result = ended.unwrap_or_else(|_| Err(anyhow!("not finished in {} s", limit.as_secs())));
    let result = match result {
        Ok(()) => scenario.require_health().await,
        failed => failed,
    };
    scenario.log(if result.is_ok() { "passed" } else { "FAILED" });
    let result = match result {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(scenario.write_diagnostics(name).await)),
    };
    // The next test doesn't have to wait until the namespace is deleted.
    let namespaces: Api<Namespace> = Api::all(scenario.kubernetes.client.clone());
    let removed = namespaces.delete(&scenario.namespace, &DeleteParams::background()).await;
    result.and(removed.map(drop).context("can't remove the test's namespace"))
}

async fn create_namespace(kubernetes: &Kubernetes, name: &str) -> Result<String> {
    let namespace: Namespace = serde_json::from_value(json!({
        "metadata": {
            "generateName": format!("{name}-"),
            "labels": { LABEL: name, "pod-security.kubernetes.io/enforce": "restricted" },
        },
    }))?;
    let namespaces: Api<Namespace> = Api::all(kubernetes.client.clone());
    let created = namespaces.create(&PostParams::default(), &namespace).await?;
    created.metadata.name.context("the new namespace has no name")
}

impl Scenario {
    /// A CacheCluster in the test's namespace. The test creates it with [`Cache::apply`].
    pub fn cache(&self, name: &str) -> Cache {
        Cache::named(&self.kubernetes, &self.namespace, name)
    }

    /// Applies a manifest in the test's namespace.
    pub async fn apply(&self, manifest: &str) -> Result<String> {
        self.kubernetes.kubectl_with_input(&["apply", "--namespace", &self.namespace, "-f", "-"], manifest).await
    }

    /// Creates or updates a Secret in the test's namespace. Returns its `resourceVersion`.
    pub async fn apply_secret(&self, name: &str, data: Value) -> Result<String> {
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name }, "stringData": data });
        self.apply(&secret.to_string()).await?;
        self.kubectl(&["get", "secret", name, "--output=jsonpath={.metadata.resourceVersion}"]).await
    }

    /// Makes the final health check ignore signs that the test causes on purpose: condition types, problem codes, or
    /// metrics that an alert checks.
    pub fn ends_with(&self, signs: &[&'static str]) {
        let mut accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        accepted.iter_mut().for_each(|accepted| accepted.extend(signs));
    }

    /// Skips the final health check, for a test that leaves a broken cache behind.
    pub fn ends_with_a_broken_cache(&self) {
        *self.accepted.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// The check that every scenario ends with.
    pub async fn require_health(&self) -> Result<()> {
        let accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match accepted {
            Some(accepted) => require_health(&self.kubernetes, &self.namespace, &accepted).await,
            None => Ok(()),
        }
    }

    /// Runs kubectl in the test's namespace.
    pub async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let namespaced: Vec<&str> = [&["--namespace", self.namespace.as_str()], arguments].concat();
        self.kubernetes.kubectl(&namespaced).await
    }

    /// Returns `kubectl mizuya VERB` of this source tree for the test's namespace.
    pub fn plugin(&self, verb: &str) -> Result<Command> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([built_programs()?].into_iter().chain(std::env::split_paths(&path)))?;
        let mut kubectl = self.kubernetes.kubectl_command(&["mizuya", verb, "--namespace", &self.namespace]);
        kubectl.env("PATH", path);
        Ok(kubectl)
    }

    /// Prints a line with the test's namespace and the time since its start.
    pub fn log(&self, text: impl std::fmt::Display) {
        println!("[{} {:.1} s] {text}", self.namespace, self.start.elapsed().as_secs_f64());
    }

    /// Waits for an event of a CacheCluster. `wanted` gets each one as `reason: message`.
    pub async fn wait_for_event(&self, limit: Duration, wanted: impl Fn(&str) -> bool) -> Result<()> {
        let events: Api<Event> = Api::namespaced(self.kubernetes.client.clone(), &self.namespace);
        let found = Wait::new("an event", limit)
            .for_objects(events, watcher::Config::default(), |events| {
                let ours = events
                    .values()
                    .filter(|event| event.regarding.as_ref().and_then(|of| of.kind.as_deref()) == Some("CacheCluster"));
                let texts = ours.map(|event| {
                    format!("{}: {}", event.reason.clone().unwrap_or_default(), event.note.clone().unwrap_or_default())
                });
                Ok(texts.into_iter().find(|text| wanted(text)))
            })
            .await?;
        self.log(format!("event: {found}"));
        Ok(())
    }

    /// Writes objects, events and logs to a file, prints the first warnings, and returns a sentence with its path.
    async fn write_diagnostics(&self, name: &str) -> String {
        let mut text = String::new();
        let namespace = ["--namespace", self.namespace.as_str()];
        self.append_output(&mut text, &[&["get", "cacheclusters", "-o", "yaml"], &namespace[..]].concat()).await;
        let kinds = "all,configmaps,poddisruptionbudgets,endpointslices";
        self.append_output(&mut text, &[&["get", kinds, "-o", "wide"], &namespace[..]].concat()).await;
        self.append_output(&mut text, &[&["get", "events", "--sort-by=.lastTimestamp"], &namespace[..]].concat()).await;
        self.append_output(&mut text, &[&["describe", "pods"], &namespace[..]].concat()).await;
        for pod in self.cache_pods().await {
            for previous in ["--previous=false", "--previous=true"] {
                self.append_output(&mut text, &[&["logs", pod.as_str(), previous, LOG_LINES], &namespace[..]].concat())
                    .await;
            }
        }
        // A CI job may keep only its output. The operator's log is mostly about other tests.
        for line in text.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).take(PRINTED_WARNINGS) {
            self.log(line);
        }
        let selector = format!("--selector={}", operator::PODS);
        let operator = ["logs", &selector, "--prefix", LOG_LINES];
        self.append_output(&mut text, &[&operator[..], &["--namespace", operator::NAMESPACE]].concat()).await;
        let folder = source_tree().join("target/e2e");
        let file = folder.join(format!("{name}.txt"));
        match std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&file, text)) {
            Ok(()) => format!("objects, events and logs are in {}", file.display()),
            Err(error) => format!("can't write {}: {error}", file.display()),
        }
    }

    async fn cache_pods(&self) -> Vec<String> {
        let names = self.kubectl(&["get", "pods", "-o", "name"]).await.unwrap_or_default();
        names.lines().map(str::to_owned).collect()
    }

    async fn append_output(&self, text: &mut String, arguments: &[&str]) {
        let _ = writeln!(text, "\n=== kubectl {}", arguments.join(" "));
        match run(self.kubernetes.kubectl_command(arguments), "").await {
            Ok(output) => text.extend([output.stdout, output.stderr]),
            Err(error) => drop(writeln!(text, "{error:#}")),
        }
    }
}
