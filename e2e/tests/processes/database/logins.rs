//! A server without a verified certificate gets the password only by SCRAM.

use super::{Shop, loaded_rows};
use anyhow::Result;
use mizuya_testkit::wait_until_async;
use mizuya_wire::Reason;
use serde_json::json;

const REFUSAL: &str = "asks for the password without SCRAM";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn neither_the_stream_nor_a_load_sends_its_password_to_an_unverified_server() -> Result<()> {
    let mut shop = Shop::with_loads(json!({ "public": true, "rows": [loaded_rows("users", "name")] })).await?;
    shop.sql(
        "CREATE TABLE users (id int PRIMARY KEY, name text); INSERT INTO users VALUES (1, 'first');
         GRANT SELECT ON users TO mizuya; ALTER PUBLICATION mizuya_shop ADD TABLE users;
         ALTER ROLE mizuya PASSWORD 'secret'",
    )
    .await?;
    shop.database.ask_for_password("mizuya", "password").await?;
    shop.start_reader()?;
    shop.wait_for_problem("public.users", REFUSAL);
    let problems_after_a_miss = async || {
        let _ = shop.cache.get("users:1").await;
        shop.cluster.status(1).problems
    };
    wait_until_async("the loader refuses the login", problems_after_a_miss, |problems| {
        problems.iter().any(|it| it.code == Reason::LoadsFailing.as_str() && it.message.contains(REFUSAL))
    })
    .await;
    shop.database.ask_for_password("mizuya", "scram-sha-256").await?;
    shop.wait_for_name("users:1", "first").await
}
