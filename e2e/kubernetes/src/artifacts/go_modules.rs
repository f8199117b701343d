//! The cluster's programs. They are compiled from Go modules and cached under a hash of their sources.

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
};
/// Cluster DNS.
pub(crate) const COREDNS: Module = Module { folder: "coredns", link_flags: PLAIN_FLAGS, programs: &[("coredns", ".")] };
/// The process that keeps a pod's namespaces open.
pub(crate) const PAUSE: Module = Module { folder: "pause", link_flags: PLAIN_FLAGS, programs: &[("pause", ".")] };
/// kind, and what its nodes need besides [`KUBERNETES`].
pub(crate) const KIND: Module = Module {
    folder: "kind",
    link_flags: VERSION_FLAGS,
    programs: &[
        ("kind", "sigs.k8s.io/kind"),
        ("kubeadm", "k8s.io/kubernetes/cmd/kubeadm"),
        ("etcd", "go.etcd.io/etcd/server/v3"),
    ],
};

/// Programs that only some tests need. Each test builds those that it uses.
const FOR_TESTS: [Module; 4] = [
    Module {
        folder: "release",
        link_flags: PLAIN_FLAGS,
        programs: &[
            ("helm", "helm.sh/helm/v3/cmd/helm"),
            ("registry", "github.com/distribution/distribution/v3/cmd/registry"),
        ],
    },
    Module {
        folder: "flux",
        link_flags: PLAIN_FLAGS,
        programs: &[("kustomize-controller", "github.com/fluxcd/kustomize-controller")],
    },
    Module {
        folder: "metrics",
        link_flags: PLAIN_FLAGS,
        programs: &[("metrics-server", "sigs.k8s.io/metrics-server/cmd/metrics-server")],
    },
    Module { folder: "health", link_flags: PLAIN_FLAGS, programs: &[("health", ".")] },
];

/// The path of a program for tests: `helm`, `registry`, `kustomize-controller`, `metrics-server` or `health`. The first call builds it.
pub fn test_program(name: &str) -> Result<PathBuf> {
    // Of two tests that build the same module at once, the second would find its folder taken.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock().unwrap_or_else(PoisonError::into_inner);
    let has_it = |module: &&Module| module.programs.iter().any(|(program, _)| *program == name);
    let module = FOR_TESTS.iter().find(has_it).with_context(|| format!("there is no program {name}"))?;
    Ok(module.build()?.join(name))
}

impl Module {
    /// The folder with `go.mod`.
    pub(crate) fn sources(self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(self.folder)
    }

    /// The folder for the compiled programs, which may not exist yet.
    pub(crate) fn programs(self) -> Result<PathBuf> {
        Ok(self.cached()?.join("bin"))
    }

    /// Whether [`Self::build`] has nothing to do.
    pub(crate) fn is_built(self) -> Result<bool> {
        Ok(self.cached()?.exists())
    }

    /// Compiles the programs unless they are cached, and returns their folder.
    pub(crate) fn build(self) -> Result<PathBuf> {
        let cached = self.cached()?;
        if !self.is_built()? {
            let parent = cached.parent().context("the cache folder has a parent")?;
            fs::create_dir_all(parent).with_context(|| format!("can't create {}", parent.display()))?;
            // Renamed only when it is complete, so that a folder with the right name always is.
            let unfinished = tempfile::Builder::new().prefix(".building-").tempdir_in(parent)?;
            for (program, package) in self.programs {
                step(&format!("build {program}"), || {
                    self.build_one(package, &unfinished.path().join("bin").join(program))
                })?;
            }
            fs::set_permissions(unfinished.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            fs::rename(unfinished.keep(), &cached)?;
        }
        Ok(cached.join("bin"))
    }

    fn build_one(self, package: &str, program: &Path) -> Result<()> {
        let mut go = Command::new("go");
        go.current_dir(self.sources()).env("CGO_ENABLED", "0");
        command::run(go.args(["build", "-trimpath", "-ldflags", self.link_flags, "-o"]).arg(program).arg(package))
    }

    fn cached(self) -> Result<PathBuf> {
        let mut hash = Sha256::new();
        for file in ["go.mod", "go.sum", "main.go"] {
            // Some modules lack one of them.
            hash.update(fs::read(self.sources().join(file)).unwrap_or_default());
            hash.update([0]);
        }
        hash.update(self.link_flags);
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
