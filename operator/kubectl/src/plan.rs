//! `kubectl mizuya plan`.

use std::{process::ExitCode, sync::Arc};

use anyhow::{Context, Result, bail};
use clap::Args;
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams},
    runtime::events::Recorder,
};
use mizuya_api::{CacheCluster, ChangeKind, OperatorFacts, PlannedChange};
use mizuya_operator::{
    io::{
        node_client::NodeClient,
        observe::{Observer, Source},
        watches::{PAGE, watch},
    },
    logic::preview::preview,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    kubernetes::Kubernetes,
    manifests::{LAST_APPLIED, Manifest, ManifestFlags},
    output::{self, Format},
};

const CLIENT_SIDE_APPLY: &str = "kubectl-client-side-apply";
/// The exit status if a change would be refused or blocked.
const BLOCKED: u8 = 2;

const EXAMPLES: &str = "Examples:
  kubectl mizuya plan -f sessions.yaml
  kubectl mizuya plan -R -f deploy/
  kustomize build . | kubectl mizuya plan -f -";

/// Preview what applying a file would do to its caches, without changing anything.
///
/// The API server validates each CacheCluster in a dry run, and the operator's own planner compares it with the running
/// cache. The output is Markdown, suitable for a pull request comment. The exit status is 2 if a change would be
/// blocked.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_arg("files", |files| files.required(true)))]
pub(crate) struct Arguments {
    #[command(flatten)]
    manifests: ManifestFlags,
}

#[derive(Serialize)]
struct Plan {
    name: String,
    namespace: String,
    changes: Vec<PlannedChange>,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<ExitCode> {
    let mut plans = Vec::new();
    for Manifest { name, file, object } in arguments.manifests.read()? {
        let namespace = object["metadata"]["namespace"].as_str().filter(|namespace| !namespace.is_empty());
        let namespace = namespace.unwrap_or(&kubernetes.namespace);
        let changes = kubernetes.request(changes(&kubernetes.client, namespace, &name, &object)).await.context(file)?;
        plans.push(Plan { name, namespace: namespace.to_owned(), changes });
    }
    output::print(format, &plans, |plans| plans.iter().map(markdown).collect())?;
    let is_blocked = plans.iter().flat_map(|plan| &plan.changes).any(|change| change.kind == ChangeKind::Blocked);
    Ok(if is_blocked { ExitCode::from(BLOCKED) } else { ExitCode::SUCCESS })
}

fn markdown(Plan { name, namespace, changes }: &Plan) -> String {
    let heading = format!("**CacheCluster {namespace}/{name}**{}", if changes.is_empty() { ": no change" } else { "" });
    let items = changes.iter().map(|PlannedChange { kind, message }| format!("- **{kind:?}**: {message}"));
    [heading].into_iter().chain(items).collect::<Vec<_>>().join("\n") + "\n\n"
}

async fn changes(client: &Client, namespace: &str, name: &str, manifest: &Value) -> Result<Vec<PlannedChange>> {
    let api: Api<CacheCluster> = Api::namespaced(client.clone(), namespace);
    let live = api.get_opt(name).await.with_context(|| format!("cannot read CacheCluster {namespace}/{name}"))?;
    let proposal = match dry_run(&api, name, live.as_ref(), manifest).await {
        Err(kube::Error::Api(refusal))
            if [400, 422].contains(&refusal.code) || refusal.message.contains("not declared") =>
        {
            // For an unknown field, the API server quotes the whole object first.
            let message = refusal.message.rsplit("strict decoding error: ").next().unwrap_or_default().to_owned();
            return Ok(vec![PlannedChange { kind: ChangeKind::Blocked, message }]);
        }
        proposal => proposal.context("the server-side dry run failed")?,
    };
    let operator = match live.and_then(|live| live.status?.internal.operator) {
        Some(operator) => operator,
        // If no operator has reconciled any cache yet, there is nothing to compare with.
        None => operator_of_another_cache(client, namespace).await.unwrap_or_default(),
    };
    // The watches are never started, so their stores stay empty.
    let (caches, _) = watch(client, Some(namespace), Recorder::new(client.clone(), "".into()), &Arc::default());
    let observer = Observer::new(client.clone(), caches, NodeClient::PortForward(client.clone()), operator);
    let observed = Box::pin(observer.observe(&proposal, Source::Proposal)).await?.context("the cache is gone")?;
    if let Some(error) = observed.nodes.first_error().filter(|_| observed.nodes.none_replied()) {
        bail!("no node of {namespace}/{name} replies; check that you may create pods/portforward: {error}");
    }
    Ok(preview(&observed))
}

/// Returns the operator's flags from a cache in this namespace, or else from any cache that the user may list.
async fn operator_of_another_cache(client: &Client, namespace: &str) -> Option<OperatorFacts> {
    for api in [Api::<CacheCluster>::namespaced(client.clone(), namespace), Api::all(client.clone())] {
        let mut caches = api.list(&ListParams::default().limit(PAGE)).await.into_iter().flatten();
        // An operator that doesn't read Kubernetes nodes manages only the namespace of its own caches.
        let operator = |cache: CacheCluster| {
            let is_neighbor = cache.metadata.namespace.as_deref() == Some(namespace);
            cache.status?.internal.operator.filter(|operator| is_neighbor || operator.reads_nodes)
        };
        if let Some(found) = caches.find_map(operator) {
            return Some(found);
        }
    }
    None
}

/// Dry-runs the manifest with the same apply method and field manager as the live object. Only then are dropped fields
/// removed, while fields of other managers stay.
async fn dry_run(
    api: &Api<CacheCluster>,
    name: &str,
    live: Option<&CacheCluster>,
    manifest: &Value,
) -> kube::Result<CacheCluster> {
    let owners = live.into_iter().flat_map(|live| live.metadata.managed_fields.iter().flatten());
    let appliers = owners.filter(|owner| owner.operation.as_deref() == Some("Apply") && owner.subresource.is_none());
    let applier =
        appliers.max_by_key(|owner| owner.fields_v1.as_ref().map(|fields| fields.0["f:spec"].to_string().len()));
    let applier = applier.and_then(|owner| owner.manager.as_deref());
    let last_applied = live.and_then(|live| live.metadata.annotations.as_ref()?.get(LAST_APPLIED));
    let Some(last_applied) = last_applied.filter(|_| applier.is_none()) else {
        let params = PatchParams::apply(applier.unwrap_or("kubectl")).force().dry_run().validation_strict();
        return api.patch(name, &params, &Patch::Apply(manifest)).await;
    };
    let mut patch = manifest.clone();
    add_removals(&mut patch["spec"], &serde_json::from_str::<Value>(last_applied).unwrap_or_default()["spec"]);
    patch["metadata"]["annotations"][LAST_APPLIED] = json!(manifest.to_string());
    api.patch(name, &PatchParams::apply(CLIENT_SIDE_APPLY).dry_run().validation_strict(), &Patch::Merge(patch)).await
}

/// Adds a null to a merge patch for each field that only `before` has.
fn add_removals(patch: &mut Value, before: &Value) {
    let (Some(patch), Some(before)) = (patch.as_object_mut(), before.as_object()) else { return };
    for (name, before) in before {
        add_removals(patch.entry(name).or_insert(Value::Null), before);
    }
}
