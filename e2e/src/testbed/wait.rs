//! Waiting with a time limit: for Kubernetes objects by watching them, for everything else by polling.

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch};
use kube::{Api, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

/// The objects that a watch has shown, by name.
pub type Objects<K> = BTreeMap<String, K>;

/// A description of what is awaited, and a timeout. Every method fails after the timeout, with the description in its
/// error.
#[derive(Clone, Copy, Debug)]
pub struct Wait<'a> {
    what: &'a str,
    limit: Duration,
}

impl<'a> Wait<'a> {
    /// `what` completes the sentence "waited 10 s for ...".
    pub fn new(what: &'a str, limit: Duration) -> Self {
        Self { what, limit }
    }

    /// Watches the selected objects and calls `check` with all of them after each change, until it returns a value.
    pub async fn for_objects<K, T>(
        self,
        api: Api<K>,
        selection: watcher::Config,
        mut check: impl FnMut(&Objects<K>) -> Result<Option<T>>,
    ) -> Result<T>
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let watch_objects = async {
            let mut events = std::pin::pin!(watch(api, selection).default_backoff());
            let mut objects = Objects::new();
            while let Some(event) = events.next().await {
                let event = match event {
                    Ok(event) => event,
                    Err(error) => {
                        println!("the watch begins again while waiting for {}: {error}", self.what);
                        continue;
                    }
                };
                // A restarted watch lists all objects again, and has only some of them meanwhile.
                let complete = !matches!(event, Event::Init | Event::InitApply(_));
                update(&mut objects, event);
                if complete && let Some(found) = check(&objects)? {
                    return Ok(found);
                }
            }
            bail!("the watch ended")
        };
        self.limit(watch_objects).await?.with_context(|| format!("while waiting for {}", self.what))
    }

    /// As [`Self::for_objects`], for one object. `check` gets `None` while it doesn't exist.
    pub async fn for_object<K, T>(
        self,
        api: Api<K>,
        name: &str,
        mut check: impl FnMut(Option<&K>) -> Result<Option<T>>,
    ) -> Result<T>
    where
        K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    {
        let selection = watcher::Config::default().fields(&format!("metadata.name={name}"));
        self.for_objects(api, selection, |objects| check(objects.get(name))).await
    }

    /// Calls `check` ten times a second until it returns a value. Use this for state that can't be watched.
    pub async fn by_polling<T>(self, mut check: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
        const INTERVAL: Duration = Duration::from_millis(100);
        let poll = async {
            let mut ticks = tokio::time::interval(INTERVAL);
            loop {
                ticks.tick().await;
                if let Some(found) = check().await? {
                    return anyhow::Ok(found);
                }
            }
        };
        self.limit(poll).await?
    }

    async fn limit<T>(self, work: impl Future<Output = T>) -> Result<T> {
        let limited = tokio::time::timeout(self.limit, work).await;
        limited.with_context(|| format!("waited {} s for {}", self.limit.as_secs(), self.what))
    }
}

/// Applies a watch's event to `objects`.
pub fn update<K: Resource>(objects: &mut Objects<K>, event: Event<K>) {
    match event {
        Event::Init => objects.clear(),
        Event::InitApply(object) | Event::Apply(object) => {
            objects.insert(object.name_any(), object);
        }
        Event::Delete(object) => {
            objects.remove(&object.name_any());
        }
        Event::InitDone => {}
    }
}

/// The events of a watch, which begins with a list of the selected objects and reconnects by itself.
pub fn events<K>(api: Api<K>, selection: watcher::Config) -> impl futures::Stream<Item = Event<K>> + Send
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    watch(api, selection).default_backoff().filter_map(|event| std::future::ready(event.ok()))
}
