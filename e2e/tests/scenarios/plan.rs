//! `kubectl mizuya plan` and `status.plan` say what a change will do, and change nothing.

use anyhow::{Result, ensure};
use kube::core::DynamicObject;
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT, is_current};
use mizuya_e2e::testbed::{Cache, Scenario, scenario};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(6);
/// The plugin's exit status if a change would be refused or blocked.
const BLOCKED: i32 = 2;

/// Each case has fields that replace those of the running cache, the kinds of change that they cause, and a substring
/// of the plan.
fn proposals() -> Vec<(Value, &'static [&'static str], &'static str)> {
    vec![
        (json!({}), &[], ": no change"),
        (json!({ "defaultTtl": "1h" }), &["Live", "Live"], "deletes data: keys that are written without a TTL"),
        (json!({ "logging": { "level": "debug" } }), &["Live"], "settings"),
        (json!({ "tls": {} }), &["Roll", "Live", "Roll"], "breaks clients: TLS becomes required"),
        (json!({ "service": { "port": 6379 } }), &["Live", "Live"], "updates Service"),
        (json!({ "resources": { "requests": { "cpu": "150m" } } }), &["Resize"], "3 pods in place"),
        (json!({ "image": "localhost/mizuya/node:next" }), &["Roll"], "replaces 3 pods"),
        (json!({ "replicas": 4 }), &["Live", "Move"], "from 3 to 4 nodes"),
        (json!({ "replicas": 2 }), &["Live", "Move", "Misses"], "evicted"),
        (json!({ "replicas": 0 }), &["Stop"], "all keys are lost"),
        (json!({ "replicas": 2, "changes": {} }), &["Blocked", "Live"], "changes.allowEviction"),
        (json!({ "partitions": 512 }), &["Blocked"], "partitions cannot be changed"),
        (json!({ "replcas": 4 }), &["Blocked"], r#"**: unknown field "spec.replcas""#),
    ]
}

#[test]
fn plan_says_what_a_change_will_do_and_changes_nothing() {
    scenario("plan", LIMIT, async |scenario| {
        let cache = scenario.cache("planned");
        let spec = Ballast::spec(json!({ "replicas": 3 }));
        let new = plan(scenario, &cache, &spec).await?;
        ensure!(new.kinds() == ["Start"] && new.text.contains("3 pods"), "{new:?}");
        let _ballast = cache.create_full(&spec).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        let before = versions(scenario).await?;
        let mut wrong = Vec::new();
        for (fields, kinds, words) in proposals() {
            let printed = plan(scenario, &cache, &with(&spec, &fields)).await?;
            let status = if kinds.contains(&"Blocked") { BLOCKED } else { 0 };
            if printed.kinds() != kinds || !printed.text.contains(words) || printed.status != Some(status) {
                wrong.push(format!("{fields}: {printed:?}"));
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        exports_have_no_change(scenario).await?;
        ensure!(versions(scenario).await? == before, "a plan has changed something");

        scenario.log("the status of a paused cache has the plan that the plugin prints");
        let pods = cache.pod_uids().await?;
        let changed = with(&spec, &json!({ "logging": { "level": "debug" }, "image": "localhost/mizuya/node:next" }));
        let printed = plan(scenario, &cache, &changed).await?;
        ensure!(printed.kinds() == ["Live", "Roll"], "{printed:?}");
        cache.apply(&with(&changed, &json!({ "paused": true }))).await?;
        let shown = cache.wait_for("a plan", READY_LIMIT, plan_in).await?;
        ensure!(printed.text.lines().filter(|line| line.starts_with("- ")).eq(&shown), "{shown:?}, not {printed:?}");
        cache.apply(&with(&spec, &json!({ "paused": true }))).await?;
        cache.wait_for("an empty plan", READY_LIMIT, |object| plan_in(object)?.is_empty().then_some(())).await?;
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        load.finish(&cache).await?.require_no_errors()
    });
}

/// Plans a folder with the lists that `kubectl get` prints, which have the status and the API server's metadata.
async fn exports_have_no_change(scenario: &Scenario) -> Result<()> {
    let folder = tempfile::tempdir()?;
    for format in ["json", "yaml"] {
        let list = scenario.kubectl(&["get", "cacheclusters,services", "--show-managed-fields", "-o", format]).await?;
        std::fs::write(folder.path().join(format!("export.{format}")), list)?;
    }
    let output = scenario.plugin("plan")?.arg("-f").arg(folder.path()).output().await?;
    let unchanged = String::from_utf8_lossy(&output.stdout).matches("/planned**: no change").count();
    ensure!(output.status.success() && unchanged == 2, "{output:?}");
    Ok(())
}

#[derive(Debug)]
struct Printed {
    text: String,
    status: Option<i32>,
}

impl Printed {
    fn kinds(&self) -> Vec<&str> {
        self.text.lines().filter_map(|line| line.strip_prefix("- **")?.split("**").next()).collect()
    }
}

async fn plan(scenario: &Scenario, cache: &Cache, spec: &Value) -> Result<Printed> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, cache.manifest(spec))?;
    let output = scenario.plugin("plan")?.arg("-f").arg(file.path()).output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    scenario.log(text.trim());
    Ok(Printed { text, status: output.status.code() })
}

/// Formats `status.plan` as the plugin does. Returns `None` while the status describes an older spec.
fn plan_in(object: &DynamicObject) -> Option<Vec<String>> {
    let line = |change: &Value| Some(format!("- **{}**: {}", change["kind"].as_str()?, change["message"].as_str()?));
    let changes = object.data["status"]["plan"].as_array().into_iter().flatten();
    is_current(object).then(|| changes.filter_map(line).collect())
}

fn with(spec: &Value, fields: &Value) -> Value {
    let fields = [spec, fields].into_iter().filter_map(Value::as_object).flatten();
    fields.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Lists the versions of a cache's objects, which change with any write except to the status.
async fn versions(scenario: &Scenario) -> Result<String> {
    let list = async |kinds, field| {
        let output = format!("--output=custom-columns=NAME:.metadata.name,VERSION:.metadata.{field}");
        scenario.kubectl(&["get", kinds, &output]).await
    };
    Ok(list("cacheclusters,statefulsets,poddisruptionbudgets", "generation").await?
        + &list("configmaps,secrets,services,networkpolicies", "resourceVersion").await?)
}
