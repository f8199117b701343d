//! Changes the `environment` of a running cache in two rolling restarts (rule T14, changing the environment).
//!
//! For `lan` → `wan`, the first gives every node the timeouts of `lan+wan`, which are compatible with both presets. The
//! second gives it the timeouts of `wan`.

use mizuya_settings::{Environment, Environments};

use crate::logic::observed::Observed;

/// The presets to write into the settings file.
pub fn environments(observed: &Observed) -> Environments {
    let kubernetes = &observed.kubernetes;
    let target = Environment::from(kubernetes.cluster.spec.environment);
    let has_nodes = kubernetes.is_clustered() && !kubernetes.running_nodes().is_empty();
    let Some(current) = kubernetes.current_environments().filter(|_| has_nodes) else {
        return Environments::new(target, None);
    };
    if current.nearest == current.farthest {
        return Environments::new(current.nearest, Some(target));
    }
    let has_rolled = kubernetes.outdated_pods().is_some_and(|outdated| outdated.is_empty())
        && kubernetes.arbiter.is_outdated() == Some(false)
        && observed.nodes.successful().all(|(_, reply)| reply.environment == current.to_string());
    if has_rolled {
        Environments::new(if target == current.nearest { target } else { current.farthest }, None)
    } else {
        current
    }
}
