//! Runs the commands of a documentation page as they are written, so that they keep working for readers.

use super::kubernetes::Kubernetes;
use super::program::run_successfully;
use crate::source_tree;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use tokio::process::Command;

/// Makes the script fail fast, and kill its background jobs on exit.
const PREFACE: &str = "set -euxo pipefail\ntrap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n";
/// Stands for a reader's pause after a background command. If the script forwards a port, the pause is replaced by
/// polling that port, which may take longer on a busy machine.
const WAIT: &str = "sleep 3\n";

/// The code blocks of a language in a page below `docs/`.
pub fn blocks(page: &str, language: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(source_tree().join("docs").join(page))?;
    let start = format!("```{language}\n");
    let after = text.split(&start).skip(1);
    let blocks: Vec<String> = after.filter_map(|rest| Some(rest.split("```").next()?.to_owned())).collect();
    ensure!(!blocks.is_empty(), "{page} has no blocks of {language}");
    Ok(blocks)
}

/// Returns the local port in a command such as `kubectl port-forward service/NAME 3320`.
fn forwarded_port(script: &str) -> Option<&str> {
    let command = script.lines().find(|line| line.starts_with("kubectl port-forward"))?;
    command.split_whitespace().find_map(|word| word.split(':').next().filter(|port| port.parse::<u16>().is_ok()))
}

/// Runs all `sh` blocks of a page below `docs/` as one script. `replace` lists text substitutions for the test, such as
/// the registry's address. `programs` and kubectl are put on the `PATH`.
pub async fn run_page(
    kubernetes: &Kubernetes,
    namespace: &str,
    page: &str,
    replace: &[(&str, &str)],
    programs: &[&Path],
) -> Result<()> {
    let mut script = PREFACE.to_owned();
    for block in blocks(page, "sh")? {
        script.push_str(&block);
        script.push_str(if block.trim_end().ends_with('&') { WAIT } else { "" });
    }
    for (from, to) in replace {
        ensure!(script.contains(from), "{page} doesn't have '{from}'");
        script = script.replace(from, to);
    }
    if let Some(port) = forwarded_port(&script) {
        let is_open = format!("(: </dev/tcp/127.0.0.1/{port}) 2>/dev/null");
        script = script.replace(WAIT, &format!("for _ in {{1..300}}; do {is_open} && break; sleep 0.2; done\n"));
    }
    let folder = tempfile::tempdir()?;
    for program in programs.iter().copied().chain([kubernetes.kubectl_path()]) {
        symlink(program, folder.path().join(program.file_name().context("a program has a name")?))?;
    }
    let kubeconfig = folder.path().join("kubeconfig");
    fs::copy(kubernetes.kubeconfig(), &kubeconfig)?;
    script.insert_str(PREFACE.len(), &format!("kubectl config set-context --current --namespace={namespace}\n"));
    let mut bash = Command::new("bash");
    bash.arg("-c").arg(&script).current_dir(folder.path()).env("KUBECONFIG", &kubeconfig).kill_on_drop(true);
    bash.env("PATH", format!("{}:{}", folder.path().display(), std::env::var("PATH")?));
    println!("{}", run_successfully(bash, "").await.with_context(|| format!("the commands of {page} fail"))?);
    Ok(())
}
