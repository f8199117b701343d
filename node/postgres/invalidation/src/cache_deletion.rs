//! Decides, after SIGTERM, whether the cache is gone, so that its slot can be dropped (rule O19, deletion).
//!
//! There are two signs. The service account is deleted with the CacheCluster. But Kubernetes deletes the pods of a
//! namespace before its other objects, so in that case the only sign is that no node serves any more. A wrong decision
//! costs misses but no stale value, because a new slot invalidates all keys of the tables.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{nodes::Nodes, service_account};

/// How long to wait for a sign. Kubernetes deletes the account and this pod in any order, and the API server caches a
/// valid token for ten seconds.
const WAIT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a successor to take over the slot, and for restarted nodes to return. The token is also rejected if only
/// this pod was force-deleted.
const TAKEOVER: Duration = Duration::from_secs(15);

/// Polls for up to `WAIT` for a sign, and checks it again after `TAKEOVER`.
pub(crate) async fn is_cache_gone(nodes: &Nodes) -> bool {
    let end = Instant::now() + WAIT;
    while Instant::now() < end {
        if has_sign(nodes).await {
            sleep(TAKEOVER).await;
            return has_sign(nodes).await;
        }
        sleep(INTERVAL).await;
    }
    false
}

async fn has_sign(nodes: &Nodes) -> bool {
    let (is_refused, is_any_ready) =
        tokio::join!(timeout(CALL_TIMEOUT, service_account::is_refused()), timeout(CALL_TIMEOUT, nodes.is_any_ready()));
    if let Ok(Err(error)) = &is_refused {
        tracing::debug!("cannot query the Kubernetes API: {error:#}");
    }
    matches!(is_refused, Ok(Ok(true))) || is_any_ready != Ok(true)
}
