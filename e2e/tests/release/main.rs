//! Tests a release as a user would: builds it, pushes it to a registry, and installs, updates and removes it with Helm.
//! Uses a real registry and Helm. First removes an installed operator, with its caches.

mod installed;
mod platform;
mod programs;

use anyhow::{Context, Result, ensure};
use kube::core::DynamicObject;
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::page::run_page;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Kubernetes, operator};
use mizuya_local_kubernetes::{Cluster, test_program};
use programs::{Helm, Registry, publish, publish_successor};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::process::Command;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "-test");
const SUCCESSOR: &str = concat!(env!("CARGO_PKG_VERSION"), "-test2");
const LIMIT: Duration = Duration::from_mins(2);

#[tokio::test]
async fn a_release_is_installed_updated_and_removed_with_helm() -> Result<()> {
    ensure!(
        Cluster::from_environment()? == Cluster::Local,
        "this test removes the operator and all caches: use CLUSTER=local"
    );
    let kubernetes = Kubernetes::connect().await?;
    operator::uninstall(&kubernetes).await?;
    let registry = Registry::start()?;
    installed::unpack_and_use(&publish(&registry, VERSION).await?).await?;
    let helm = Helm::new(&kubernetes, &registry)?;
    // Cleans up even after a failure, so that the next test finds a cluster without an operator.
    let clean_up = async |result: Result<()>| {
        helm.uninstall().await?;
        operator::uninstall(&kubernetes).await?;
        result
    };
    clean_up(walk(&kubernetes, &registry, &helm).await).await?;
    clean_up(platform::run_the_production_sample(&kubernetes, &helm).await).await
}

async fn walk(kubernetes: &Kubernetes, registry: &Registry, helm: &Helm) -> Result<()> {
    let cache = Cache::named(kubernetes, "default", "released");
    unsupported_versions_and_values_are_refused(helm).await?;

    println!("a wrong image is corrected for a cache that never ran");
    helm.install(VERSION, &["--set", &format!("nodeImage={}/missing:1", registry.address)]).await?;
    cache.apply(&json!({})).await?;
    let waits_for_image = |object: &DynamicObject| {
        let progress = object.data.pointer("/status/progress")?.as_str()?;
        progress.contains("make the image available").then_some(())
    };
    cache.wait_for("a report about the image", LIMIT, waits_for_image).await?;
    helm.upgrade(VERSION, &[]).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    ensure!(image(&cache).await? == format!("{}/mizuya/node:{VERSION}", registry.address));

    println!("an update changes the CRD and restarts no pod");
    let mut client = Connection::open(cache.service_address().await?).await?;
    let set = vec!["SET".to_owned(), "key".to_owned(), "value".to_owned()];
    client.exchange(&[set], |_, reply| assert_eq!(reply, Reply::SimpleString("OK".into()))).await?;
    let pods = cache.pod_uids().await?;
    publish_successor(registry, VERSION, SUCCESSOR).await?;
    let values = "replicaCount=2,fullnameOverride=caches,serviceAccount.name=runner,commonLabels.team=platform";
    helm.upgrade(SUCCESSOR, &["--set", values, "--set", "extraArgs={--forbid-external-services}"]).await?;
    cache.wait_for_status("availableImage", LIMIT, |image| image.contains(SUCCESSOR)).await?;
    kubernetes.kubectl(&["get", "cache-of-the-successor", "released"]).await?;
    ensure!(cache.pod_uids().await? == pods, "the update restarted pods");

    println!("the renamed operator has its flags and its rights");
    cache.patch(&json!({ "service": { "type": "NodePort", "sourceRanges": ["203.0.113.0/24"] } })).await?;
    let refusal = cache.wait_for_condition("Stalled", "True", LIMIT).await?;
    ensure!(refusal.message.contains("--forbid-external-services"), "{refusal:?}");
    cache.patch(&json!({ "service": null, "replicas": 4 })).await?;
    cache.wait_for_pods(4, LIMIT).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let pods = cache.pod_uids().await?;

    println!("the caches outlive the operator");
    helm.uninstall().await?;
    cache.object().await?;
    ensure!(cache.pod_uids().await? == pods, "the pods went with the operator");
    ensure!(client.get("key").await? == Some("value".to_owned()));

    println!("the page about installing works as written, also where the CRD and caches exist");
    let images = format!("{}/mizuya", registry.address);
    let replace = [
        ("registry.example.com/mizuya", images.as_str()),
        ("--version 0.1.0", &format!("--plain-http --version {VERSION}")),
    ];
    run_page(kubernetes, "default", "install.md", &replace, &[&test_program("helm")?]).await?;
    ensure!(cache.pod_uids().await? == pods, "installing again restarted pods");
    Ok(())
}

