//! The SQL of `kubectl mizuya sql`, with the roles that the documentation names and no other privileges.

use super::{Shop, loaded_rows, wait_for_count};
use anyhow::Result;
use mizuya_e2e::testbed::program::{built_programs, run_successfully};
use serde_json::{Value, json};
use tokio::process::Command;

const PUBLICATIONS: &str = "SELECT count(*) FROM pg_publication";

async fn script(postgres: &Value, flags: &[&str]) -> Result<String> {
    let manifest = json!({ "kind": "CacheCluster", "metadata": { "name": "shop" }, "spec": { "postgres": postgres } });
    let mut plugin = Command::new(built_programs()?.join("kubectl-mizuya"));
    plugin.env("KUBECONFIG", "/dev/null").args(["sql", "-f", "-"]).args(flags);
    run_successfully(plugin, &manifest.to_string()).await
}

/// Runs statements as the owner of the tables, who is no superuser.
async fn as_owner(shop: &Shop, statements: &str) -> Result<()> {
    let session = shop.database.connect().await?;
    session.batch_execute("SET ROLE owner").await?;
    Ok(session.batch_execute(statements).await?)
}

async fn without_publication(loads: Value) -> Result<Shop> {
    let shop = Shop::with_loads(loads).await?;
    shop.sql(
        "DROP PUBLICATION mizuya_shop; CREATE ROLE mizuya_reader LOGIN; CREATE ROLE owner;
         ALTER DATABASE postgres OWNER TO owner; ALTER TABLE products OWNER TO owner",
    )
    .await?;
    Ok(shop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn the_first_setup_works_at_the_first_try_and_the_cleanup_leaves_nothing() -> Result<()> {
    let mut users = loaded_rows("Users", "name");
    users["table"] = json!("private.Users");
    let mut shop = without_publication(json!({ "public": true, "rows": [users] })).await?;
    let odd = r#"public."it's $$ \ odd""#;
    let tables = format!(
        "CREATE SCHEMA private; CREATE TABLE private.\"Users\" (id int PRIMARY KEY, name text, password text);
         INSERT INTO private.\"Users\" VALUES (1, 'old'); CREATE TABLE {odd} (id int PRIMARY KEY)"
    );
    as_owner(&shop, &tables).await?;
    shop.sql("ALTER DATABASE postgres SET standard_conforming_strings = off").await?;
    shop.tables.push(json!({ "name": odd, "keys": ["odd:{id}"] }));
    shop.loader_role = "mizuya_reader";
    let postgres = json!({
        "secretName": "stream",
        "invalidation": { "tables": shop.tables },
        "loads": { "secretName": "reader", "rows": [users] },
    });
    for _ in 0..2 {
        as_owner(&shop, &script(&postgres, &[]).await?).await?;
    }
    shop.read_changes().await?;
    shop.wait_for_name("Users:1", "old").await?;
    shop.cache.call(&["MSET", "product:1", "old", "odd:1", "none"]).await?;
    shop.sql(&format!("UPDATE private.\"Users\" SET name = 'new'; DELETE FROM products; INSERT INTO {odd} VALUES (1)"))
        .await?;
    shop.wait_for_name("Users:1", "new").await?;
    shop.wait_until_gone("product:1").await?;
    shop.wait_until_gone("odd:1").await?;
    shop.cluster.until(1, "no problem", |status| status.problems.is_empty());
    let readable = "SELECT count(*) FROM information_schema.column_privileges WHERE grantee = 'mizuya_reader'";
    wait_for_count(&shop.client, 2, readable).await?;

    let cleanup = script(&postgres, &["--cleanup"]).await?;
    shop.sql("SELECT pg_create_logical_replication_slot('mizuya_shop_eu_0123abcd_0123abcd', 'pgoutput')").await?;
    shop.sql(&cleanup).await?;
    wait_for_count(&shop.client, 1, PUBLICATIONS).await?;
    shop.stream = None;
    wait_for_count(&shop.client, 0, "SELECT count(*) FROM pg_replication_slots WHERE active").await?;
    assert!(format!("{:?}", as_owner(&shop, &cleanup).await).contains("as the replication role first"));
    shop.sql(&format!("SET ROLE mizuya; {cleanup} RESET ROLE")).await?;
    as_owner(&shop, &cleanup).await?;
    wait_for_count(&shop.client, 0, PUBLICATIONS).await?;
    let slot = shop.client.query_one("SELECT slot_name::text FROM pg_replication_slots", &[]).await?;
    assert!(slot.get::<_, &str>(0).starts_with("mizuya_shop_eu_"), "the slot of another cache stays");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn the_setup_never_makes_an_update_fail() -> Result<()> {
    let shop = without_publication(Value::Null).await?;
    as_owner(
        &shop,
        "CREATE TABLE keyless (id int);
         CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
         CREATE TABLE growing (id int) PARTITION BY LIST (id);
         CREATE TABLE split (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE part PARTITION OF split DEFAULT; ALTER TABLE part REPLICA IDENTITY NOTHING;
         CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent);
         CREATE TABLE derived (id int, twice int GENERATED ALWAYS AS (2 * id) STORED);
         ALTER TABLE derived REPLICA IDENTITY FULL;
         CREATE TABLE ruled (id int); CREATE RULE kept AS ON DELETE TO ruled DO INSTEAD NOTHING",
    )
    .await?;
    let setup = async |table: &str| {
        let tables = ["products", table].map(|name| json!({ "name": name, "keys": ["all:*"] }));
        let sql = script(&json!({ "secretName": "stream", "invalidation": { "tables": tables } }), &[]).await?;
        anyhow::Ok(as_owner(&shop, &sql).await)
    };
    for table in ["keyless", "deferred", "growing", "split", "ruled"] {
        let error = format!("{:?}", setup(table).await?);
        assert!(error.contains("replica identity"), "{table}: {error}");
        wait_for_count(&shop.client, 0, PUBLICATIONS).await?;
    }
    setup("parent").await??;
    // PostgreSQL 18 would reject the updates of this table, and earlier versions wouldn't.
    let _ = setup("derived").await?;
    shop.sql("UPDATE parent SET id = 1; UPDATE derived SET id = 1").await?;
    wait_for_count(&shop.client, 3001, "SELECT count(*) FROM products").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn the_setup_refuses_a_key_with_a_column_outside_the_replica_identity() -> Result<()> {
    let shop = without_publication(Value::Null).await?;
    as_owner(
        &shop,
        "CREATE TABLE orders (id int, buyer int NOT NULL, PRIMARY KEY (id) INCLUDE (buyer));
         CREATE UNIQUE INDEX both_columns ON orders (id, buyer)",
    )
    .await?;
    let setup = async |field: &str, template: &str| {
        let tables = json!([{ "name": "orders", field: ["order:{id}", template] }]);
        let sql = script(&json!({ "secretName": "stream", "invalidation": { "tables": tables } }), &[]).await?;
        anyhow::Ok(format!("{:?}", as_owner(&shop, &sql).await))
    };
    for field in ["keys", "tags"] {
        let error = setup(field, "orders-of:{buyer}").await?;
        assert!(error.contains("orders-of:{buyer} uses") && error.contains("REPLICA IDENTITY FULL"), "{error}");
        wait_for_count(&shop.client, 0, PUBLICATIONS).await?;
    }
    assert!(setup("keys", "orders-of:{byer}").await?.contains("has no column"));
    for identity in ["FULL", "USING INDEX both_columns"] {
        as_owner(&shop, &format!("ALTER TABLE orders REPLICA IDENTITY {identity}")).await?;
        assert_eq!(setup("keys", "orders-of:{buyer}").await?, "Ok(())");
    }
    as_owner(&shop, "ALTER TABLE orders REPLICA IDENTITY DEFAULT").await?;
    let error = setup("keys", "orders-of:{buyer}").await?;
    assert!(error.contains("replica identity"), "a table that is published is checked too: {error}");
    Ok(())
}
