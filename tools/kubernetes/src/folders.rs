//! File locations: the state folder holds a running cluster's files, and the cache folder holds files that outlive the
//! cluster.

use crate::addresses::Node;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};

const DEFAULT_ROOT: &str = "/var/lib/mizuya-kubernetes";
/// Maximum length of the root, in bytes. A Unix socket's path has at most 107, and the longest one below the root needs
/// the rest.
const LONGEST_ROOT: usize = 60;

/// The state folder of a cluster. It may not exist yet.
#[derive(Clone, Debug)]
pub(crate) struct StateFolder {
    root: PathBuf,
}

impl StateFolder {
    /// The folder of this machine's cluster: `$MIZUYA_KUBERNETES_DIR`, or its default.
    pub(crate) fn from_environment() -> Result<Self> {
        let root = std::env::var_os("MIZUYA_KUBERNETES_DIR").map_or_else(|| DEFAULT_ROOT.into(), PathBuf::from);
        if !root.is_absolute() || root.as_os_str().len() > LONGEST_ROOT {
            bail!(
                "MIZUYA_KUBERNETES_DIR is {}: set an absolute path of at most {LONGEST_ROOT} bytes, because sockets are below it",
                root.display()
            );
        }
        Ok(Self { root })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Whether anything of a cluster exists, healthy or not.
    pub(crate) fn exists(&self) -> bool {
        self.root.exists()
    }

    /// The path of a file or folder below the root.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// A folder below the root, created if it is missing.
    pub(crate) fn folder(&self, name: &str) -> Result<PathBuf> {
        let path = self.path(name);
        fs::create_dir_all(&path).with_context(|| format!("can't create {}", path.display()))?;
        Ok(path)
    }

    /// A folder of one node, created if it is missing.
    pub(crate) fn node_folder(&self, node: Node, name: &str) -> Result<PathBuf> {
        self.folder(&format!("{}/{name}", node.name()))
    }

    /// Writes a file below the root and returns its path.
    pub(crate) fn write(&self, name: &str, content: &str) -> Result<PathBuf> {
        let path = self.path(name);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).with_context(|| format!("can't create {}", parent.display()))?;
        }
        fs::write(&path, content).with_context(|| format!("can't write {}", path.display()))?;
        Ok(path)
    }

    /// As [`Self::write`]. Kubernetes accepts JSON wherever it accepts YAML.
    pub(crate) fn write_json(&self, name: &str, content: &serde_json::Value) -> Result<PathBuf> {
        self.write(name, &format!("{content:#}\n"))
    }

    /// The administrator's kubeconfig.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig")
    }

    /// See [`audit_log`].
    pub(crate) fn audit_log(&self) -> PathBuf {
        self.path("audit/audit.log")
    }
}

/// The local cluster's log of every write through its API server: one JSON event a line, with the user, the verb and
/// the object. The file exists only while the cluster does.
pub fn audit_log() -> Result<PathBuf> {
    Ok(StateFolder::from_environment()?.audit_log())
}

/// The top of the source tree from which this program was built.
pub(crate) fn source_tree() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The folder for programs and images that are slow to build: `mizuya` below `$XDG_CACHE_HOME` or `~/.cache`.
pub fn cache_folder() -> Result<PathBuf> {
    let base = match std::env::var_os("XDG_CACHE_HOME") {
        Some(cache) => PathBuf::from(cache),
        None => PathBuf::from(std::env::var_os("HOME").context("HOME is not set: the cache folder is below it")?)
            .join(".cache"),
    };
    Ok(base.join("mizuya"))
}
