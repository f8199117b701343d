//! The copies of a key are in different zones, and connections can stay in their zone. In the local Kubernetes
//! and in kind, each node that runs pods is a zone.

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition};
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(6);
const LABEL: &str = "topology.kubernetes.io/zone";

#[test]
fn zones_keep_the_copies_of_each_key_apart() {
    scenario("zones", LIMIT, async |scenario| {
        let cache = scenario.cache("zoned");
        let spread = cache.even_spread(LABEL);
        // One zone gets two pods. If placement ignored zones, a sixth of the partitions would have both copies there.
        cache.apply(&json!({ "replicas": 4, "placement": { "topologySpreadConstraints": spread } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        // That zone has only one of the three voters (rule U6, four members).
        cache.wait_for_condition("ZoneResilient", "True", READY_LIMIT).await?;
        let status = cache.node_status(&cache.pod(0)).await?;
        let voters: Vec<_> = status.members.iter().filter(|member| member.has_vote).map(|it| &it.zone).collect();
        ensure!(voters.len() == 3 && voters.iter().collect::<BTreeSet<_>>().len() == 3, "the voters are in {voters:?}");
        let zones = zones_of_pods(&cache).await?;
        scenario.log(format!("pods by zone: {zones:?}"));
        let distinct: BTreeSet<&String> = zones.values().collect();
        ensure!((2..4).contains(&distinct.len()), "the test needs two or three zones with label {LABEL}");
        for member in &status.members {
            let zone = zones.get(first_label(&member.name));
            ensure!(
                zone == Some(&member.zone),
                "{} reports zone {:?}, but its node is in {zone:?}",
                member.name,
                member.zone
            );
        }
        let topology = cache.topology(&cache.pod(0)).await?;
        let zone = |member: &u32| topology.members.get(*member as usize).and_then(|name| zones.get(first_label(name)));
        for owners in &topology.partitions {
            let used: BTreeSet<_> = owners.in_sync.iter().map(zone).collect();
            ensure!(owners.in_sync.len() == 2 && used.len() == 2, "partition {} is in {used:?}", owners.partition);
        }
        Ok(())
    });
}

/// Each zone is one Kubernetes node, so the same partitions depend on a zone and on a machine.
#[test]
fn zones_that_are_too_few_are_reported_with_the_partitions_that_depend_on_one() {
    scenario("two-zones", LIMIT, async |scenario| {
        let cache = scenario.cache("uneven");
        let two_zones = json!({ "matchExpressions": [{ "key": LABEL, "operator": "In", "values": ["a", "b"] }] });
        let required =
            json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [two_zones] } });
        let placement =
            json!({ "affinity": { "nodeAffinity": required }, "topologySpreadConstraints": cache.even_spread(LABEL) });
        cache.apply(&json!({ "replicas": 3, "placement": placement })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let by_zone = cache.wait_for_condition("ZoneResilient", "False", READY_LIMIT).await?;
        scenario.log(&by_zone.message);
        let by_machine = cache.wait_for_condition("Resilient", "False", READY_LIMIT).await?;
        scenario.log(&by_machine.message);

        let zones = zones_of_pods(&cache).await?;
        let topology = cache.topology(&cache.pod(0)).await?;
        let zone = |member: &u32| zones.get(first_label(topology.members.get(*member as usize)?));
        let used =
            topology.partitions.iter().map(|owners| owners.in_sync.iter().filter_map(zone).collect::<BTreeSet<_>>());
        let at_risk: Vec<&String> = used.filter(|used| used.len() == 1).flatten().collect();
        let crowded = at_risk.first().context("every partition has copies in both zones")?;
        let count =
            format!("{} of {} partitions would not survive the loss of ", at_risk.len(), topology.partitions.len());
        ensure!(by_zone.message.starts_with(&format!("{count}{crowded}:")), "expected '{count}{crowded}': {by_zone:?}");
        let machine = machine_in_zone(&cache, crowded).await?;
        let expected = format!("{count}{machine}:");
        ensure!(by_machine.message.starts_with(&expected), "expected '{expected}': {by_machine:?}");

        scenario.log("with a copy on each pod, the crowded zone still has two of three votes");
        cache.patch(&json!({ "replication": { "factor": 3 } })).await?;
        for (kind, reason) in [("ZoneResilient", "QuorumInOneZone"), ("Resilient", "QuorumOnOneMachine")] {
            let is_reported = |object: &_| condition(object, kind).filter(|condition| condition.reason == reason);
            cache.wait_for(reason, READY_LIMIT, is_reported).await?;
        }
        Ok(())
    });
}

/// The local Kubernetes has one kube-proxy, so all clients count as being in the zone of its Kubernetes node.
#[test]
fn zones_keep_new_connections_for_as_long_as_the_service_has_a_traffic_distribution() {
    scenario("same-zone", LIMIT, async |scenario| {
        let cache = scenario.cache("near");
        let placement = json!({ "topologySpreadConstraints": cache.even_spread(LABEL) });
        cache.apply(&json!({ "replicas": 3, "placement": placement })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let incarnations = cache.incarnations().await?;
        for value in [Some("PreferSameZone"), None] {
            cache.patch(&json!({ "service": { "trafficDistribution": value } })).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            let service = cache.api::<Service>().get(&cache.name).await?;
            let written = service.spec.and_then(|spec| spec.traffic_distribution);
            ensure!(written.as_deref() == value, "the Service has {written:?} instead of {value:?}");
            let has_hints =
                async || Ok((hinted_endpoints(&cache).await? == 3 * usize::from(value.is_some())).then_some(()));
            Wait::new("the endpoints' hints to follow the Service", READY_LIMIT).by_polling(has_hints).await?;
            if scenario.kubernetes.has_routes {
                let expected = if value.is_some() { 1 } else { 3 };
                let mut reached = 0;
                let is_routed = async || {
                    reached = nodes_behind_service(&cache).await?;
                    Ok((reached == expected).then_some(()))
                };
                let what = format!("new connections to reach {expected} of the pods");
                let routed = Wait::new(&what, READY_LIMIT).by_polling(is_routed).await;
                let zones = zones_of_pods(&cache).await?;
                routed.with_context(|| format!("connections reach {reached} of the pods, which are in {zones:?}"))?;
            }
        }
        ensure!(cache.incarnations().await? == incarnations, "a node was restarted");
        Ok(())
    });
}

/// Counts the endpoints of the clients' Service that are reserved for their own zone.
async fn hinted_endpoints(cache: &Cache) -> Result<usize> {
    let of_service = ListParams::default().labels(&format!("kubernetes.io/service-name={}", cache.name));
    let slices = cache.api::<EndpointSlice>().list(&of_service).await?;
    let is_hinted = |endpoint: &Endpoint| {
        let mut zones = endpoint.hints.iter().flat_map(|hints| hints.for_zones.iter().flatten());
        zones.any(|zone| Some(&zone.name) == endpoint.zone.as_ref())
    };
    Ok(slices.into_iter().flat_map(|slice| slice.endpoints).filter(is_hinted).count())
}

/// Counts the nodes that 30 new connections to the Service reach.
async fn nodes_behind_service(cache: &Cache) -> Result<usize> {
    let service = cache.service_address().await?;
    let mut addresses = BTreeSet::new();
    for _ in 0..30 {
        let reply = Connection::open(service).await?.call(&["CLIENT", "INFO"]).await?;
        let Reply::BulkString(info) = reply else { bail!("CLIENT INFO answered {reply:?}") };
        let info = String::from_utf8_lossy(&info);
        let address = info.split(' ').find(|field| field.starts_with("laddr=")).context("CLIENT INFO has no laddr")?;
        addresses.insert(address.to_owned());
    }
    Ok(addresses.len())
}

/// The zone of the Kubernetes node of each pod.
async fn zones_of_pods(cache: &Cache) -> Result<BTreeMap<String, String>> {
    let nodes: Api<Node> = Api::all(cache.kubernetes.client.clone());
    let pods: Api<Pod> = cache.api();
    let mut zones = BTreeMap::new();
    for pod in pods.list(&ListParams::default().labels(&cache.selector())).await? {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).context("a pod without a node")?;
        let zone = nodes.get(node).await?.labels().get(LABEL).cloned();
        zones.insert(pod.name_any(), zone.with_context(|| format!("{node} has no label {LABEL}"))?);
    }
    Ok(zones)
}

/// The name of the only Kubernetes node in a zone.
async fn machine_in_zone(cache: &Cache, zone: &str) -> Result<String> {
    let nodes: Api<Node> = Api::all(cache.kubernetes.client.clone());
    let found = nodes.list(&ListParams::default().labels(&format!("{LABEL}={zone}"))).await?.items;
    let [node] = found.as_slice() else { bail!("the test needs one node in zone {zone}, not {}", found.len()) };
    Ok(node.name_any())
}

fn first_label(name: &str) -> &str {
    name.split('.').next().unwrap_or_default()
}
