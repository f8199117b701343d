//! The cluster that tests and the demo use: one on this machine, one of kind, or the user's own.

use crate::folders::StateFolder;
use crate::kubectl::Kubectl;
use crate::{command, down, kind, status, up};
use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use std::path::PathBuf;
use std::process::Command;

/// The cluster that `$CLUSTER` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Cluster {
    /// Runs on this machine, from packages and Go modules. Needs root.
    Local,
    /// The current context of your kubectl. It is never created or removed.
    Current,
    /// Created by `kind`, which needs a container engine. `$KIND_IMAGE` sets the image of its nodes.
    Kind,
}

impl Cluster {
    /// The value of `$CLUSTER`, or [`Self::Local`] if it is not set.
    pub fn from_environment() -> Result<Self> {
        match std::env::var("CLUSTER").unwrap_or_default().as_str() {
            "" => Ok(Self::Local),
            name => match Self::from_str(name, false) {
                Ok(cluster) => Ok(cluster),
                Err(_) => bail!("CLUSTER is {name:?}: set it to local, current or kind"),
            },
        }
    }

    /// Creates the cluster if necessary, and checks that it answers.
    pub(crate) fn up(self) -> Result<()> {
        match self {
            Self::Local => up::up(&StateFolder::from_environment()?),
            Self::Current => current_answers(),
            Self::Kind => kind::up(),
        }
    }

    /// Removes the cluster, unless it is the user's own. Returns a description of everything that could not be removed.
    pub(crate) fn down(self) -> Result<Vec<String>> {
        match self {
            Self::Local => return down::down(&StateFolder::from_environment()?),
            Self::Current => eprintln!("CLUSTER=current: your cluster is left as it is"),
            Self::Kind => kind::down()?,
        }
        Ok(Vec::new())
    }

    /// Prints the cluster's state and returns whether it is healthy.
    pub(crate) fn status(self) -> Result<bool> {
        match self {
            Self::Local => return Ok(status::print(&StateFolder::from_environment()?)),
            Self::Current => current_answers()?,
            Self::Kind if !kind::exists()? => {
                println!("no cluster (`up` creates one)");
                return Ok(false);
            }
            Self::Kind => {}
        }
        let arguments = ["get", "nodes", "--output=wide", "--kubeconfig"];
        println!("{}", command::output(users_kubectl()?.args(arguments).arg(self.kubeconfig()?))?);
        Ok(true)
    }

    /// Loads images into the cluster's nodes. For the user's own cluster this only prints what to do instead.
    pub(crate) fn load_images(self, archives: &[PathBuf]) -> Result<()> {
        match self {
            Self::Local => up::load_images(&StateFolder::from_environment()?, archives),
            Self::Kind => archives.iter().try_for_each(|archive| kind::load_image(archive)),
            Self::Current => {
                eprintln!(
                    "CLUSTER=current: this can't load images into your nodes. Import the archives below, as with \
                     `minikube image load`. To install from a registry instead, follow docs/install.md"
                );
                Ok(())
            }
        }
    }

    /// The path of the administrator's kubeconfig, which exists once the cluster does.
    pub fn kubeconfig(self) -> Result<PathBuf> {
        match self {
            Self::Local => Ok(StateFolder::from_environment()?.kubeconfig()),
            Self::Kind => kind::kubeconfig(),
            Self::Current => match std::env::var_os("KUBECONFIG") {
                Some(path) => Ok(path.into()),
                None => Ok(PathBuf::from(std::env::var_os("HOME").context("HOME is not set")?).join(".kube/config")),
            },
        }
    }

    /// Fails unless `$CLUSTER` selects the local cluster, which `action` needs.
    pub fn require_local(action: &str) -> Result<()> {
        if Self::from_environment()? != Self::Local {
            bail!("{action} needs the local cluster: run as root with CLUSTER=local");
        }
        Ok(())
    }

    /// The kubectl to use: the local cluster's own, or the one on the PATH.
    pub fn kubectl(self) -> Result<PathBuf> {
        match self {
            Self::Local => Kubectl::path(),
            Self::Current | Self::Kind => Ok("kubectl".into()),
        }
    }
}

fn current_answers() -> Result<()> {
    let context = command::output(users_kubectl()?.args(["config", "current-context"]))
        .context("CLUSTER=current: kubectl has no current context; `kubectl config use-context` sets one")?;
    command::output(users_kubectl()?.args(["get", "--raw", "/readyz", "--request-timeout=10s"]))
        .with_context(|| format!("CLUSTER=current: {} does not answer", context.trim()))?;
    eprintln!("CLUSTER=current: {} answers", context.trim());
    Ok(())
}

fn users_kubectl() -> Result<Command> {
    if !command::is_installed("kubectl") {
        bail!("kubectl is not on the PATH: install it to use CLUSTER=current or CLUSTER=kind");
    }
    Ok(Command::new("kubectl"))
}
