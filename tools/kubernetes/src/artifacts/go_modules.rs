//! The cluster's programs. They are compiled from Go modules and cached under a hash of their sources. Where
//! `micromamba` is installed, Kubernetes, `CoreDNS` and Helm come prebuilt from conda-forge instead.

use crate::command;
use crate::folders::cache_folder;
use crate::progress::step;
use anyhow::{Context, Result};
use sha2::{Digest, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// Clients can't parse the API server's `/version` without these.
const VERSION_FLAGS: &str = "-s -w -X k8s.io/component-base/version.gitVersion=v1.34.4 \
     -X k8s.io/component-base/version.gitMajor=1 -X k8s.io/component-base/version.gitMinor=34";
const PLAIN_FLAGS: &str = "-s -w";
/// Hex digits of a hash in the name of a cached folder or file.
pub(crate) const HASH_DIGITS: usize = 16;

/// A folder of this package with a `go.mod`, and the programs that are built from it. There are several, because a
/// module can only use one version of the Kubernetes libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Module {
    folder: &'static str,
    link_flags: &'static str,
    /// Name and Go package of each program.
    programs: &'static [(&'static str, &'static str)],
    /// Packages of conda-forge that contain all of the programs. Empty if there are none.
    prebuilt: &'static [&'static str],
}

/// Kubernetes itself.
pub(crate) const KUBERNETES: Module = Module {
    folder: "core",
    link_flags: VERSION_FLAGS,
    programs: &[
        ("kube-apiserver", "k8s.io/kubernetes/cmd/kube-apiserver"),
        ("kube-controller-manager", "k8s.io/kubernetes/cmd/kube-controller-manager"),
        ("kube-scheduler", "k8s.io/kubernetes/cmd/kube-scheduler"),
        ("kubelet", "k8s.io/kubernetes/cmd/kubelet"),
        ("kube-proxy", "k8s.io/kubernetes/cmd/kube-proxy"),
        ("kubectl", "k8s.io/kubernetes/cmd/kubectl"),
    ],
    prebuilt: &["kubernetes-server=1.34.3", "kubernetes-node=1.34.3", "kubernetes-client=1.34.3"],
};
/// Cluster DNS.
pub(crate) const COREDNS: Module = Module { prebuilt: &["coredns=1.8.4"], ..COREDNS_FOR_KUBEADM };
/// The version on conda-forge is too old for the cache settings that kubeadm writes.
pub(crate) const COREDNS_FOR_KUBEADM: Module = Module::plain("coredns", &[("coredns", ".")]);
/// The process that keeps a pod's namespaces open.
pub(crate) const PAUSE: Module = Module::plain("pause", &[("pause", ".")]);
/// kind, and what its nodes need besides [`KUBERNETES`].
pub(crate) const KIND: Module = Module {
    folder: "kind",
    link_flags: VERSION_FLAGS,
    programs: &[
        ("kind", "sigs.k8s.io/kind"),
        ("kubeadm", "k8s.io/kubernetes/cmd/kubeadm"),
        ("etcd", "go.etcd.io/etcd/server/v3"),
    ],
    prebuilt: &[],
};

/// Programs that only some tests need. Each test builds those that it uses.
const FOR_TESTS: [Module; 8] = [
    Module { prebuilt: &["kubernetes-helm=3.19.0"], ..Module::plain("helm", &[("helm", "helm.sh/helm/v3/cmd/helm")]) },
    Module::plain("flux", &[("kustomize-controller", "github.com/fluxcd/kustomize-controller")]),
    Module::plain(
        "keda",
        &[
            ("keda-operator", "github.com/kedacore/keda/v2/cmd/operator"),
            ("keda-adapter", "github.com/kedacore/keda/v2/cmd/adapter"),
        ],
    ),
    Module::plain("health", &[("health", ".")]),
    Module::plain("network-policies", &[("network-policies", ".")]),
    Module::plain("grafana-dashboard", &[("grafana-dashboard", ".")]),
    Module::plain("redis-exporter", &[("redis_exporter", "github.com/oliver006/redis_exporter")]),
    Module::plain("registry", &[("registry", "github.com/distribution/distribution/v3/cmd/registry")]),
];

