//! The state that callers, the dispatcher and its batches have in common.

use std::sync::Arc;

use bytes::Bytes;
use mizuya_settings::Loads;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};

use crate::{
    cache::{Cache, Host},
    queue::PendingKey,
    same_database::SameDatabase,
    statistics::Counters,
};

pub(crate) struct Shared {
    pub(crate) cache: Cache,
    pub(crate) counters: Counters,
    pub(crate) settings: watch::Sender<Option<Loads>>,
    /// Keys that the dispatcher has not seen yet. Their memory is reserved, which limits their number.
    pub(crate) arrivals: Mutex<Vec<PendingKey>>,
    pub(crate) has_arrivals: Notify,
    /// The cache may have rows of a database that the Secret no longer names.
    pub(crate) has_former_rows: Notify,
    pub(crate) same_database: Mutex<SameDatabase>,
    /// Broadcasts the keys of stored rows while there are other caches to warm.
    pub(crate) stored_keys: Mutex<Option<broadcast::Sender<Bytes>>>,
}

impl Shared {
    pub(crate) fn new(host: Arc<dyn Host>, settings: Option<Loads>) -> Self {
        Self {
            cache: Cache::new(host),
            counters: Counters::default(),
            settings: watch::Sender::new(settings),
            arrivals: Mutex::default(),
            has_arrivals: Notify::new(),
            has_former_rows: Notify::new(),
            same_database: Mutex::default(),
            stored_keys: Mutex::default(),
        }
    }
}
