//! The programs that the test runs: a registry, Helm, and the scripts that build and push a release.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::Kubernetes;
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_local_kubernetes::test_program;
use std::env;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::process::{Child, Command};

pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// An empty registry on this machine, which containerd uses without TLS.
pub(crate) struct Registry {
    /// Such as `127.0.0.1:5000`.
    pub(crate) address: String,
    _files: TempDir,
    _process: Child,
}

impl Registry {
    pub(crate) fn start() -> Result<Self> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let files = tempfile::tempdir()?;
        let config = files.path().join("config.yaml");
        let folder = files.path().join("storage");
        let storage = format!("{{filesystem: {{rootdirectory: {}}}}}", folder.display());
        fs::write(
            &config,
            format!(
                "version: 0.1\nlog: {{accesslog: {{disabled: true}}}}\nstorage: {storage}\nhttp: {{addr: '{address}'}}\n"
            ),
        )?;
        let process = Command::new("docker-registry")
            .arg("serve")
            .arg(&config)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("can't start docker-registry: install the Debian package of that name")?;
        Ok(Self { address, _files: files, _process: process })
    }
}

/// Removes the variables of `cargo test`. Libraries are built again if they reach their build scripts.
pub(crate) fn as_outside_of_cargo(command: &mut Command) -> &mut Command {
    let of_cargo = env::vars().map(|(name, _)| name).filter(|name| name.starts_with("CARGO_"));
    for name in of_cargo.filter(|name| name != "CARGO_TARGET_DIR" && name != "CARGO_HOME") {
        command.env_remove(name);
    }
    command
}

/// `make release` and `make push`, for this machine's architecture and with the programs that the tests use. Returns
/// the release's folder.
pub(crate) async fn publish(registry: &Registry, version: &str) -> Result<PathBuf> {
    for script in ["release", "push"] {
        let mut command = Command::new(source_tree().join("scripts").join(script));
        as_outside_of_cargo(&mut command);
        command.env("VERSION", version).env("REGISTRY", format!("{}/mizuya", registry.address));
        command.env("PROFILE", "ci").env("ARCHITECTURES", ARCHITECTURE).env("HELM", test_program("helm")?);
        println!("{}", run_successfully(command, "").await?);
    }
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    Ok(source_tree().join(target).join(format!("release-{version}")))
}

/// Publishes the same images under another version, with a chart whose CRD has one more short name.
pub(crate) async fn publish_successor(registry: &Registry, version: &str, successor: &str) -> Result<()> {
    for image in ["operator", "node"] {
        let of = |version| format!("docker://{}/mizuya/{image}:{version}", registry.address);
        let mut copy = Command::new("skopeo");
        copy.args(["copy", "--src-tls-verify=false", "--dest-tls-verify=false", &of(version), &of(successor)]);
        run_successfully(copy, "").await?;
    }
    let files = tempfile::tempdir()?;
    let helm = async |arguments: &[&str]| {
        let mut helm = Command::new(test_program("helm")?);
        helm.current_dir(files.path()).args(arguments);
        run_successfully(helm, "").await
    };
    let charts = format!("oci://{}/mizuya/charts", registry.address);
    helm(&["pull", "--plain-http", "--untar", &format!("{charts}/mizuya"), "--version", version]).await?;
    let crd = files.path().join("mizuya/templates/crd.yaml");
    let text = fs::read_to_string(&crd)?;
    let changed = text.replace("    shortNames:\n", "    shortNames:\n    - cache-of-the-successor\n");
    ensure!(changed != text, "the CRD has no short names");
    fs::write(&crd, changed)?;
    helm(&["package", "mizuya", "--version", successor, "--app-version", successor]).await?;
    helm(&["push", "--plain-http", &format!("mizuya-{successor}.tgz"), &charts]).await?;
    Ok(())
}

/// Helm, for the cluster under test.
pub(crate) struct Helm {
    /// Where users find the chart.
    pub(crate) chart: String,
    program: PathBuf,
    kubeconfig: PathBuf,
}

impl Helm {
    pub(crate) fn new(kubernetes: &Kubernetes, registry: &Registry) -> Result<Self> {
        let chart = format!("oci://{}/mizuya/charts/mizuya", registry.address);
        Ok(Self { chart, program: test_program("helm")?, kubeconfig: kubernetes.kubeconfig().to_owned() })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.env("KUBECONFIG", &self.kubeconfig).args(arguments).kill_on_drop(true);
        command
    }

    async fn apply(&self, action: &str, version: &str, more: &[&str]) -> Result<()> {
        let arguments = [action, "mizuya", &self.chart, "--version", version, "--plain-http", "--wait"];
        let arguments = [&arguments[..], &["--namespace=mizuya-system"], more].concat();
        run_successfully(self.command(&arguments), "").await.map(drop)
    }

    pub(crate) async fn install(&self, version: &str, more: &[&str]) -> Result<()> {
        self.apply("install", version, &[&["--create-namespace"], more].concat()).await
    }

    /// Values of the last installation are not kept.
    pub(crate) async fn upgrade(&self, version: &str, more: &[&str]) -> Result<()> {
        self.apply("upgrade", version, &[&["--reset-values"], more].concat()).await
    }

    pub(crate) async fn uninstall(&self) -> Result<()> {
        let arguments = ["uninstall", "mizuya", "--namespace=mizuya-system", "--wait", "--ignore-not-found"];
        run_successfully(self.command(&arguments), "").await.map(drop)
    }

    /// Runs a Helm command that must fail, and returns its error.
    pub(crate) async fn refused(&self, arguments: &[&str]) -> Result<String> {
        let output = run(self.command(&[arguments, &["--plain-http"]].concat()), "").await?;
        ensure!(!output.success, "helm {} was accepted", arguments.join(" "));
        Ok(output.stderr)
    }
}
