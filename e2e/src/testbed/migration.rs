//! A running `kubectl mizuya migrate`.

use anyhow::{Context, Result, ensure};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, Command};

/// A migration that has copied the keys, and follows the source's changes.
pub struct Migration {
    plugin: Child,
    stderr: BufReader<ChildStderr>,
    /// The command line, and the plugin's standard error so far.
    log: String,
}

impl Migration {
    /// Starts the plugin, and waits until the copy is complete.
    pub async fn start(mut command: Command) -> Result<Self> {
        let mut log = format!("kubectl {:?}\n", command.as_std().get_args().collect::<Vec<_>>());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut plugin = command.kill_on_drop(true).spawn()?;
        let mut stderr = BufReader::new(plugin.stderr.take().context("the pipe was just created")?);
        while !log.contains("press Enter") {
            ensure!(stderr.read_line(&mut log).await? > 0, "the migration has ended early: {log}");
        }
        Ok(Self { plugin, stderr, log })
    }

    /// Presses Enter. Returns the plugin's result, or fails if keys differ.
    pub async fn switch_over(self) -> Result<String> {
        let Self { mut plugin, mut stderr, mut log } = self;
        plugin.stdin.take().context("the pipe was just created")?.write_all(b"\n").await?;
        stderr.read_to_string(&mut log).await?;
        let output = plugin.wait_with_output().await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "the migration has failed: {log}{printed}");
        Ok(printed.trim().to_owned())
    }
}
