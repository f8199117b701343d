//! Rows that applications keep in their own memory, with `CLIENT TRACKING`.

use super::shop::{Cache, LIMIT, Shop};
use anyhow::{Context, Result};
use mizuya_e2e::testbed::Wait;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Reads one key, and again only after an invalidation.
struct Application {
    connection: BufReader<TcpStream>,
    key: &'static str,
    /// The lines of the key's reply.
    kept: Option<String>,
}

impl Application {
    async fn connect(cache: &Cache, node: usize, key: &'static str) -> Result<Self> {
        let connection = BufReader::new(TcpStream::connect(cache.address(node)).await?);
        let mut application = Self { connection, key, kept: None };
        application.exchange("HELLO 3\r\nCLIENT TRACKING ON").await?;
        Ok(application)
    }

    /// Returns the replies and pushes up to now.
    async fn exchange(&mut self, commands: &str) -> Result<String> {
        self.connection.write_all(format!("{commands}\r\nPING\r\n").as_bytes()).await?;
        let mut lines = String::new();
        while !lines.ends_with("+PONG\r\n") {
            let count = self.connection.read_line(&mut lines).await?;
            count.checked_sub(1).context("the connection has ended")?;
        }
        Ok(lines)
    }

    async fn read(&mut self) -> Result<String> {
        let command = if self.kept.is_some() { String::new() } else { format!("GET {}", self.key) };
        let lines = self.exchange(&command).await?;
        let is_usable = !lines.contains("invalidate") && !lines.starts_with('-');
        let value = self.kept.take().unwrap_or(lines);
        self.kept = is_usable.then(|| value.clone());
        Ok(value)
    }

    async fn wait_until_kept(&mut self, part: &str) -> Result<()> {
        let is_kept = async || Ok((self.read().await?.contains(part) && self.kept.is_some()).then_some(()));
        Wait::new(&format!("an application to keep {part}"), LIMIT).by_polling(is_kept).await
    }
}

#[tokio::test]
async fn rows_that_change_in_the_database_leave_the_memory_of_applications() -> Result<()> {
    let shop = Shop::open().await?;
    let cache = shop.cache(2, json!({ "loads": { "max_age": "3s" } })).await?;
    let stream = shop.follow_changes(&cache).await?;
    let mut applications = Vec::new();
    for node in 0..2 {
        applications.push(Application::connect(&cache, node, "user:9000").await?);
    }
    let changes = [
        ("SELECT 1", "_\r\n"),
        ("INSERT INTO users (id) VALUES (9000)", r#""version":1"#),
        ("UPDATE users SET version = 2 WHERE id = 9000", r#""version":2"#),
        ("TRUNCATE users", "_\r\n"),
    ];
    for (statement, expected) in changes {
        shop.sql(statement).await?;
        for application in &mut applications {
            application.wait_until_kept(expected).await.context(statement)?;
        }
    }

    // Without the change stream, only `max_age` invalidates an application's local copy.
    drop(stream);
    shop.sql("INSERT INTO users (id, version) VALUES (9000, 3)").await?;
    let has_row = async || Ok(applications[0].read().await?.contains(r#""version":3"#).then_some(()));
    Wait::new("an application to give up its old value", LIMIT).by_polling(has_row).await
}
