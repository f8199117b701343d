//! A namespace that denies all connections by default, while kube-network-policies enforces the NetworkPolicies.
//!
//! Connections of this machine are exempt, as those of a kubelet are. So clients and servers run in the network
//! namespaces of pods.

use anyhow::{Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, CLIENT_PORT, READY_LIMIT};
use mizuya_e2e::testbed::idle_pod::IdlePod;
use mizuya_e2e::testbed::program::run;
use mizuya_e2e::testbed::{Cache, Kubernetes, Postgres, Scenario, Wait, scenario};
use mizuya_local_kubernetes::test_program;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
/// How long a policy may take to have an effect.
const POLICY_LIMIT: Duration = Duration::from_mins(1);
/// A connection that isn't open after this many seconds counts as dropped.
const CONNECT_SECONDS: &str = "2";
const PEER_PORT: u16 = 3322;
const METRICS_PORT: u16 = 8080;
/// Where the cache serves the origin.
const ORIGIN_PORT: u16 = 8090;
/// The port of the origin's pod. Its Service has port 80, but network policies match the pod's port.
const SERVER_PORT: u16 = 8000;

#[test]
fn network_policies_let_a_cache_work_under_default_deny_and_admit_only_its_clients() {
    let engine = test_program("network-policies").expect("kube-network-policies builds");
    scenario("default-deny", LIMIT, async |scenario| {
        let kubernetes = &scenario.kubernetes;
        let mut engine = std::process::Command::new(engine);
        engine.arg(kubernetes.kubeconfig()).stdin(Stdio::piped());
        let _enforcement = Enforcement(engine.spawn()?);
        let other = format!("{}-other", scenario.namespace);
        kubernetes.kubectl(&["create", "namespace", &other]).await?;
        let result = under_default_deny(scenario, &other).await;
        kubernetes.kubectl(&["delete", "namespace", &other, "--wait=false"]).await?;
        result
    });
}

async fn under_default_deny(scenario: &Scenario, other_namespace: &str) -> Result<()> {
    let kubernetes = &scenario.kubernetes;
    scenario.apply(&policy("deny-all", &json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] }))).await?;
    let neighbour = Application::start(kubernetes, &scenario.namespace).await?;
    let stranger = Application::start(kubernetes, other_namespace).await?;
    let _origin = stranger.serve_http().await?;
    let database = Postgres::start().await?;
    let host = kubernetes.host_address()?;
    scenario.apply_secret("database", database.admit_pods(host).await?).await?;
    let tables = "CREATE TABLE product (id bigint PRIMARY KEY); ALTER TABLE product OWNER TO shop";
    let client = database.connect().await?;
    client.batch_execute(tables).await?;
    client.batch_execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'").await?;
    client.batch_execute("SELECT pg_reload_conf()").await?;

    // Control: without these two checks, the test would also pass if no policy were enforced.
    let postgres = SocketAddr::new(host, database.port);
    stranger.wait_for(Connections::Accepted, postgres).await?;
    neighbour.wait_for(Connections::Dropped, postgres).await?;
    let application = json!({ "podSelector": { "matchLabels": { "app": IdlePod::NAME } }, "egress": [{}] });
    scenario.apply(&policy("application", &application)).await?;

    let cache = scenario.cache("guarded");
    let url = format!("http://{}.{other_namespace}.svc", IdlePod::NAME);
    let tables = json!([{ "name": "product", "keys": ["product:{id}"] }]);
    let spec = json!({
        "replicas": 3,
        "origins": [{ "name": "shop", "port": ORIGIN_PORT, "url": url }],
        "postgres": { "secretName": "database", "invalidation": { "tables": tables } },
    });
    cache.apply(&Ballast::spec(spec)).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    cache.wait_for_condition("InvalidationReady", "True", READY_LIMIT).await?;
    let _ballast = Ballast::start(&cache).await?;
    let load = RecordedLoad::start(&cache, Retries::Off).await?;

    let service = cache.service_address().await?;
    let page = neighbour.get(SocketAddr::new(service.ip(), ORIGIN_PORT), "/").await?;
    ensure!(page.contains("Directory listing"), "the cache doesn't reach its origin: {page}");
    let mut connection = Connection::open(service).await?;
    connection.call(&["SET", "product:1", "old"]).await?;
    client.batch_execute("INSERT INTO product VALUES (1)").await?;
    let is_gone = async || Ok(connection.get("product:1").await?.is_none().then_some(()));
    Wait::new("the key to be invalidated", POLICY_LIMIT).by_polling(is_gone).await?;
    scrape_every_pod(scenario, &cache, &stranger).await?;

    admit_clients(&cache, &neighbour, &stranger).await?;
    let outcome = load.finish(&cache).await?;
    scenario.log(&outcome);
    outcome.require_no_errors()?;

    scenario.kubectl(&["delete", "networkpolicy", "deny-all"]).await?;
    let peer_port = SocketAddr::new(cache.pod_address(&cache.pod(0)).await?, PEER_PORT);
    stranger.wait_for(Connections::Dropped, peer_port).await?;
    cache.patch(&json!({ "network": { "policy": false } })).await?;
    stranger.wait_for(Connections::Accepted, peer_port).await?;
    let left = scenario.kubectl(&["get", "networkpolicies", "-o", "name"]).await?;
    ensure!(left.trim() == "networkpolicy.networking.k8s.io/application", "policies are left: {left}");
    // The database stops when this function returns.
    cache.patch(&json!({ "postgres": null })).await?;
    cache.wait_until_ready(READY_LIMIT).await
}

