//! The steps of the demo.

use super::output::{Steps, print};
use crate::load::connection::{Command, Reply};
use crate::load::{Load, Options, Retries};
use crate::source_tree;
use crate::testbed::cache::resource;
use crate::testbed::{Cache, Kubernetes, operator};
use anyhow::{Context, Result, ensure};
use kube::api::{DynamicObject, ListParams};
use kube::{Api, ResourceExt};
use std::time::{Duration, Instant};

const NAMESPACE: &str = "default";
const NAME: &str = "quickstart";
const SAMPLE: &str = "manifests/samples/quickstart.yaml";
const REPLICAS: u32 = 3;
const KEYS: usize = 1_000;
const TIMEOUT: Duration = Duration::from_mins(4);
/// Writes of the checked load before the scale-down, and after it.
const WRITES_BEFORE_AND_AFTER: u64 = 10_000;

const CHECK_OPERATOR: &str = "how to fix it: `kubectl -n mizuya-system logs deployment/mizuya-operator` and `kubectl get pods -A` \
                              show the cause; then run `make demo` again, which works from any state";
const CHECK_CACHE: &str = "how to fix it: `kubectl describe cc quickstart` and `kubectl get pods` show the cause; then run \
                           `make demo` again, which works from any state";
const REPORT_BUG: &str = "this is a bug: please report it with the output of `kubectl describe cc quickstart` and the logs of its \
                          pods";

/// Runs all steps on the cluster that `$CLUSTER` selects. Their numbers follow `earlier_steps`.
pub async fn show(earlier_steps: usize) -> Result<()> {
    let kubernetes = Kubernetes::connect().await?;
    let cache = Cache::named(&kubernetes, NAMESPACE, NAME);
    let mut steps = Steps::after(earlier_steps, 6);
    let install = "install the operator: kubectl apply --server-side -f manifests/install.yaml";
    steps.run(install, CHECK_OPERATOR, Box::pin(install_operator(&kubernetes))).await?;
    steps.run(&format!("create a cache: kubectl apply -f {SAMPLE}"), CHECK_CACHE, Box::pin(create(&cache))).await?;
    let write = format!("write {KEYS} keys through the Service, and read one of them through every pod");
    steps.run(&write, CHECK_CACHE, write_keys(&cache)).await?;
    steps
        .run("scale from 3 to 2 while clients write, delete and read", REPORT_BUG, Box::pin(scale_down(&cache)))
        .await?;
    steps.run(&format!("check the {KEYS} keys again"), REPORT_BUG, check_keys(&cache)).await?;
    steps.run("scale back to 3", CHECK_CACHE, Box::pin(scale_up(&cache))).await?;
    print_next_steps(&kubernetes)
}

/// Removes the demo's cache, and the operator unless it manages other caches.
pub async fn remove() -> Result<()> {
    let kubernetes = Kubernetes::connect().await?;
    let file = source_tree().join(SAMPLE);
    let file = file.to_str().context("the source tree's path is not UTF-8")?;
    // If the operator was never installed, the API server doesn't know the kind CacheCluster.
    if crd_exists(&kubernetes).await? {
        let delete = ["delete", "--namespace", NAMESPACE, "--ignore-not-found", "--wait", "--timeout=60s", "-f", file];
        kubernetes.kubectl(&delete).await?;
        Cache::named(&kubernetes, NAMESPACE, NAME).wait_for_pods(0, TIMEOUT).await?;
        println!("removed CacheCluster {NAME}");
        let others: Api<DynamicObject> = Api::all_with(kubernetes.client.clone(), &resource());
        let others = others.list(&ListParams::default()).await?;
        if let Some(other) = others.items.first() {
            let namespace = other.namespace().unwrap_or_default();
            println!("kept the operator, because it also manages {namespace}/{}", other.name_any());
            return Ok(());
        }
    }
    operator::uninstall(&kubernetes).await?;
    println!("removed the operator");
    Ok(())
}

async fn install_operator(kubernetes: &Kubernetes) -> Result<()> {
    operator::install(kubernetes).await?;
    print("one Deployment, one CRD, and roles with only the permissions that it needs");
    Ok(())
}

async fn create(cache: &Cache) -> Result<()> {
    let file = source_tree().join(SAMPLE);
    let manifest = std::fs::read_to_string(&file).with_context(|| format!("can't read {}", file.display()))?;
    print(&manifest);
    let start = Instant::now();
    cache.kubernetes.kubectl_with_input(&["apply", "--namespace", NAMESPACE, "-f", "-"], &manifest).await?;
    // A demo that was interrupted may have left the cache with two pods.
    if cache.object().await?.data.pointer("/spec/replicas") != Some(&REPLICAS.into()) {
        cache.scale(REPLICAS).await?;
    }
    cache.wait_until_ready(TIMEOUT).await?;
    cache.wait_for_pods(REPLICAS as usize, TIMEOUT).await?;
    print(format!("from apply to Ready: {:.1} s", start.elapsed().as_secs_f64()));
    print(kubectl_get(cache).await?);
    Ok(())
}

