//! Invalidates keys when rows change in PostgreSQL: `mizuya-node invalidate`.
//!
//! PostgreSQL streams committed changes in order from a logical replication slot ([`slots`], [`reader`]). Templates
//! map the rows to keys ([`row_changes`]). The keys are held back ([`transactions`]) until their changes are visible to
//! other sessions ([`visibility`]), and are then invalidated on the nodes ([`nodes`]). Only then is the position
//! acknowledged to PostgreSQL, so delivery is at least once. With a new slot, or one that is ahead of that
//! [`position`], changes may have been missed, so all keys of the templates are invalidated.
//!
//! Only tables that pass the checks of the [`catalog`] enter the [`publication`]. For `loads.maxAge`, [`marks`] are
//! watermarks that measure the stream's progress. [`confirmations`] reports that progress to the nodes, with the
//! problems from [`freshness`].

mod cache_deletion;
mod catalog;
mod confirmations;
mod database;
mod freshness;
mod http;
mod marks;
mod nodes;
mod position;
mod publication;
mod reader;
mod row_changes;
mod service_account;
mod slots;
mod transactions;
mod visibility;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use mizuya_postgres::Database;
use mizuya_settings::invalidation::{FORMAT_VERSION, Settings};
use pgwire_replication::{Lsn, ReplicationClient};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use self::{
    catalog::{Catalog, all_keys},
    confirmations::Confirmations,
    database::{connect, explained, is_unreadable_row},
    http::ReaderProgress,
    nodes::Nodes,
    reader::{Pipeline, Reader, TablesChanged},
    slots::{SlotState, Slots},
    visibility::Observer,
};

/// Interval between checks for changed settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after an error.
const PAUSE: Duration = Duration::from_secs(2);
/// Number of attempts to drop the slots.
const ATTEMPTS: u32 = 5;

