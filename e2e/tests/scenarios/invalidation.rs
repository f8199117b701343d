//! `spec.postgres`: keys are invalidated when their rows change in a real PostgreSQL.

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{DeleteParams, ListParams};
use mizuya_e2e::load::connection::{Connection, Reply};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::scenario::run_scenario;
use mizuya_e2e::testbed::{Cache, Postgres, Scenario, Wait, scenario};
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio_postgres::Client;

const LIMIT: Duration = Duration::from_mins(8);
const STEP_LIMIT: Duration = Duration::from_mins(2);
const SLOT: &str = "SELECT count(*) FROM pg_replication_slots";

#[test]
fn invalidation_ends_keys_when_their_rows_change() {
    scenario("invalidation", LIMIT, async |scenario| {
        let database = Postgres::start().await?;
        let client = prepare(scenario, &database).await?;
        let cache = scenario.cache("shop");
        cache
            .apply(&json!({
                "rules": [{ "prefix": "popular:", "serveStale": "1m" }],
                "postgres": {
                    "secretName": "mistyped",
                    "invalidation": { "tables": [
                        { "name": "order", "keys": ["product:{id}", "popular:{id}"] },
                        { "name": "public.order", "keys": ["list:{id}:*"], "tags": ["order:{id}"] },
                    ] },
                },
            }))
            .await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let missing = cache.wait_for_condition("InvalidationReady", "False", STEP_LIMIT).await?;
        ensure!(missing.message.contains("the Secret mistyped does not exist"), "{}", missing.message);
        cache.patch(&json!({ "postgres": { "secretName": "database" } })).await?;

        // Without this limit, PostgreSQL would retain WAL until its disk is full while the cache is down.
        wait_for_problem(&cache, "max_slot_wal_keep_size").await?;
        client.batch_execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'").await?;
        client.batch_execute("SELECT pg_reload_conf()").await?;
        cache.wait_for_condition("InvalidationReady", "True", STEP_LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        ends_the_keys_of_a_changed_row(&mut connection, &client).await?;
        log_delays(scenario, &mut connection, &client).await?;

        // Commits made while no reader runs are not missed.
        write(&mut connection, &["product:3"]).await?;
        let before = end_reader(&cache, &client).await?;
        let has_ended = async || Ok((reader(&client).await? != before).then_some(()));
        Wait::new("the pod to end", STEP_LIMIT).by_polling(has_ended).await?;
        client.batch_execute("DELETE FROM \"order\" WHERE id = 3").await?;
        wait_until_gone(&mut connection, "product:3").await?;

        // Simulates a table that was dropped and recreated: the slot doesn't see this update.
        write(&mut connection, &["product:5"]).await?;
        let publication: String = client.query_one("SELECT pubname::text FROM pg_publication", &[]).await?.get(0);
        client.batch_execute(&format!("ALTER PUBLICATION \"{publication}\" DROP TABLE \"order\"")).await?;
        client.batch_execute("UPDATE \"order\" SET price = 2 WHERE id = 5").await?;
        let before = end_reader(&cache, &client).await?;
        wait_until_gone(&mut connection, "product:5").await?;
        let reads = async || Ok(reader(&client).await?.filter(|now| Some(*now) != before).map(drop));
        Wait::new("a new reader", STEP_LIMIT).by_polling(reads).await?;

        // A dropped slot loses changes, so all keys of the table must be invalidated.
        write(&mut connection, &["product:4", "other"]).await?;
        client.batch_execute("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots").await?;
        let drop = async || {
            let dropped =
                client.batch_execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await;
            Ok(dropped.is_ok().then_some(()))
        };
        Wait::new("the slot to be dropped", STEP_LIMIT).by_polling(drop).await?;
        wait_until_gone(&mut connection, "product:4").await?;
        ensure!(read(&mut connection, "other").await?.is_some(), "a key without a table has ended");
        scenario.wait_for_event(STEP_LIMIT, |event| event.starts_with("InvalidationGap")).await?;

        // Once the condition holds for a new template, the pod has invalidated what was cached before.
        write(&mut connection, &["added:6"]).await?;
        let tables = json!([{ "name": "order", "keys": ["added:{id}"] }]);
        cache.patch(&json!({ "postgres": { "invalidation": { "tables": tables } } })).await?;
        scenario.kubectl(&["wait", "cc/shop", "--for=condition=InvalidationReady", "--timeout=2m"]).await?;
        ensure!(read(&mut connection, "added:6").await?.is_none(), "the new template is not followed yet");

        report_has_the_invalidation_pod(scenario).await?;

        ensure!(client.query_one(SLOT, &[]).await?.get::<_, i64>(0) == 1);
        cache.clusters().delete(&cache.name, &DeleteParams::default()).await?;
        let slots = async || Ok((client.query_one(SLOT, &[]).await?.get::<_, i64>(0) == 0).then_some(()));
        Wait::new("the slot to go with the cache", STEP_LIMIT).by_polling(slots).await
    });
}

#[test]
fn invalidation_leaves_nothing_in_the_database_when_its_namespace_is_deleted() {
    scenario("invalidation-namespace", LIMIT, async |_| {
        let database = Postgres::start().await?;
        // The namespace is deleted when this inner scenario ends.
        let inner = run_scenario("invalidation-deleted", LIMIT, async |scenario| {
            let client = prepare(scenario, &database).await?;
            client.batch_execute("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'").await?;
            client.batch_execute("SELECT pg_reload_conf()").await?;
            let cache = scenario.cache("shop");
            let tables = json!([{ "name": "order", "keys": ["product:{id}"] }]);
            let postgres = json!({ "secretName": "database", "invalidation": { "tables": tables } });
            cache.apply(&json!({ "postgres": postgres })).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            cache.wait_for_condition("InvalidationReady", "True", STEP_LIMIT).await.map(drop)
        });
        Box::pin(inner).await?;
        let client = database.connect().await?;
        let left = "SELECT FROM pg_replication_slots UNION ALL SELECT FROM pg_publication";
        let are_dropped = async || Ok(client.query(left, &[]).await?.is_empty().then_some(()));
        Wait::new("the slot and the publication to be dropped", STEP_LIMIT).by_polling(are_dropped).await
    });
}

async fn report_has_the_invalidation_pod(scenario: &Scenario) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("report.tar.gz");
    let mut report = scenario.plugin("report")?;
    report.args(["shop", "--file"]).arg(&file);
    run_successfully(report, "").await?;
    let mut tar = Command::new("tar");
    tar.arg("-xzOf").arg(&file).args(["--wildcards", "*/shop-invalidation-*/invalidation.log"]);
    let log = run_successfully(tar, "").await?;
    ensure!(log.contains("reading changes"), "{log}");
    Ok(())
}