async fn write_keys(cache: &Cache) -> Result<()> {
    let service = cache.service_address().await?;
    let commands: Vec<Command> = (0..KEYS).map(|key| vec!["SET".to_owned(), name(key), value(key)]).collect();
    let mut written = 0;
    let ok = Reply::SimpleString("OK".into());
    cache.log_in(service).await?.exchange(&commands, |_, reply| written += usize::from(reply == ok)).await?;
    ensure!(written == KEYS, "{} of {KEYS} writes failed", KEYS - written);
    print(format!("{KEYS} keys written through {service}"));
    for (pod, address) in cache.pod_names().await?.iter().zip(cache.pod_addresses().await?) {
        let found = cache.log_in(address).await?.get(&name(7)).await?;
        ensure!(found == Some(value(7)), "{pod} returns {found:?}");
        print(format!("{pod}: GET {} → {}", name(7), value(7)));
    }
    Ok(())
}

async fn scale_down(cache: &Cache) -> Result<()> {
    // Through a port forward, a client sees the connection close some time after the last reply, so commands that it
    // sent meanwhile need a retry. On a direct connection the reply and the close arrive together, and no command may
    // fail.
    let retries = if cache.kubernetes.has_routes { Retries::Off } else { Retries::Once };
    let password = cache.password().await?;
    let options = Options { prefix: "demo:load:".to_owned(), password, ..cache.load_options(retries).await? };
    let mut load = Load::start(options).await?;
    load.wait_for_writes(WRITES_BEFORE_AND_AFTER).await?;
    print("clients are running: 8 connections write, delete and expire keys, one reads");
    cache.scale(REPLICAS - 1).await?;
    let progress = |object: &DynamicObject| object.data.pointer("/status/progress")?.as_str().map(str::to_owned);
    if let Ok(progress) = cache.wait_for("progress", Duration::from_secs(30), progress).await {
        print(format!("status: {progress}"));
    }
    cache.wait_until_ready(TIMEOUT).await?;
    cache.wait_for_pods(REPLICAS as usize - 1, TIMEOUT).await?;
    load.wait_for_writes(WRITES_BEFORE_AND_AFTER).await?;
    let report = load.finish(&cache.pod_addresses().await?).await?;
    print(&report);
    ensure!(report.is_correct() && report.errors == 0, "{}", report.examples.join("\n"));
    print(kubectl_get(cache).await?);
    Ok(())
}

async fn check_keys(cache: &Cache) -> Result<()> {
    let commands: Vec<Command> = (0..KEYS).map(|key| vec!["GET".to_owned(), name(key)]).collect();
    for (pod, address) in cache.pod_names().await?.iter().zip(cache.pod_addresses().await?) {
        let mut correct = 0;
        let check = |key: usize, reply| correct += usize::from(reply == Reply::BulkString(value(key).into()));
        cache.log_in(address).await?.exchange(&commands, check).await?;
        print(format!("{pod}: {correct} of {KEYS} keys are correct"));
        ensure!(correct == KEYS, "{} keys are missing or wrong", KEYS - correct);
    }
    Ok(())
}

async fn scale_up(cache: &Cache) -> Result<()> {
    cache.scale(REPLICAS).await?;
    cache.wait_until_ready(TIMEOUT).await?;
    cache.wait_for_pods(REPLICAS as usize, TIMEOUT).await?;
    print(kubectl_get(cache).await?);
    Ok(())
}

/// `make test-e2e` runs the indented lines.
fn print_next_steps(kubernetes: &Kubernetes) -> Result<()> {
    // The plugin is built into this program's folder. A kubectl without a folder is on the PATH already.
    let programs = [kubernetes.kubectl_path().to_owned(), std::env::current_exe()?];
    let folders = programs.iter().filter_map(|program| program.parent().filter(|folder| folder.is_absolute()));
    println!(
        "
All steps passed. The cache keeps running. Pods find its address and password in the Secret {NAME}-connection.

Set up your shell for kubectl and its plugin:
    export KUBECONFIG=\"{kubeconfig}\"
    export PATH=\"$PATH:{folders}\"
Read a key, and see the cache on one screen:
    kubectl mizuya cli {NAME} -n {NAMESPACE} -- get {key}
    kubectl mizuya status {NAME} -n {NAMESPACE}
Serve the status page at http://localhost:8080:
    kubectl port-forward pod/{NAME}-0 -n {NAMESPACE} 8080 >/dev/null &
Create a cache of your own:
    more docs/quickstart.md
Remove everything:
    make demo-down",
        kubeconfig = kubernetes.kubeconfig().display(),
        folders = std::env::join_paths(folders)?.display(),
        key = name(7),
    );
    Ok(())
}

async fn kubectl_get(cache: &Cache) -> Result<String> {
    cache.kubernetes.kubectl(&["get", "cc", NAME, "--namespace", NAMESPACE]).await
}

async fn crd_exists(kubernetes: &Kubernetes) -> Result<bool> {
    use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
    let crds: Api<CustomResourceDefinition> = Api::all(kubernetes.client.clone());
    Ok(crds.get_opt("cacheclusters.cache.mizuya.dev").await?.is_some())
}

fn name(key: usize) -> String {
    format!("demo:{key}")
}

fn value(key: usize) -> String {
    format!("value-{key}")
}