/// Runs until SIGTERM or SIGINT. Then drops the replication slots if the cache is gone.
pub async fn run(settings_file: PathBuf, http_addr: SocketAddr) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let progress = ReaderProgress::new();
    let invalidate = async {
        loop {
            let error = until_change(&settings_file, &progress).await;
            tracing::error!("the settings cannot be used: {error:#}");
            progress.set_problem(Some(format!("{error:#}")));
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        never = invalidate => never,
        served = http::serve(http_addr, progress.clone()) => served.with_context(|| format!("cannot listen on {http_addr}"))?,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    progress.set_problem(Some("stopping".to_owned()));
    let settings = read(&settings_file)?;
    if cache_deletion::is_cache_gone(&Nodes::new(&settings)).await {
        forget_changes(&settings).await?;
    }
    Ok(())
}

/// Drops the cache's replication slots, so that PostgreSQL stops retaining WAL for it.
async fn forget_changes(settings: &Settings) -> Result<()> {
    tracing::info!(slot = settings.slot, "the cache is gone; dropping its replication slots");
    let database = Database::read(Path::new(&settings.database_dir))?;
    let mut attempt = 0;
    while let Err(error) = clean_up(&database, settings).await {
        attempt += 1;
        if attempt == ATTEMPTS {
            return Err(error);
        }
        tracing::warn!("trying again: {error:#}");
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Drops the slots, and the publication if this program has created it, unless a successor or another cache is
/// using them.
async fn clean_up(database: &Database, settings: &Settings) -> Result<()> {
    let mut session = connect(database, settings, &settings.slot).await?;
    let mut slots = Slots::new(&mut session, settings);
    slots.drop_except(None).await?;
    if !slots.is_any_active().await? && !slots.is_publication_shared().await? {
        publication::drop_own(&mut session, &settings.publication).await?;
    }
    Ok(())
}

fn read(file: &Path) -> Result<Settings> {
    let text = mizuya_text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let settings: Settings = serde_yaml_ng::from_str(&text)?;
    if settings.version > FORMAT_VERSION {
        bail!("format version {} needs a newer release; this release reads up to {FORMAT_VERSION}", settings.version);
    }
    // A restored copy of this pod would read the original's changes, and drop its slot.
    if let Some(namespace) = service_account::namespace()
        && let [.., theirs, "svc"] = settings.nodes.split('.').collect::<Vec<_>>()[..]
        && theirs != namespace
    {
        bail!(
            "the settings are for {}, but this pod is in the namespace {namespace}; the operator will replace them",
            settings.nodes
        );
    }
    Ok(settings)
}

/// Streams changes, and restarts whenever the settings or the Secret change. Returns only if the settings are unusable.
async fn until_change(file: &Path, progress: &Arc<ReaderProgress>) -> anyhow::Error {
    loop {
        let settings = match read(file) {
            Ok(settings) => settings,
            Err(error) => return error,
        };
        let nodes = Nodes::new(&settings);
        let confirmations = Confirmations::new(&settings);
        let pipeline = Pipeline { settings: &settings, nodes: &nodes, confirmations: &confirmations, progress };
        let database = tokio::select! {
            database = wait_for_secret(pipeline) => database,
            never = confirmations.keep_calling(&nodes, &settings) => match never {},
        };
        let next = async {
            loop {
                sleep(SETTINGS_INTERVAL).await;
                match read(file).and_then(|new| Ok((Database::read(Path::new(&new.database_dir))?, new))) {
                    Ok((next, new)) if next == database && new == settings => {}
                    Ok((next, new)) => return next.location() != database.location() || new.slot != settings.slot,
                    Err(error) => tracing::warn!("the new settings cannot be used: {error:#}"),
                }
            }
        };
        let has_moved = tokio::select! {
            () = keep_reading(&database, pipeline) => continue,
            never = confirmations.keep_calling(&nodes, &settings) => match never {},
            has_moved = next => has_moved,
        };
        tracing::info!("the settings have changed");
        if has_moved {
            // Wait for the stream to close, because an active slot can't be dropped.
            sleep(PAUSE).await;
            if let Err(error) = clean_up(&database, &settings).await {
                tracing::warn!("cannot drop the previous replication slot: {error:#}");
            }
        }
    }
}

async fn wait_for_secret(pipeline: Pipeline<'_>) -> Database {
    loop {
        match Database::read(Path::new(&pipeline.settings.database_dir)) {
            Ok(database) => return database,
            Err(error) => back_off(pipeline, &error.into()).await,
        }
    }
}

/// Reports an error that affects all tables, and waits before the next attempt.
async fn back_off(pipeline: Pipeline<'_>, error: &anyhow::Error) {
    tracing::warn!("cannot read changes, trying again: {error:#}");
    pipeline.confirmations.freshness.lock().record_error(error);
    pipeline.progress.set_problem(Some(format!("{error:#}")));
    sleep(PAUSE).await;
}

/// State that is kept across reconnects.
#[derive(Default)]
struct History {
    checkpoint: Option<Checkpoint>,
    /// A row can't be read, and PostgreSQL would resend it forever. The slot must be dropped.
    is_stuck: bool,
}

/// A slot that has all changes that the cached values lack, as long as the catalog stays the same.
struct Checkpoint {
    slot: String,
    catalog: Catalog,
}

/// Restarts the stream after each error.
async fn keep_reading(database: &Database, pipeline: Pipeline<'_>) {
    let mut history = History::default();
    loop {
        let Err(error) = read_changes(database, pipeline, &mut history).await else { continue };
        pipeline.confirmations.set_database(String::new());
        if error.is::<TablesChanged>() {
            tracing::info!("{error}");
            continue;
        }
        back_off(pipeline, &error).await;
    }
}

/// Reads the change stream until it breaks.
async fn read_changes(database: &Database, pipeline: Pipeline<'_>, history: &mut History) -> Result<()> {
    let Pipeline { settings, confirmations, progress, .. } = pipeline;
    let mut observer = Observer::connect(database, settings).await?;
    // The publication of another reader must not be changed.
    observer.slots(settings).wait_until_released().await?;
    observer.observe().await?;
    let catalog = observer.catalog(settings).await?;
    observer.publish(settings, &catalog).await?;
    let catalog = observer.catalog(settings).await?;
    let problems = catalog.problems(&settings.publication);
    for problem in &problems {
        tracing::warn!("{}", problem.message);
    }
    if catalog.publication.is_none() {
        confirmations.set_tables(Vec::new(), problems);
        let statement = publication::advice(&settings.publication, &catalog);
        bail!("the publication is missing; the owner of the tables has to run: {statement}");
    }
    let next = Checkpoint { slot: slots::name(settings, &catalog), catalog };
    let mut client = connect(database, settings, &next.slot).await?;
    confirmations.set_database(observer.require_same_server(&mut client).await?);
    let start = advance(pipeline, &mut client, &mut observer, history, &next).await?;
    confirmations.position.lock().start(&next.slot, start);
    history.is_stuck = false;
    let Checkpoint { slot, catalog } = history.checkpoint.insert(next);
    confirmations.set_tables(catalog.covered(), problems);
    // The standbys may have changed while the slot was created.
    observer.observe().await?;
    client.start().await.map_err(|error| explained(&error))?;
    client.wait_started().await.map_err(|error| explained(&error))?;
    // Until its stream had started, anyone could move the slot.
    let state = observer.slots(settings).state(slot, Some(start)).await?;
    ensure!(state == SlotState::Usable(start), "the replication slot was moved");
    tracing::info!(slot = settings.slot, "reading changes");
    progress.set_problem(None);
    let mut reader = Reader::new(pipeline, client, observer, catalog);
    loop {
        let event = reader.next().await?;
        history.is_stuck = event.as_ref().is_err_and(is_unreadable_row);
        let event = event.map_err(|error| explained(&error))?.context("PostgreSQL closed the replication stream")?;
        if reader.receive(event)? {
            reader.end_values().await?;
        }
    }
}

/// Invalidates the keys whose changes the stream will lack, and then provides the slot of `next`. Returns the LSN up to
/// which no change is needed.
async fn advance(
    pipeline: Pipeline<'_>,
    session: &mut ReplicationClient,
    observer: &mut Observer,
    history: &History,
    next: &Checkpoint,
) -> Result<Lsn> {
    let Pipeline { settings, nodes, confirmations, progress } = pipeline;
    let mut slots = Slots::new(session, settings);
    let former = history.checkpoint.as_ref().unwrap_or(next);
    let saved = nodes.stream_positions().await;
    let processed = confirmations.position.lock().recover(&former.slot, &saved);
    let state = if history.is_stuck { SlotState::Lost } else { slots.state(&former.slot, processed).await? };
    if let SlotState::Usable(start) = state
        && next.catalog.continues(&former.catalog)
    {
        for table in next.catalog.added_since(&former.catalog) {
            observer.wait_for_writers(table.id).await?;
        }
        nodes.invalidate(all_keys(next.catalog.changed_since(&former.catalog))).await?;
        slots.rename(&former.slot, &next.slot).await?;
        return Ok(start);
    }
    let new = format!("{}_new", next.slot);
    slots.drop_except(None).await?;
    slots.create(&new).await?;
    let start = slots.position(&new).await?;
    // The slot has all later commits. Earlier ones are unknown and may not be visible yet, so wait for them and
    // invalidate everything.
    observer.wait_for_commits(settings).await?;
    nodes.invalidate(all_keys(&next.catalog.tables)).await?;
    if state == SlotState::Lost || state == SlotState::Missing && history.checkpoint.is_some() {
        tracing::warn!("{}", freshness::GAP);
        progress.gaps.inc();
        confirmations.freshness.lock().record_gap(Instant::now());
    }
    slots.rename(&new, &next.slot).await?;
    Ok(start)
}
