//! Reports to every node the problems, the refused loads, the stream's position, and a watermark: the reading of that
//! node's clock up to which all changes have been invalidated (rule G11, maximum age). Nodes are called independently,
//! so a hung node doesn't delay the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::SocketAddr,
    pin::pin,
    time::Duration,
};

use anyhow::Result;
use futures::{
    StreamExt,
    stream::{self, FuturesUnordered},
};
use mizuya_settings::invalidation::Settings;
use mizuya_wire::{
    Reason,
    admin::{ClockReading, ConfirmChangesRequest, CoveredRows, InvalidateRequest, Problem},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{freshness::Freshness, nodes::Nodes, position::Position};

/// Interval between DNS lookups of the nodes. A node whose call has failed is retried after the next lookup.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between clock readings. Slightly shorter than the mark interval, so that each mark confirms a recent
/// reading.
const READING_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between calls without marks, so that newly started nodes learn the problems.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The stream queries its database every second.
const DATABASE_SILENCE: Duration = Duration::from_secs(3);

/// The newest clock reading of each node.
pub(crate) type Readings = BTreeMap<SocketAddr, ClockReading>;

/// The state that `ConfirmChanges` sends to the nodes.
#[derive(Default)]
struct News {
    confirmed: Readings,
    covered: Vec<CoveredRows>,
    refused: Vec<Problem>,
}

pub(crate) struct Confirmations {
    /// `None` until the tables are checked, because an earlier call would clear the refusals that nodes know.
    news: watch::Sender<Option<News>>,
    readings: Mutex<Readings>,
    pub(crate) freshness: Mutex<Freshness>,
    pub(crate) position: Mutex<Position>,
    /// The identity of the stream's database, and when that has last answered.
    database: Mutex<(String, Instant)>,
}

impl Confirmations {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            news: watch::Sender::default(),
            readings: Mutex::default(),
            freshness: Mutex::new(Freshness::new(settings, Instant::now())),
            position: Mutex::default(),
            database: Mutex::new((String::new(), Instant::now())),
        }
    }

    /// Announces the identity of the database that is streamed, or an empty text if the connection has ended.
    pub(crate) fn set_database(&self, identity: String) {
        *self.database.lock() = (identity, Instant::now());
        self.news.send_modify(|_| {});
    }

    pub(crate) fn record_connected(&self) {
        self.database.lock().1 = Instant::now();
    }

    /// Returns the identity that loads must match. Empty if the server may have been replaced since it last answered.
    fn current_database(&self) -> String {
        let (identity, answered) = &*self.database.lock();
        if answered.elapsed() < DATABASE_SILENCE { identity.clone() } else { String::new() }
    }

    /// Announces the result of the table checks. Clears the confirmed readings, which applied to the previous tables.
    pub(crate) fn set_tables(&self, covered: Vec<CoveredRows>, problems: Vec<Problem>) {
        let (refused, others) = problems.into_iter().partition(|problem| problem.code == Reason::LoadRefused.as_str());
        self.freshness.lock().refused = others;
        self.news.send_replace(Some(News { confirmed: Readings::new(), covered, refused }));
    }

    pub(crate) fn readings(&self) -> Readings {
        self.readings.lock().clone()
    }

    /// Announces that every change that was visible before these readings has invalidated its keys.
    pub(crate) fn confirm(&self, readings: Readings) {
        self.news.send_modify(|news| news.get_or_insert_default().confirmed = readings);
    }

    pub(crate) async fn keep_calling(&self, nodes: &Nodes, settings: &Settings) -> Infallible {
        let interval = if settings.marks { READING_INTERVAL } else { REPORT_INTERVAL };
        let mut lookups =
            pin!(stream::iter([Duration::ZERO]).chain(stream::repeat(LOOKUP_INTERVAL)).then(async |pause| {
                sleep(pause).await;
                nodes.addresses().await
            }));
        let call = async |address| {
            let Err(error) = self.call_until_error(nodes, address, interval).await;
            tracing::debug!(%address, "cannot confirm changes to a node: {error:#}");
            address
        };
        let mut known = Vec::new();
        let mut called = BTreeSet::new();
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(found) = lookups.next() => {
                    // If DNS fails, keep the previous addresses.
                    known = found.unwrap_or(known);
                    calls.extend(known.iter().copied().filter(|address| called.insert(*address)).map(&call));
                }
                Some(address) = calls.next() => {
                    called.remove(&address);
                    self.readings.lock().remove(&address);
                }
            }
        }
    }

    async fn call_until_error(&self, nodes: &Nodes, address: SocketAddr, interval: Duration) -> Result<Infallible> {
        let mut client = nodes.connect(address).await?;
        let mut news = self.news.subscribe();
        let mut next_report = Instant::now();
        loop {
            let position = self.position.lock().processed();
            let request = news.borrow_and_update().as_ref().map(|news| ConfirmChangesRequest {
                confirmed: news.confirmed.get(&address).copied(),
                covered: news.covered.clone(),
                refused: news.refused.clone(),
                database: self.current_database(),
                position: position.clone(),
            });
            if let Some(request) = request {
                let reading = client.confirm_changes(request).await?.into_inner();
                self.readings.lock().insert(address, reading);
                if let Some(position) = &position {
                    self.position.lock().record_saved(position);
                }
            }
            let now = Instant::now();
            let problems = self.freshness.lock().problems(now).filter(|_| next_report <= now);
            if let Some(problems) = problems {
                client.invalidate(InvalidateRequest { problems, ..InvalidateRequest::default() }).await?;
                next_report = now + REPORT_INTERVAL;
            }
            // A new confirmation or refusal is sent immediately, without waiting for the interval.
            let _ = timeout(interval, news.changed()).await;
        }
    }
}
