//! Kubernetes nodes that are lost for good.

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::ListParams;
use mizuya_e2e::load::connection::{Command, Connection, Reply, args};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition, is_current};
use mizuya_e2e::testbed::{Cache, Scenario, Wait, operator, scenario};
use mizuya_local_kubernetes::faults::{kill_node, start_node};
use serde_json::json;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(10);
const KEYS: usize = 3_000;
const TAINT: &str = "node.kubernetes.io/out-of-service";

#[test]
fn machine_that_is_lost_is_named_and_its_pod_can_be_removed_at_once() {
    scenario("lost-last", LIMIT, async |scenario| {
        // With two machines left, the arbiter shares one with a node.
        scenario.ends_with(&["Resilient"]);
        let cache = create(scenario).await?;
        let node = cache.kubernetes_node_of(&cache.pod(2)).await?;
        without_node(scenario, &node, async || {
            let ready = wait_for_reason(&cache, "KubernetesNodeLost").await?;
            scenario.log(&ready);
            for part in ["lower replicas to 2", "every key is served", TAINT, &node, &cache.pod(2)] {
                ensure!(ready.contains(part), "'{part}' is not in: {ready}");
            }
            let start = Instant::now();
            cache.scale(2).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            scenario.log(format!("Ready with two nodes {:.1} s later", start.elapsed().as_secs_f64()));
            require_keys(&cache).await
        })
        .await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

#[test]
fn machine_that_is_lost_with_another_pod_has_to_be_given_up_before_the_last_one_is_removed() {
    scenario("lost-other", LIMIT, async |scenario| {
        // With two machines left, the arbiter shares one with a node.
        scenario.ends_with(&["Resilient"]);
        let cache = create(scenario).await?;
        let pod = cache.pod(1);
        let last = cache.pod_uid(&cache.pod(2)).await?;
        let node = cache.kubernetes_node_of(&pod).await?;
        without_node(scenario, &node, async || {
            wait_for_reason(&cache, "KubernetesNodeLost").await?;
            cache.scale(2).await?;
            let explained = |object: &_| {
                let ready = condition(object, "Ready").filter(|_| is_current(object))?;
                ready.message.contains(&format!("{pod} has to come back first")).then_some(ready.message)
            };
            let message = cache.wait_for("what to do", READY_LIMIT, explained).await?;
            scenario.log(&message);
            ensure!(message.contains("set replicas to 3 again"), "{message}");
            ensure!(cache.pod_uid(&cache.pod(2)).await? == last, "the last pod was removed");
            // Applies the fix that the message recommends.
            scenario.kubernetes.kubectl(&["taint", "node", &node, &format!("{TAINT}=nodeshutdown:NoExecute")]).await?;
            let removed = async {
                cache.wait_for_pods(2, LIMIT).await?;
                cache.wait_until_ready(READY_LIMIT).await?;
                require_keys(&cache).await
            };
            let removed = removed.await;
            scenario.kubernetes.kubectl(&["taint", "node", &node, &format!("{TAINT}-")]).await?;
            removed
        })
        .await
    });
}

/// Two of three pods stop simultaneously, and one of them can't be scheduled again. Its peers can't know that it has
/// terminated and would wait for 30 s, but the operator knows.
#[test]
fn machines_without_room_for_an_ended_pod_are_not_waited_for() {
    scenario("ended", LIMIT, async |scenario| {
        // Some keys had both copies on the two stopped pods.
        scenario.ends_with(&["PartitionsLost", "mizuya_lost_partitions_total"]);
        let cache = create(scenario).await?;
        let kubernetes = &scenario.kubernetes;
        let nodes = kubernetes.kubectl(&["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"]).await?;
        let nodes: Vec<&str> = nodes.split_whitespace().collect();
        kubernetes.kubectl(&[&["cordon"], nodes.as_slice()].concat()).await?;
        let answered = async {
            let restarted = cache.pod(1);
            let ended = cache.pod(2);
            let start = Instant::now();
            cache.kill_pod(&restarted).await?;
            scenario.kubectl(&["delete", "pod", &ended, "--grace-period=0", "--force"]).await?;
            let survivor = cache.pod(0);
            let is_gone = async || {
                let Ok(status) = cache.node_status(&survivor).await else { return Ok(None) };
                let member = status.members.iter().find(|member| member.name.starts_with(&ended));
                Ok(member.is_none_or(|member| !member.reachable).then_some(()))
            };
            Wait::new("the pod to end", READY_LIMIT).by_polling(is_gone).await?;
            let address = cache.reachable_address(&survivor, mizuya_e2e::testbed::cache::CLIENT_PORT).await?;
            let writes: Vec<Command> = (0..100).map(|key| args(["SET", &format!("after:{key}"), "value"])).collect();
            let answers = async || {
                let Ok(mut connection) = Connection::open(address).await else { return Ok(None) };
                Ok(connection.execute_all(&writes).await.ok())
            };
            Wait::new("the other nodes to answer for every key", Duration::from_secs(25)).by_polling(answers).await?;
            scenario.log(format!("the cache answers {:.1} s after two pods ended", start.elapsed().as_secs_f64()));
            anyhow::Ok(())
        };
        let answered = answered.await;
        kubernetes.kubectl(&[&["uncordon"], nodes.as_slice()].concat()).await?;
        answered?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

async fn create(scenario: &Scenario) -> Result<Cache> {
    let cache = scenario.cache("lost");
    cache.apply(&json!({ "replicas": 3 })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let write = |key: usize| -> Command { ["SET".to_owned(), format!("kept:{key}"), key.to_string()].to_vec() };
    let writes: Vec<Command> = (0..KEYS).map(write).collect();
    Connection::open(cache.service_address().await?).await?.execute_all(&writes).await?;
    Ok(cache)
}

async fn require_keys(cache: &Cache) -> Result<()> {
    let reads: Vec<Command> = (0..KEYS).map(|key| ["GET".to_owned(), format!("kept:{key}")].to_vec()).collect();
    let mut missing = 0;
    let mut connection = Connection::open(cache.service_address().await?).await?;
    connection
        .exchange(&reads, |key, reply| missing += usize::from(reply != Reply::BulkString(key.to_string().into())))
        .await?;
    ensure!(missing == 0, "{missing} of {KEYS} keys are missing");
    Ok(())
}

/// Kills a Kubernetes node and restarts it after `body`, even if `body` fails, because the next test needs the node.
async fn without_node(scenario: &Scenario, node: &str, body: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
    move_operator_away(scenario, node).await?;
    kill_node(node)?;
    scenario.log(format!("{node} is lost"));
    let result = body().await;
    start_node(node)?;
    result
}

/// Moves the operator off this node. Otherwise the operator is lost too, and replaced only after five minutes.
async fn move_operator_away(scenario: &Scenario, node: &str) -> Result<()> {
    let kubernetes = &scenario.kubernetes;
    let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), operator::NAMESPACE);
    let found = pods.list(&ListParams::default().labels(operator::PODS)).await?;
    let is_there = |pod: &Pod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.as_deref() == Some(node));
    if found.iter().any(is_there) {
        kubernetes.kubectl(&["cordon", node]).await?;
        let moved = async {
            operator::scale(kubernetes, 0).await?;
            operator::scale(kubernetes, 1).await
        };
        let moved = moved.await;
        kubernetes.kubectl(&["uncordon", node]).await?;
        moved?;
    }
    Ok(())
}

async fn wait_for_reason(cache: &Cache, reason: &str) -> Result<String> {
    let found = |object: &_| condition(object, "Ready").filter(|ready| ready.reason == reason);
    Ok(cache.wait_for(reason, READY_LIMIT, found).await?.message)
}