/// Needs Helm, but no cluster.
#[tokio::test]
async fn values_of_the_chart_reach_the_operators_pod() -> Result<()> {
    let values = json!({
        "podLabels": { "team": "caches", "revision": "7", "app.kubernetes.io/name": "ignored, because the Deployment selects by it" },
        "podAnnotations": { "example.com/inject": "true", "example.com/text": "a: 'b' {{ c }}\nd" },
        "nodeSelector": { "kubernetes.io/os": "linux" },
        "imagePullSecrets": [{ "name": "registry" }],
        "priorityClassName": "system-cluster-critical",
    });
    let deployment = deployment_with(&values).await?;
    let pod = &deployment["spec"]["template"];
    // The pods must keep the Deployment's selector labels.
    let mut labels = deployment["spec"]["selector"]["matchLabels"].clone();
    ensure!(labels["app.kubernetes.io/name"] == operator::DEPLOYMENT, "{labels}");
    labels["team"] = json!("caches");
    labels["revision"] = json!("7");
    ensure!(pod["metadata"]["labels"] == labels, "{}", pod["metadata"]);
    ensure!(pod["metadata"]["annotations"] == values["podAnnotations"], "{}", pod["metadata"]);
    for field in ["nodeSelector", "imagePullSecrets", "priorityClassName"] {
        ensure!(pod["spec"][field] == values[field], "{field}: {}", pod["spec"][field]);
    }
    let values = json!({
        "enabled": true,
        "rbac": { "create": false },
        "serviceAccount": { "create": false, "name": "own" },
        "commonLabels": { "team": "platform" },
        "extraEnv": [{ "name": "RUST_LOG", "value": "debug" }],
        "podSecurityContext": { "runAsUser": 1000 },
    });
    for object in objects_with(&values).await? {
        let kind = object["kind"].as_str().unwrap_or_default();
        ensure!(!kind.contains("Role") && kind != "ServiceAccount", "{kind}");
        ensure!(kind == "CustomResourceDefinition" || object["metadata"]["labels"]["team"] == "platform", "{kind}");
    }
    let pod = &deployment_with(&values).await?["spec"]["template"]["spec"];
    ensure!(pod["serviceAccountName"] == "own" && pod["securityContext"]["runAsUser"] == 1000, "{pod}");
    ensure!(pod["containers"][0]["env"].as_array().is_some_and(|all| all.contains(&values["extraEnv"][0])), "{pod}");
    let deployment = deployment_with(&json!({})).await?;
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    ensure!(labels == &deployment["spec"]["selector"]["matchLabels"], "{labels}");
    Ok(())
}

/// Returns the Deployment that Helm renders from this tree's chart.
async fn deployment_with(values: &Value) -> Result<Value> {
    let objects = objects_with(values).await?;
    objects.into_iter().find(|object| object["kind"] == "Deployment").context("the chart has no Deployment")
}

async fn objects_with(values: &Value) -> Result<Vec<Value>> {
    let mut helm = Command::new(test_program("helm")?);
    helm.args(["template", "mizuya", "operator/chart", "--values", "-"]).current_dir(source_tree());
    // Without a cluster, a Helm that was built from its source assumes Kubernetes 1.20.
    helm.arg("--kube-version=1.30");
    let rendered = run_successfully(helm, &values.to_string()).await?;
    let objects = serde_yaml_ng::Deserializer::from_str(&rendered).map(Value::deserialize);
    Ok(objects.collect::<Result<_, _>>()?)
}

async fn unsupported_versions_and_values_are_refused(helm: &Helm) -> Result<()> {
    let error = helm.refused(&["template", "mizuya", &helm.chart, "--version", VERSION, "--kube-version=1.29"]).await?;
    ensure!(error.contains("kubeVersion: >=1.30.0-0"), "{error}");
    let error = helm.refused(&["template", "mizuya", &helm.chart, "--version", VERSION, "--set=image.tga=1"]).await?;
    ensure!(error.contains("tga"), "{error}");
    Ok(())
}

async fn image(cache: &Cache) -> Result<String> {
    let image = cache.object().await?.data.pointer("/status/image").and_then(|image| Some(image.as_str()?.to_owned()));
    Ok(image.unwrap_or_default())
}