/// Prometheus runs in another namespace.
async fn scrape_every_pod(scenario: &Scenario, cache: &Cache, prometheus: &Application) -> Result<()> {
    let selector = format!("--selector=app.kubernetes.io/instance={}", cache.name);
    let addresses = scenario.kubectl(&["get", "pods", &selector, "-o=jsonpath={.items[*].status.podIP}"]).await?;
    ensure!(addresses.split(' ').count() == 4, "three nodes and the invalidation pod, not {addresses}");
    for address in addresses.split(' ') {
        let metrics = prometheus.get(SocketAddr::new(address.parse()?, METRICS_PORT), "/metrics").await?;
        ensure!(metrics.contains("mizuya_"), "{address} has no metrics: {metrics}");
    }
    Ok(())
}

async fn admit_clients(cache: &Cache, neighbour: &Application, stranger: &Application) -> Result<()> {
    let pod = cache.pod_address(&cache.pod(0)).await?;
    let clients = SocketAddr::new(pod, CLIENT_PORT);
    neighbour.wait_for(Connections::Accepted, clients).await?;
    neighbour.wait_for(Connections::Dropped, SocketAddr::new(pod, PEER_PORT)).await?;
    stranger.wait_for(Connections::Dropped, clients).await?;
    stranger.wait_for(Connections::Dropped, SocketAddr::new(pod, ORIGIN_PORT)).await?;

    let namespace =
        json!({ "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": stranger.namespace } } });
    cache.patch(&json!({ "network": { "clients": [namespace], "sameNamespace": false } })).await?;
    stranger.wait_for(Connections::Accepted, clients).await?;
    neighbour.wait_for(Connections::Dropped, clients).await?;

    let balancer = |range: &str| json!({ "type": "LoadBalancer", "sourceRanges": [range] });
    cache.patch(&json!({ "network": null, "service": balancer("203.0.113.0/24") })).await?;
    stranger.wait_for(Connections::Dropped, clients).await?;
    cache.patch(&json!({ "service": balancer(&format!("{}/32", stranger.pod.address)) })).await?;
    stranger.wait_for(Connections::Accepted, clients).await
}

fn policy(name: &str, spec: &Value) -> String {
    let metadata = json!({ "name": name });
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec })
        .to_string()
}

/// The running policy engine. It removes its firewall rules and exits when its standard input is closed.
struct Enforcement(Child);

impl Drop for Enforcement {
    fn drop(&mut self) {
        // `wait` closes the engine's standard input first.
        let _ = self.0.wait();
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Connections {
    Accepted,
    Dropped,
}

/// An idle pod, in whose network namespace the test runs this machine's programs.
struct Application {
    kubernetes: Kubernetes,
    namespace: String,
    pod: IdlePod,
}

impl Application {
    async fn start(kubernetes: &Kubernetes, namespace: &str) -> Result<Self> {
        let pod = IdlePod::start(kubernetes, namespace).await?;
        Ok(Self { kubernetes: kubernetes.clone(), namespace: namespace.to_owned(), pod })
    }

    /// Serves an empty folder behind a Service, until the result is dropped.
    async fn serve_http(&self) -> Result<(tokio::process::Child, tempfile::TempDir)> {
        let folder = tempfile::tempdir()?;
        let mut server = self.pod.command(&["python3", "-m", "http.server", &SERVER_PORT.to_string()]);
        let server = server.current_dir(&folder).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let target = format!("--target-port={SERVER_PORT}");
        self.kubernetes
            .kubectl(&["expose", "--namespace", &self.namespace, "pod", IdlePod::NAME, "--port=80", &target])
            .await?;
        Ok((server, folder))
    }

    /// Returns the body of the response, or curl's error.
    async fn get(&self, address: SocketAddr, path: &str) -> Result<String> {
        let url = format!("http://{address}{path}");
        let output = run(self.pod.command(&["curl", "-sS", "--noproxy", "*", "--max-time", "20", &url]), "").await?;
        Ok(output.stdout + &output.stderr)
    }

    async fn wait_for(&self, expected: Connections, address: SocketAddr) -> Result<()> {
        let connect = format!("exec 3<>/dev/tcp/{}/{}", address.ip(), address.port());
        let is_as_expected = async || {
            let output = run(self.pod.command(&["timeout", CONNECT_SECONDS, "bash", "-c", &connect]), "").await?;
            // A refusal means that nothing listens, which says nothing about policies.
            ensure!(output.stderr.is_empty(), "{address}: {}", output.stderr);
            let found = if output.success { Connections::Accepted } else { Connections::Dropped };
            Ok((found == expected).then_some(()))
        };
        let what = format!("connections from {} to {address} to be {expected:?}", self.namespace);
        Wait::new(&what, POLICY_LIMIT).by_polling(is_as_expected).await
    }
}
