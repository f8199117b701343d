//! The cluster's own kubectl.

use crate::artifacts::go_modules::KUBERNETES;
use crate::command;
use crate::folders::StateFolder;
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;

/// Runs kubectl as the cluster's administrator.
pub(crate) struct Kubectl<'a> {
    state: &'a StateFolder,
}

impl<'a> Kubectl<'a> {
    pub(crate) fn new(state: &'a StateFolder) -> Self {
        Self { state }
    }

    /// Where the program is once it was built.
    pub(crate) fn path() -> Result<PathBuf> {
        Ok(KUBERNETES.programs()?.join("kubectl"))
    }

    /// Runs kubectl and returns what it printed.
    pub(crate) fn output(&self, arguments: &[&str]) -> Result<String> {
        command::output(&mut self.command(arguments)?)
    }

    /// Applies an object, or a `List` of them, and takes over fields that others have changed.
    pub(crate) fn apply(&self, object: &serde_json::Value) -> Result<()> {
        let arguments = ["apply", "--server-side", "--force-conflicts", "--field-manager=local-kubernetes", "-f", "-"];
        command::output_with_input(&mut self.command(&arguments)?, &object.to_string()).map(drop)
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut kubectl = Command::new(Self::path()?);
        kubectl.arg("--request-timeout=10s").arg("--kubeconfig").arg(self.state.kubeconfig()).args(arguments);
        Ok(kubectl)
    }
}
