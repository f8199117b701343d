//! The cache's replication slots.
//!
//! A slot's name ends with the checksum of the [`Catalog`] for which the cached values are valid. If a restarted
//! process finds no slot of the expected name, the tables or templates have changed in the meantime, or PostgreSQL has
//! restarted. A slot therefore gets its name only after the affected keys were invalidated.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mizuya_settings::invalidation::{Settings, slots_of_publication};
use pgwire_replication::{Lsn, ReplicationClient};
use tokio::time::{Instant, sleep};

use super::{
    catalog::Catalog,
    database::{flushed_wal, rows, text},
};

/// How long PostgreSQL may take to notice that the previous stream was closed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn name(settings: &Settings, catalog: &Catalog) -> String {
    format!("{}_{:08x}", settings.slot, catalog.checksum())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// The slot has all changes after this LSN, and the earlier ones have been processed.
    Usable(Lsn),
    /// There is no such slot, or it is unknown how far the slot was read.
    Missing,
    /// PostgreSQL has discarded or rewound the WAL, or somebody has advanced or recreated the slot.
    Lost,
}

pub(crate) struct Slots<'a> {
    session: &'a mut ReplicationClient,
    /// SQL that selects the cache's slots. Slot names have only lower-case letters, digits and `_`.
    all: String,
    /// SQL that selects the slots of other caches that read the same publication.
    of_others: String,
}

impl<'a> Slots<'a> {
    pub(crate) fn new(session: &'a mut ReplicationClient, settings: &Settings) -> Self {
        let own = format!("^{}_[0-9a-f]{{8}}(_new)?$", settings.slot);
        let readers = slots_of_publication(&settings.publication);
        Self {
            session,
            all: format!("pg_replication_slots WHERE slot_name ~ '{own}'"),
            of_others: format!(
                "pg_replication_slots WHERE slot_name ~ '{readers}' AND slot_name !~ '{own}' \
                 AND database = current_database()"
            ),
        }
    }

    pub(crate) async fn is_publication_shared(&mut self) -> Result<bool> {
        Ok(!rows(self.session, &format!("SELECT 1 FROM {}", self.of_others)).await?.is_empty())
    }

    pub(crate) async fn wait_until_released(&mut self) -> Result<()> {
        let end = Instant::now() + RELEASE_TIMEOUT;
        while self.is_any_active().await? {
            ensure!(
                Instant::now() < end,
                "another connection is using the replication slot; if it belongs to another CacheCluster, set \
                 spec.postgres.slotName"
            );
            sleep(RELEASE_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn is_any_active(&mut self) -> Result<bool> {
        Ok(!rows(self.session, &format!("SELECT 1 FROM {} AND active", self.all)).await?.is_empty())
    }

    /// `processed` is how far the slot's changes are known to have had their keys invalidated.
    pub(crate) async fn state(&mut self, slot: &str, processed: Option<Lsn>) -> Result<SlotState> {
        let query = format!("SELECT wal_status FROM {} AND slot_name = '{slot}'", self.all);
        Ok(match (text(self.session, &query).await?.as_str(), processed) {
            ("lost", _) => SlotState::Lost,
            ("", _) | (_, None) => SlotState::Missing,
            (_, Some(processed)) if processed < self.position(slot).await? => SlotState::Lost,
            (_, Some(processed)) if processed > flushed_wal(self.session).await? => SlotState::Lost,
            (_, Some(processed)) => SlotState::Usable(processed),
        })
    }

    /// Returns the LSN at which a stream from this slot begins.
    pub(crate) async fn position(&mut self, slot: &str) -> Result<Lsn> {
        let query = format!("SELECT confirmed_flush_lsn - '0/0' FROM {} AND slot_name = '{slot}'", self.all);
        let position = text(self.session, &query).await?;
        Ok(Lsn::from_u64(position.parse().context("the replication slot has no position")?))
    }

    pub(crate) async fn create(&mut self, slot: &str) -> Result<()> {
        tracing::info!(slot, "creating the replication slot; PostgreSQL waits for running transactions to finish");
        rows(self.session, &format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")).await.map(drop)
    }

    pub(crate) async fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        self.drop_except(Some(from)).await?;
        if from != to {
            rows(self.session, &format!("SELECT pg_copy_logical_replication_slot('{from}', '{to}')")).await?;
            self.drop_except(Some(to)).await?;
        }
        Ok(())
    }

    /// Drops inactive slots, so that PostgreSQL stops retaining WAL for them.
    pub(crate) async fn drop_except(&mut self, kept: Option<&str>) -> Result<()> {
        let others = format!("{} AND NOT active AND slot_name <> '{}'", self.all, kept.unwrap_or_default());
        rows(self.session, &format!("SELECT pg_drop_replication_slot(slot_name) FROM {others}")).await.map(drop)
    }
}