async fn prepare(scenario: &Scenario, database: &Postgres) -> Result<Client> {
    let secret = database.admit_pods(scenario.kubernetes.host_address()?).await?;
    scenario.apply_secret("database", secret).await?;
    let client = database.connect().await?;
    let tables = "CREATE TABLE \"order\" (id bigint PRIMARY KEY, price bigint);
         ALTER TABLE \"order\" OWNER TO shop;
         INSERT INTO \"order\" SELECT id, 1 FROM generate_series(1, 100) AS id";
    client.batch_execute(tables).await?;
    Ok(client)
}

async fn wait_for_problem(cache: &Cache, words: &str) -> Result<()> {
    let found = |object: &kube::core::DynamicObject| {
        object.data.pointer("/status/problems").filter(|problems| problems.to_string().contains(words)).map(drop)
    };
    cache.wait_for(&format!("a problem with {words}"), STEP_LIMIT, found).await
}

/// Returns the pid of the WAL sender that is streaming now. Checks its state, because a slot is also active while it is
/// being created.
async fn reader(client: &Client) -> Result<Option<i32>> {
    let query = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'";
    Ok(client.query_opt(query, &[]).await?.map(|row| row.get(0)))
}

/// Stops the reader, and returns its PostgreSQL backend's pid. The backend may notice only later.
async fn end_reader(cache: &Cache, client: &Client) -> Result<Option<i32>> {
    let process = reader(client).await?;
    let pods: Api<Pod> = cache.api();
    for pod in pods.list(&ListParams::default().labels("app.kubernetes.io/component=invalidation")).await? {
        let name = pod.metadata.name.as_deref().context("a name")?;
        pods.delete(name, &DeleteParams::default().grace_period(0)).await?;
    }
    Ok(process)
}

/// Writes values that persist. A value written just after an invalidation would expire on its own.
async fn write(connection: &mut Connection, keys: &[&str]) -> Result<()> {
    for key in keys {
        write_lasting(connection, &["SET", key, "old"]).await?;
    }
    Ok(())
}

async fn write_lasting(connection: &mut Connection, set: &[&str]) -> Result<()> {
    let begun = Instant::now();
    loop {
        connection.call(set).await?;
        if connection.call(&["TTL", set[1]]).await? == Reply::Integer(-1) {
            return Ok(());
        }
        ensure!(begun.elapsed() < STEP_LIMIT, "{} would not stay", set[1]);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn read(connection: &mut Connection, key: &str) -> Result<Option<Vec<u8>>> {
    match connection.call(&["GET", key]).await? {
        Reply::BulkString(value) => Ok(Some(value.to_vec())),
        Reply::Null => Ok(None),
        reply => bail!("{reply:?}"),
    }
}

async fn wait_until_gone(connection: &mut Connection, key: &str) -> Result<()> {
    let begun = Instant::now();
    while read(connection, key).await?.is_some() {
        ensure!(begun.elapsed() < STEP_LIMIT, "{key} is still there");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn ends_the_keys_of_a_changed_row(connection: &mut Connection, client: &Client) -> Result<()> {
    write(connection, &["product:1", "popular:1", "list:1:a", "list:1:b", "list:10:a", "product:2"]).await?;
    write_lasting(connection, &["SET", "page", "old", "TAGS", "order:7", "order:1"]).await?;
    write_lasting(connection, &["SET", "other page", "old", "TAGS", "order:10"]).await?;
    client.batch_execute("BEGIN; UPDATE \"order\" SET price = 2 WHERE id = 2; ROLLBACK").await?;
    client.batch_execute("UPDATE \"order\" SET price = 2 WHERE id = 1").await?;
    for key in ["product:1", "popular:1", "list:1:a", "list:1:b", "page"] {
        wait_until_gone(connection, key).await?;
    }
    ensure!(read(connection, "popular:1").await?.is_some(), "others don't get the old value while one renews it");
    for key in ["list:10:a", "product:2", "other page"] {
        ensure!(read(connection, key).await?.is_some(), "{key} has ended, although its row has not changed");
    }
    Ok(())
}

/// Logs the delay from a commit to the invalidation of its key.
async fn log_delays(scenario: &Scenario, connection: &mut Connection, client: &Client) -> Result<()> {
    let mut delays = Vec::new();
    for id in 20..70 {
        let key = format!("product:{id}");
        write(connection, &[&key]).await?;
        client.execute("UPDATE \"order\" SET price = 3 WHERE id = $1", &[&i64::from(id)]).await?;
        let committed = Instant::now();
        wait_until_gone(connection, &key).await?;
        delays.push(committed.elapsed());
    }
    delays.sort_unstable();
    scenario.log(format!("a change ends its keys after {:?} (median), at most {:?}", delays[25], delays[49]));
    Ok(())
}