/// The path of a program for tests, such as `helm`. The first call downloads or builds it.
pub fn test_program(name: &str) -> Result<PathBuf> {
    // If two tests built the same module concurrently, the second rename to the cache folder would fail.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock().unwrap_or_else(PoisonError::into_inner);
    let has_it = |module: &&Module| module.programs.iter().any(|(program, _)| *program == name);
    let module = FOR_TESTS.iter().find(has_it).with_context(|| format!("there is no program {name}"))?;
    Ok(module.build()?.join(name))
}

impl Module {
    /// A module that is always compiled, without version flags.
    const fn plain(folder: &'static str, programs: &'static [(&'static str, &'static str)]) -> Self {
        Self { folder, link_flags: PLAIN_FLAGS, programs, prebuilt: &[] }
    }

    /// The folder with `go.mod`.
    pub(crate) fn sources(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(self.folder)
    }

    /// The folder for the compiled programs, which may not exist yet.
    pub(crate) fn programs(self) -> Result<PathBuf> {
        Ok(self.cached()?.join("bin"))
    }

    /// Whether [`Self::build`] has to compile the programs.
    pub(crate) fn needs_compiling(self) -> Result<bool> {
        Ok(!self.cached()?.exists() && !self.can_download())
    }

    fn can_download(self) -> bool {
        !self.prebuilt.is_empty() && command::is_installed("micromamba")
    }

    /// Downloads or compiles the programs unless they are cached, and returns their folder.
    pub(crate) fn build(self) -> Result<PathBuf> {
        let cached = self.cached()?;
        if !cached.exists() {
            let parent = cached.parent().context("the cache folder has a parent")?;
            fs::create_dir_all(parent).with_context(|| format!("can't create {}", parent.display()))?;
            // Renamed only when complete, so that a folder with the final name is never partial.
            let unfinished = tempfile::Builder::new().prefix(".building-").tempdir_in(parent)?;
            self.download_or_compile(&unfinished.path().join("bin"))?;
            fs::set_permissions(unfinished.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            fs::rename(unfinished.keep(), &cached)?;
        }
        Ok(cached.join("bin"))
    }

    fn download_or_compile(self, folder: &Path) -> Result<()> {
        if self.can_download() {
            match step(&format!("download {}", self.prebuilt.join(" ")), || self.download(folder)) {
                Ok(()) => return Ok(()),
                Err(error) => eprintln!("  compiling from source, because the download failed: {error:#}"),
            }
        }
        for (program, package) in self.programs {
            step(&format!("build {program}"), || self.compile(package, &folder.join(program)))?;
        }
        Ok(())
    }

    fn download(self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder)?;
        let scratch = tempfile::tempdir_in(folder)?;
        let environment = scratch.path().join("environment");
        let mut micromamba = Command::new("micromamba");
        // The programs need nothing but the system's C library.
        micromamba.args(["create", "--yes", "--quiet", "--no-deps", "--override-channels", "--channel=conda-forge"]);
        command::run(micromamba.arg("--prefix").arg(&environment).args(self.prebuilt))?;
        for (program, _) in self.programs {
            fs::rename(environment.join("bin").join(program), folder.join(program))
                .with_context(|| format!("the packages have no {program}"))?;
        }
        Ok(())
    }

    fn compile(self, package: &str, program: &Path) -> Result<()> {
        let mut go = Command::new("go");
        // The compiler is faster with more memory, and without the debug information that the linker drops anyway.
        go.current_dir(self.sources()).env("CGO_ENABLED", "0").env("GOGC", "400");
        go.args(["build", "-trimpath", "-gcflags=all=-dwarf=false", "-ldflags", self.link_flags]);
        command::run(go.arg("-o").arg(program).arg(package))
    }

    fn cached(self) -> Result<PathBuf> {
        let mut hash = Sha256::new();
        for file in ["go.mod", "go.sum", "main.go"] {
            // Some modules lack one of these files.
            hash.update(fs::read(self.sources().join(file)).unwrap_or_default());
            hash.update([0]);
        }
        hash.update(self.link_flags);
        hash.update(self.prebuilt.concat());
        let name = format!("{}-{}", self.folder, &hex(&hash.finalize())[..HASH_DIGITS]);
        Ok(cache_folder()?.join("kubernetes").join(name))
    }
}

/// Lower-case hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::new(), |mut text, byte| {
        // Writing to a string never fails.
        let _ = write!(text, "{byte:02x}");
        text
    })
}
