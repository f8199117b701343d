//! KEDA's operator and metrics adapter, and a Prometheus that scrapes our operator. They run beside the local cluster.

use anyhow::{Context, Result};
use mizuya_e2e::testbed::authority::Authority;
use mizuya_e2e::testbed::program::go_module_folder;
use mizuya_e2e::testbed::{Scenario, operator};
use mizuya_local_kubernetes::test_program;
use serde_json::json;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use tempfile::TempDir;
use tokio::process::{Child, Command};

const API: &str = "v1beta1.external.metrics.k8s.io";
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(crate) struct Keda<'a> {
    scenario: &'a Scenario,
    files: TempDir,
    pub(crate) prometheus: SocketAddr,
    processes: Vec<Child>,
}

fn free_address(ip: IpAddr) -> Result<SocketAddr> {
    Ok(TcpListener::bind((ip, 0))?.local_addr()?)
}

impl<'a> Keda<'a> {
    pub(crate) async fn start(scenario: &'a Scenario) -> Result<Self> {
        let operator = tokio::task::spawn_blocking(|| test_program("keda-operator")).await??;
        let crds = go_module_folder("keda", "github.com/kedacore/keda/v2").await?.join("config/crd/bases");
        let crds = crds.to_str().context("the path is not UTF-8")?;
        scenario.kubernetes.kubectl(&["apply", "--server-side", "-f", crds]).await?;
        scenario.kubernetes.kubectl(&["wait", "--for=condition=Established", "-f", crds]).await?;
        let mut keda =
            Self { scenario, files: tempfile::tempdir()?, prometheus: free_address(LOCALHOST)?, processes: Vec::new() };
        keda.start_prometheus().await?;

        // Both programs authenticate to each other with this certificate.
        let authority = Authority::new()?;
        let signed = authority.sign("localhost")?;
        let folder = keda.files.path().to_owned();
        fs::write(folder.join("ca.crt"), authority.pem())?;
        for name in ["tls.crt", "tls.key"] {
            fs::write(folder.join(name), signed[name].as_str().context("a certificate is text")?)?;
        }
        let folder = folder.display();
        let grpc = free_address(LOCALHOST)?.port();
        let flags = format!(
            "--cert-dir={folder} --metrics-service-bind-address=localhost:{grpc} --metrics-bind-address=0 \
             --health-probe-bind-address=0"
        );
        keda.spawn(&operator, &flags)?;
        let adapter = free_address(scenario.kubernetes.host_address()?)?;
        let kubeconfig = scenario.kubernetes.kubeconfig().display();
        let flags = format!(
            "--cert-dir={folder} --metrics-service-address=localhost:{grpc} --secure-port={} --port={} \
             --lister-kubeconfig={kubeconfig} --authentication-kubeconfig={kubeconfig} \
             --authorization-kubeconfig={kubeconfig}",
            adapter.port(),
            free_address(LOCALHOST)?.port()
        );
        keda.spawn(&test_program("keda-adapter")?, &flags)?;
        keda.register(adapter).await?;
        Ok(keda)
    }

    async fn start_prometheus(&mut self) -> Result<()> {
        let selector = format!("--selector={}", operator::PODS);
        let get = ["get", "pods", "--namespace", operator::NAMESPACE, &selector, "-o=jsonpath={..status.podIP}"];
        let addresses = self.scenario.kubernetes.kubectl(&get).await?;
        let targets: Vec<String> = addresses.split_whitespace().map(|ip| format!("{ip}:8080")).collect();
        let job = json!({ "job_name": "mizuya", "scrape_interval": "2s", "static_configs": [{ "targets": targets }] });
        fs::write(self.files.path().join("prometheus.yml"), json!({ "scrape_configs": [job] }).to_string())?;
        let flags =
            format!("--config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address={}", self.prometheus);
        self.spawn(Path::new("prometheus"), &flags)
    }

    fn spawn(&mut self, program: &Path, flags: &str) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.files.path().join("log"))?;
        let mut command = Command::new(program);
        command.args(flags.split(' ')).current_dir(self.files.path()).stdout(log.try_clone()?).stderr(log);
        for variable in ["WATCH_NAMESPACE", "POD_NAMESPACE", "KEDA_CLUSTER_OBJECT_NAMESPACE"] {
            command.env(variable, &self.scenario.namespace);
        }
        command.env("KUBECONFIG", self.scenario.kubernetes.kubeconfig()).kill_on_drop(true);
        self.processes.push(command.spawn().with_context(|| format!("can't start {}", program.display()))?);
        Ok(())
    }

    /// Lets the API server send requests for external metrics to the adapter.
    async fn register(&self, adapter: SocketAddr) -> Result<()> {
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "keda" },
            "spec": { "ports": [{ "port": 443, "targetPort": adapter.port() }] },
        });
        let endpoints = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": { "name": "keda", "labels": { "kubernetes.io/service-name": "keda" } },
            "addressType": "IPv4",
            "ports": [{ "port": adapter.port() }],
            "endpoints": [{ "addresses": [adapter.ip()], "conditions": { "ready": true } }],
        });
        let api = json!({
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": { "name": API },
            "spec": {
                "group": "external.metrics.k8s.io",
                "version": "v1beta1",
                "groupPriorityMinimum": 100,
                "versionPriority": 100,
                "insecureSkipTLSVerify": true,
                "service": { "name": "keda", "namespace": self.scenario.namespace },
            },
        });
        for object in [service, endpoints] {
            self.scenario.apply(&object.to_string()).await?;
        }
        self.scenario.kubernetes.kubectl_with_input(&["apply", "-f", "-"], &api.to_string()).await.map(drop)
    }

    /// Removes KEDA's finalizers and the `APIService` of the stopped adapter, which would block the deletion of
    /// namespaces. Adds the programs' log to an error in `result`.
    pub(crate) async fn stop(self, result: Result<()>) -> Result<()> {
        let deleted = self.scenario.kubectl(&["delete", "scaledobjects", "--all", "--timeout=30s"]).await;
        self.scenario.kubernetes.kubectl(&["delete", "apiservice", API, "--ignore-not-found"]).await?;
        result
            .and(deleted.map(drop))
            .with_context(|| fs::read_to_string(self.files.path().join("log")).unwrap_or_default())
    }
}
