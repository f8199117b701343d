//! The node and the plugin as users install them outside the source tree: from a release's archives, or with cargo.

use anyhow::{Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_testkit::{Network, Process};
use std::fs;
use std::path::Path;
use tokio::process::Command;

use crate::programs::{ARCHITECTURE, as_outside_of_cargo};

/// The repository in the documented commands.
const REPOSITORY: &str = "https://github.com/OWNER/REPOSITORY";

/// `make test-install` runs this. It installs the checkout's last commit, not its uncommitted changes.
#[tokio::test]
async fn cargo_install_works_as_documented() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let page = fs::read_to_string(source_tree().join("docs/install.md"))?;
    for line in page.lines().map(str::trim).filter(|line| line.starts_with("cargo install --locked --git")) {
        let line = line.replace(REPOSITORY, &format!("file://{}", source_tree().canonicalize()?.display()));
        let mut cargo = Command::new("cargo");
        as_outside_of_cargo(&mut cargo).args(line.split(' ').skip(1)).current_dir(&folder);
        cargo.env("CARGO_INSTALL_ROOT", folder.path()).env("CARGO_TARGET_DIR", folder.path().join("build"));
        ensure!(cargo.status().await?.success(), "{line} failed");
    }
    use_programs(&folder.path().join("bin")).await
}

pub(crate) async fn unpack_and_use(release: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let checksums = fs::read_to_string(release.join("SHA256SUMS"))?;
    for program in ["mizuya-node", "kubectl-mizuya"] {
        let archive = format!("{program}-linux-{ARCHITECTURE}.tar.gz");
        ensure!(checksums.contains(&archive), "{archive} has no checksum, and would not be published");
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(release.join(archive)).arg(program).current_dir(&folder);
        run_successfully(tar, "").await?;
    }
    use_programs(folder.path()).await
}

async fn use_programs(folder: &Path) -> Result<()> {
    let network = Network::default();
    let mut node = std::process::Command::new(folder.join("mizuya-node"));
    node.args(["--mode", "single", "--bind-addr", &network.client_address(1).to_string()]);
    let mut node = Process::spawn(node.args(["--http-addr", &network.http_address(1).to_string()]).current_dir(folder));
    network.until_ready(1);
    network.client(1).expect(&[("SET key value", "+OK"), ("EVAL \"return redis.call('GET', 'key')\" 0", "$5 value")]);
    ensure!(network.http(1, "/").1.contains("<title>"), "the node has no status page");
    node.stop();

    let mut plugin = Command::new(folder.join("kubectl-mizuya"));
    plugin.args(["sql", "-f", "-"]).current_dir(folder);
    let sql =
        run_successfully(plugin, &fs::read_to_string(source_tree().join("manifests/samples/loads.yaml"))?).await?;
    ensure!(sql.contains(r#""public"."users""#), "{sql}");
    Ok(())
}
