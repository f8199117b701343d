//! Finds the CacheCluster that `--from` names.

use anyhow::{Result, ensure};
use clap::Args;

use crate::{cache::Cache, kubernetes::Kubernetes, login::LoginFlags};

#[derive(Debug, Args)]
pub(crate) struct SourceFlags {
    /// Namespace of the source CacheCluster [default: the target's]
    #[arg(long = "from-namespace", id = "from_namespace", value_name = "NAMESPACE", requires = "from")]
    namespace: Option<String>,
    /// Kubeconfig context of the source CacheCluster [default: the target's]
    #[arg(long = "from-context", id = "from_context", value_name = "CONTEXT", requires = "from")]
    context: Option<String>,
    /// User to log in as on the source CacheCluster
    #[arg(long = "from-user", id = "from_user", value_name = "USER", requires = "from")]
    user: Option<String>,
}

impl SourceFlags {
    pub(crate) fn are_unset(&self) -> bool {
        self.namespace.is_none() && self.context.is_none() && self.user.is_none()
    }

    pub(crate) async fn find(&self, name: &str, target: &Cache, login: &LoginFlags) -> Result<Cache> {
        let mut kubernetes = match &self.context {
            Some(context) => Kubernetes::connect(&target.kubernetes.flags.for_context(context)).await?,
            None => target.kubernetes.clone(),
        };
        kubernetes.namespace = self.namespace.clone().unwrap_or_else(|| target.id.namespace.clone());
        let login = LoginFlags { cache_user: self.user.clone(), ..login.clone() };
        let source = Cache::find(&kubernetes, Some(name)).await?.with_login(&login);
        ensure!(source.id != target.id, "{name} is both source and target: add --from-namespace or --from-context");
        Ok(source)
    }
}
