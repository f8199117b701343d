//! Finds the CacheCluster that `--from` names, or the namespace of its Service.

use anyhow::{Result, ensure};
use clap::Args;

use crate::{cache::Cache, kubernetes::Kubernetes, login::LoginFlags};

#[derive(Debug, Args)]
pub(crate) struct SourceFlags {
    /// Namespace of the source [default: the target's]
    #[arg(long = "from-namespace", id = "from_namespace", value_name = "NAMESPACE", requires = "from")]
    namespace: Option<String>,
    /// Kubeconfig context of the source [default: the target's]
    #[arg(long = "from-context", id = "from_context", value_name = "CONTEXT", requires = "from")]
    context: Option<String>,
    /// User to log in as on the source
    #[arg(long = "from-user", id = "from_user", value_name = "USER", requires = "from")]
    pub(crate) user: Option<String>,
}

impl SourceFlags {
    pub(crate) fn are_unset(&self) -> bool {
        self.namespace.is_none() && self.context.is_none() && self.user.is_none()
    }

    /// Returns the source's Kubernetes cluster and namespace.
    pub(crate) async fn kubernetes(&self, of_target: &Kubernetes) -> Result<Kubernetes> {
        let mut kubernetes = match &self.context {
            Some(context) => Kubernetes::connect(&of_target.flags.for_context(context)).await?,
            None => of_target.clone(),
        };
        kubernetes.namespace = self.namespace.clone().unwrap_or_else(|| of_target.namespace.clone());
        Ok(kubernetes)
    }

    pub(crate) async fn find(&self, name: &str, target: &Cache, login: &LoginFlags) -> Result<Cache> {
        let kubernetes = self.kubernetes(&target.kubernetes).await?;
        let login = LoginFlags { cache_user: self.user.clone(), ..login.clone() };
        let source = Cache::find(&kubernetes, Some(name)).await?.with_login(&login);
        ensure!(source.id != target.id, "{name} is both source and target: add --from-namespace or --from-context");
        Ok(source)
    }
}
