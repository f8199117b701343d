//! `spec.postgres.loads`: a cache reads missing rows from a real PostgreSQL, and warms another cache with their keys.

use anyhow::{Result, ensure};
use kube::api::DeleteParams;
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition};
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_e2e::testbed::{Cache, Postgres, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::time::Duration;

use super::warm::warm;

const LIMIT: Duration = Duration::from_mins(10);
const STEP_LIMIT: Duration = Duration::from_mins(3);

#[test]
fn loads_read_missing_rows_follow_their_changes_and_warm_another_cache() {
    scenario("loads", LIMIT, async |scenario| {
        let database = Postgres::start().await?;
        let stream = database.admit_pods(scenario.kubernetes.host_address()?).await?;
        scenario.apply_secret("reader", database.admit_reader(&stream).await?).await?;
        scenario.apply_secret("stream", stream).await?;
        scenario.apply_secret("users", json!({ "default": "password" })).await?;
        scenario.apply_secret("regions", json!({ "europe": "redis://europe:3320" })).await?;
        let client = database.connect().await?;
        let table = "CREATE TABLE users (id bigint PRIMARY KEY, mail text UNIQUE); ALTER TABLE users OWNER TO shop;
                     INSERT INTO users SELECT id, 'mail' || id FROM generate_series(1, 300) AS id";
        client.batch_execute(table).await?;

        let shop = scenario.cache("shop");
        let europe = scenario.cache("europe");
        let rows = |key| json!({ "key": key, "table": "public.users", "columns": ["id", "mail"], "ttl": "1h" });
        let postgres = |loads| json!({ "secretName": "stream", "loads": loads });
        let loads = json!({ "secretName": "reader", "allowAnonymous": true, "rows": [rows("user:{id}")] });
        europe.apply(&json!({ "replicas": 1, "postgres": postgres(loads) })).await?;
        let loads = json!({
            "secretName": "reader", "maxConnections": 2, "maxAge": "20s", "warmCachesSecretName": "regions",
            "rows": [rows("user:{id}"), rows("mail:{mail}")],
        });
        shop.apply(&json!({ "auth": { "secretName": "users" }, "postgres": postgres(loads) })).await?;
        shop.wait_until_ready(READY_LIMIT).await?;

        let is_refused = |object: &kube::core::DynamicObject| {
            let condition = condition(object, "LoadsReady")?;
            condition.message.contains("ALTER TABLE users REPLICA IDENTITY FULL").then_some(())
        };
        shop.wait_for("the key with a mail address to be refused", STEP_LIMIT, is_refused).await?;
        let mut doctor = scenario.plugin("doctor")?;
        doctor.arg("shop");
        let findings = run(doctor, "").await?.stdout;
        ensure!(findings.contains("LoadRefused") && findings.contains("mail:{mail}"), "{findings}");
        let mut sql = scenario.plugin("sql")?;
        sql.args(["shop", "--reader", "reader"]);
        let sql = run_successfully(sql, "").await?;
        let refusal = format!("{:?}", client.batch_execute(&sql).await);
        ensure!(refusal.contains("ALTER TABLE users REPLICA IDENTITY FULL"), "the script ended with {refusal}");
        client.batch_execute("ROLLBACK; ALTER TABLE users REPLICA IDENTITY FULL").await?;
        client.batch_execute(&sql).await?;
        shop.wait_for_condition("LoadsReady", "True", STEP_LIMIT).await?;
        europe.wait_for_condition("LoadsReady", "True", STEP_LIMIT).await?;
        let status = &shop.object().await?.data["status"]["loads"];
        ensure!(*status == json!({ "maxConnections": 3, "connectionsPerNode": 1 }), "{status}");

        let mut connection = Connection::open(shop.service_address().await?).await?;
        connection.call(&["AUTH", "password"]).await?;
        let old = json!({ "id": 7, "mail": "mail7" });
        for (key, row) in [("user:7", &old), ("mail:mail7", &old), ("mail:new", &Value::Null)] {
            wait_for_row(&mut connection, key, row).await?;
        }
        let forged = connection.call(&["SET", "user:7", "forged"]).await;
        ensure!(format!("{forged:?}").contains("LOADEDKEY"), "a write of a loaded key got {forged:?}");
        client.batch_execute("UPDATE users SET mail = 'new' WHERE id = 7").await?;
        let new = json!({ "id": 7, "mail": "new" });
        for (key, row) in [("user:7", &new), ("mail:mail7", &Value::Null), ("mail:new", &new)] {
            wait_for_row(&mut connection, key, row).await?;
        }
        warms_by_keys(scenario, &mut connection, &europe).await?;

        // A cache without its database would not be healthy.
        for cache in [shop, europe] {
            cache.clusters().delete(&cache.name, &DeleteParams::default()).await?;
        }
        let slots = "SELECT FROM pg_replication_slots";
        let are_dropped = async || Ok(client.query(slots, &[]).await?.is_empty().then_some(()));
        Wait::new("the slots to go with their caches", STEP_LIMIT).by_polling(are_dropped).await
    });
}

/// Errors count as "not yet": a query may time out on a busy machine.
async fn wait_for_row(connection: &mut Connection, key: &str, expected: &Value) -> Result<()> {
    let has_row = async || {
        let Ok(value) = connection.get(key).await else { return Ok(None) };
        Ok((serde_json::from_str::<Value>(value.as_deref().unwrap_or("null"))? == *expected).then_some(()))
    };
    Wait::new(&format!("{key} to be {expected}"), STEP_LIMIT).by_polling(has_row).await
}

async fn warms_by_keys(scenario: &Scenario, shop: &mut Connection, europe: &Cache) -> Result<()> {
    let mut europe = Connection::open(europe.service_address().await?).await?;
    // A key is sent only once for each load, and is dropped if the other cache does not answer.
    let is_warm = async || {
        shop.execute_all(&[args(["DEL", "user:8"]), args(["GET", "user:8"])]).await?;
        Ok((europe.call(&["EXISTS", "user:8"]).await? == Reply::Integer(1)).then_some(()))
    };
    Wait::new("the other cache to load the same row", STEP_LIMIT).by_polling(is_warm).await?;

    let keys: Vec<String> = (51..=310).map(|id| format!("user:{id}")).collect();
    let mut plugin = scenario.plugin("warm")?;
    plugin.args(["europe", "--keys", "-"]);
    let printed = run_successfully(plugin, &keys.join("\n")).await?;
    ensure!(printed.trim() == "europe: 250 rows are loaded, 10 keys have no row", "{printed}");
    ensure!(europe.call(&["EXISTS", "user:51", "user:300"]).await? == Reply::Integer(2));

    let printed = warm(scenario, &["shop", "--from", "europe", "--prefix", "user:29"]).await?;
    ensure!(printed.starts_with("shop: 10 rows are loaded"), "{printed}");
    ensure!(shop.call(&["EXISTS", "user:295"]).await? == Reply::Integer(1));
    Ok(())
}
