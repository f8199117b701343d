//! Runs other programs to completion.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The folder with the programs of this source tree, for tests that run them without a container.
pub fn built_programs() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let folder = test.ancestors().find(|folder| folder.ends_with("build")).and_then(Path::parent);
    let folder = folder.context("tests are in the folder `build`, beside the programs")?;
    Ok(folder.to_owned())
}

/// Returns the path of `mizuya-node` in [`built_programs`].
pub fn built_node() -> Result<PathBuf> {
    let file = built_programs()?.join("mizuya-node");
    ensure!(file.is_file(), "{} is missing: cargo build --workspace --bins", file.display());
    Ok(file)
}

/// A program's output and exit status.
#[derive(Clone, Debug)]
pub struct Output {
    /// Whether its exit code was 0.
    pub success: bool,
    /// The standard output, with invalid UTF-8 replaced.
    pub stdout: String,
    /// The standard error, with invalid UTF-8 replaced.
    pub stderr: String,
}

/// Runs a program with this standard input. The result is an error only if the program can't be started.
pub async fn run(mut command: Command, input: &str) -> Result<Output> {
    let name = command.as_std().get_program().to_string_lossy().into_owned();
    let stdio = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = stdio.spawn().with_context(|| format!("can't start {name}"))?;
    let mut stdin = child.stdin.take().context("the pipe was just created")?;
    stdin.write_all(input.as_bytes()).await?;
    drop(stdin);
    let output = child.wait_with_output().await?;
    Ok(Output {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// As [`run`], but a program that fails is an error, with everything that it printed. Returns its standard output.
pub async fn run_successfully(command: Command, input: &str) -> Result<String> {
    let line = format!("{:?}", command.as_std());
    let output = run(command, input).await?;
    ensure!(output.success, "{line} failed:\n{}{}", output.stdout, output.stderr);
    Ok(output.stdout)
}

/// Downloads a Go module that a folder of `tools/kubernetes` requires, and returns its source folder.
pub async fn go_module_folder(folder: &str, module: &str) -> Result<PathBuf> {
    let mut go = Command::new("go");
    go.current_dir(crate::source_tree().join("tools/kubernetes").join(folder))
        .args(["mod", "download", "-json", module]);
    let found: serde_json::Value = serde_json::from_str(&run_successfully(go, "").await?)?;
    Ok(found["Dir"].as_str().context("Go names no folder")?.into())
}
