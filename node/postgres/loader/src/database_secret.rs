//! Handles changes of the Secret with the database's address while the node runs (rule G8, token before query).

use std::{path::Path, sync::Arc, time::Duration};

use mizuya_postgres::Database;
use mizuya_store::resp::Reply;
use tokio::time::sleep;

use crate::shared::Shared;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One version of the Secret's content, or the reason why it is unusable.
pub(crate) type Secret = Result<Arc<Database>, String>;

pub(crate) fn read(folder: &str) -> Secret {
    Database::read(Path::new(folder)).map(Arc::new).map_err(|error| error.to_string())
}

/// Invalidates all loaded keys whenever the cache may hold rows of a previous database. Never returns.
pub(crate) async fn invalidate_former_rows(shared: &Shared) {
    loop {
        shared.has_former_rows.notified().await;
        let settings = shared.settings.borrow().clone().unwrap_or_default();
        for rows in &settings.rows {
            while let Reply::Error(error) = shared.cache.host.invalidate_prefix(rows.key.prefix().as_bytes()).await {
                tracing::warn!(%error, template = %rows.key, "cannot invalidate the previous database's rows; trying \
                                                             again");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
