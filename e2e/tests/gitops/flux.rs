//! Flux' kustomize-controller. Its source is a folder that is served over HTTP, as source-controller would do.

use anyhow::{Context, Result};
use mizuya_e2e::testbed::program::{go_module_folder, run_successfully};
use mizuya_e2e::testbed::{Scenario, Wait};
use mizuya_local_kubernetes::{hex, test_program};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::cell::Cell;
use std::fs;
use std::net::TcpListener;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_mins(5);
/// The kinds of Flux' sources, which its controller watches.
const SOURCES: [(&str, &str); 3] =
    [("GitRepository", "gitrepositories"), ("OCIRepository", "ocirepositories"), ("Bucket", "buckets")];

/// The definition of a kind of source, with as much of its schema as the controller needs.
fn source_crd(kind: &str, plural: &str) -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{plural}.source.toolkit.fluxcd.io") },
        "spec": {
            "group": "source.toolkit.fluxcd.io",
            "names": { "kind": kind, "plural": plural },
            "scope": "Namespaced",
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "subresources": { "status": {} },
                "schema": { "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } },
            }],
        },
    })
}

#[derive(Debug)]
pub(crate) struct Comparisons {
    pub(crate) unchanged: usize,
    pub(crate) corrected: usize,
}

pub(crate) struct Flux<'a> {
    scenario: &'a Scenario,
    files: TempDir,
    address: String,
    revision: Cell<u32>,
    _server: Child,
    controller: Child,
}

impl<'a> Flux<'a> {
    pub(crate) async fn start(scenario: &'a Scenario) -> Result<Self> {
        let program = tokio::task::spawn_blocking(|| test_program("kustomize-controller")).await??;
        for (kind, plural) in SOURCES {
            scenario
                .kubernetes
                .kubectl_with_input(&["apply", "--server-side", "-f", "-"], &source_crd(kind, plural).to_string())
                .await?;
        }
        let crd = go_module_folder("flux", "github.com/fluxcd/kustomize-controller")
            .await?
            .join("config/crd/bases/kustomize.toolkit.fluxcd.io_kustomizations.yaml");
        let crd = crd.to_str().context("the path is not UTF-8")?;
        scenario.kubernetes.kubectl(&["apply", "--server-side", "-f", crd]).await?;
        for crd in ["gitrepositories.source.toolkit.fluxcd.io", "kustomizations.kustomize.toolkit.fluxcd.io"] {
            scenario.kubernetes.kubectl(&["wait", "--for=condition=Established", &format!("crd/{crd}")]).await?;
        }
        let namespace = &scenario.namespace;
        let source = json!({
            "apiVersion": "source.toolkit.fluxcd.io/v1",
            "kind": "GitRepository",
            "metadata": { "name": "caches" },
            "spec": { "interval": "1h", "url": "https://example.com/caches" },
        });
        let kustomization = json!({
            "apiVersion": "kustomize.toolkit.fluxcd.io/v1",
            "kind": "Kustomization",
            "metadata": { "name": "caches" },
            "spec": {
                "interval": "1h",
                "path": "./",
                "prune": true,
                "wait": true,
                "timeout": "4m",
                "targetNamespace": namespace,
                "sourceRef": { "kind": "GitRepository", "name": "caches" },
            },
        });
        scenario.apply(&source.to_string()).await?;
        scenario.apply(&kustomization.to_string()).await?;

        let files = tempfile::tempdir()?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut server = Command::new("python3");
        server.args(["-m", "http.server", "--bind", "127.0.0.1", &address.port().to_string(), "--directory"]);
        server.arg(files.path()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let mut controller = Command::new(program);
        controller.args(["--watch-all-namespaces=false", "--metrics-addr=127.0.0.1:0", "--health-addr=127.0.0.1:0"]);
        controller.env("RUNTIME_NAMESPACE", namespace).env("KUBECONFIG", scenario.kubernetes.kubeconfig());
        let log = fs::File::create(files.path().join("controller.log"))?;
        controller.stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        Ok(Self {
            scenario,
            files,
            address: address.to_string(),
            revision: Cell::new(0),
            _server: server.spawn()?,
            controller: controller.spawn()?,
        })
    }

    /// Changes fields of the Kustomization's spec, such as the `interval` at which Flux looks for drift.
    pub(crate) async fn configure(&self, spec: &Value) -> Result<()> {
        let patch = json!({ "spec": spec }).to_string();
        self.scenario.kubectl(&["patch", "kustomization", "caches", "--type=merge", "-p", &patch]).await.map(drop)
    }

    /// Counts the objects that Flux found unchanged, and those that it had to write.
    pub(crate) fn comparisons(&self) -> Result<Comparisons> {
        let log = fs::read_to_string(self.files.path().join("controller.log"))?;
        let count = |result: &str| log.matches(&format!(":\"{result}\"")).count();
        Ok(Comparisons { unchanged: count("unchanged"), corrected: count("configured") })
    }

    /// Commits these files as the new content of the repository, and waits until Flux has applied them and found them
    /// healthy.
    pub(crate) async fn sync(&self, files: &[(&str, &str)]) -> Result<()> {
        self.revision.set(self.revision.get() + 1);
        let name = format!("{}.tar.gz", self.revision.get());
        let folder = tempfile::tempdir()?;
        for (file, content) in files {
            fs::write(folder.path().join(file), content)?;
        }
        let archive = self.files.path().join(&name);
        let mut tar = Command::new("tar");
        tar.arg("-czf").arg(&archive).arg("-C").arg(folder.path()).arg(".");
        run_successfully(tar, "").await?;
        let content = fs::read(&archive)?;
        let revision = format!("main@sha1:{:040}", self.revision.get());
        let status = json!({ "status": {
            "observedGeneration": 1,
            "artifact": {
                "path": name,
                "url": format!("http://{}/{name}", self.address),
                "revision": revision,
                "digest": format!("sha256:{}", hex(&Sha256::digest(&content))),
                "size": content.len(),
                "lastUpdateTime": "2026-01-01T00:00:00Z",
            },
            "conditions": [{
                "type": "Ready", "status": "True", "reason": "Succeeded", "message": "stored",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }],
        } });
        let patch = ["patch", "gitrepository", "caches", "--subresource=status", "--type=merge", "-p"];
        self.scenario.kubectl(&[&patch[..], &[&status.to_string()]].concat()).await?;
        let applied = async || {
            let object = self.scenario.kubectl(&["get", "kustomization", "caches", "-o", "json"]).await?;
            let object: Value = serde_json::from_str(&object)?;
            let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let ready = conditions.iter().any(|one| one["type"] == "Ready" && one["status"] == "True");
            Ok((ready && object["status"]["lastAppliedRevision"] == revision.as_str()).then_some(()))
        };
        let done = Wait::new("Flux to apply the files", LIMIT).by_polling(applied).await;
        done.with_context(|| fs::read_to_string(self.files.path().join("controller.log")).unwrap_or_default())
    }
}

impl Drop for Flux<'_> {
    /// Removes the controller's finalizer, which would keep the namespace from being deleted.
    fn drop(&mut self) {
        let _ = self.controller.start_kill();
        let kubernetes = &self.scenario.kubernetes;
        let mut kubectl = std::process::Command::new(kubernetes.kubectl_path());
        kubectl.args(["patch", "kustomization", "caches", "--namespace", &self.scenario.namespace, "--type=merge"]);
        kubectl.args(["-p", r#"{"metadata":{"finalizers":null}}"#]).env("KUBECONFIG", kubernetes.kubeconfig());
        let _ = kubectl.stdout(Stdio::null()).status();
    }
}
