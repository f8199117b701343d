//! Rows that applications keep in their own memory, with `CLIENT TRACKING`.

use super::shop::Shop;
use anyhow::Result;
use mizuya_testkit::{Client, wait_until};
use serde_json::json;

/// Reads `user:9000`, and again only after an invalidation.
struct Application {
    client: Client,
    kept: Option<String>,
}

impl Application {
    fn new(mut client: Client) -> Self {
        client.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK")]);
        Self { client, kept: None }
    }

    fn read(&mut self) -> String {
        if self.kept.is_none() {
            self.client.add(&[b"GET", b"user:9000"]);
        }
        self.client.add(&[b"PING"]);
        self.client.send();
        let replies = std::iter::repeat_with(|| self.client.receive().text);
        let (pushes, replies): (Vec<_>, Vec<_>) =
            replies.take_while(|text| text != "+PONG").partition(|text| text.starts_with('>'));
        let value = self.kept.take().unwrap_or_else(|| replies.concat().replace(r#"\""#, "\""));
        self.kept = (pushes.is_empty() && !value.starts_with('-')).then(|| value.clone());
        value
    }

    fn wait_until_kept(&mut self, part: &str) {
        let kept = || {
            self.read();
            self.kept.clone().unwrap_or_default()
        };
        wait_until(&format!("an application keeps {part}"), kept, |kept| kept.contains(part));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn rows_that_change_in_the_database_leave_the_memory_of_applications() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "loads": { "max_age": "3s" } })).await?;
    let stream = shop.follow_changes(&cache).await?;
    let mut applications = [1, 2].map(|member| Application::new(cache.cluster.client(member)));
    let changes = [
        ("SELECT 1", "_"),
        ("INSERT INTO users (id) VALUES (9000)", r#""version":1"#),
        ("UPDATE users SET version = 2 WHERE id = 9000", r#""version":2"#),
        ("TRUNCATE users", "_"),
    ];
    for (statement, expected) in changes {
        shop.sql(statement).await?;
        for application in &mut applications {
            application.wait_until_kept(expected);
        }
    }

    // Without the change stream, only `max_age` invalidates an application's local copy.
    drop(stream);
    shop.sql("INSERT INTO users (id, version) VALUES (9000, 3)").await?;
    wait_until("the old value is given up", || applications[0].read(), |value| value.contains(r#""version":3"#));
    Ok(())
}
