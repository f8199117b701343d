//! Invalidates keys when rows change in PostgreSQL: `mizuya-node invalidate`.
//!
//! PostgreSQL streams committed changes in order from a logical replication slot ([`database`], [`reader`]). Templates
//! map the rows to keys ([`row_changes`]). The keys are held back ([`transactions`]) until their changes are visible to
//! other sessions ([`visibility`]), and are then invalidated on the nodes ([`nodes`]). Only then is the position
//! acknowledged to PostgreSQL, so delivery is at least once. With a new slot, changes may have been missed, so all keys
//! of the templates are invalidated.
//!
//! Tables whose rows the nodes load are checked first ([`loaded_tables`]). For `loads.maxAge`, [`marks`] are watermarks
//! that measure the stream's progress, and [`confirmations`] reports that progress to the nodes.

mod confirmations;
mod database;
mod http;
mod loaded_tables;
mod marks;
mod nodes;
mod reader;
mod row_changes;
mod service_account;
mod transactions;
mod visibility;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use mizuya_postgres::Database;
use mizuya_wire::{
    Reason,
    admin::Problem,
    invalidation::{FORMAT_VERSION, Settings},
};
use pgwire_replication::PgWireError;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use self::{
    confirmations::Confirmations,
    database::{connect, drop_slots, explained, keep_slot, prepare},
    http::ReaderProgress,
    nodes::Nodes,
    reader::{Pipeline, Reader, TablesChanged},
    row_changes::{Ended, RowChanges},
    visibility::Observer,
};

/// Interval between checks for changed settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after an error.
const PAUSE: Duration = Duration::from_secs(2);
/// Errors are reported to the nodes only after they have persisted this long, so a database restart is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// Number of attempts to drop the slots.
const ATTEMPTS: u32 = 5;

/// Runs until SIGTERM or SIGINT. Then drops the replication slots if the cache was deleted.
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
    if service_account::is_deleted().await {
        forget_changes(&read(&settings_file)?).await?;
    }
    Ok(())
}

/// Drops the cache's replication slots, so that PostgreSQL stops retaining WAL for it.
async fn forget_changes(settings: &Settings) -> Result<()> {
    tracing::info!(slot = settings.slot, "the cache was deleted; dropping its replication slots");
    let database = Database::read(Path::new(&settings.database_dir))?;
    let mut attempt = 0;
    while let Err(error) = drop_slots(&database, settings).await {
        attempt += 1;
        if attempt == ATTEMPTS {
            return Err(error);
        }
        tracing::warn!("trying again: {error:#}");
        sleep(PAUSE).await;
    }
    Ok(())
}

fn read(file: &Path) -> Result<Settings> {
    let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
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

/// Streams changes, and restarts whenever the settings or the database's address change. Returns only if those are
/// unusable.
async fn until_change(file: &Path, progress: &Arc<ReaderProgress>) -> anyhow::Error {
    loop {
        let read = || -> Result<_> {
            let settings = read(file)?;
            let database = Database::read(Path::new(&settings.database_dir))?;
            Ok((Nodes::new(&settings), database, settings))
        };
        let (nodes, database, settings) = match read() {
            Ok(read) => read,
            Err(error) => return error,
        };
        let next = async {
            loop {
                sleep(SETTINGS_INTERVAL).await;
                match read() {
                    Ok((_, next, new)) if next == database && new == settings => {}
                    Ok((_, next, new)) => return next != database || new.slot != settings.slot,
                    Err(error) => tracing::warn!("the new settings cannot be used: {error:#}"),
                }
            }
        };
        let confirmations = Confirmations::default();
        let pipeline = Pipeline { settings: &settings, nodes: &nodes, confirmations: &confirmations, progress };
        let has_moved = tokio::select! {
            () = keep_reading(&database, pipeline) => continue,
            never = confirmations.keep_calling(&nodes, &settings) => match never {},
            has_moved = next => has_moved,
        };
        tracing::info!("the settings have changed");
        if has_moved {
            // Wait for the stream to close, because an active slot can't be dropped.
            sleep(PAUSE).await;
            if let Err(error) = drop_slots(&database, &settings).await {
                tracing::warn!("cannot drop the previous replication slot: {error:#}");
            }
        }
    }
}

/// State that is kept across reconnects.
#[derive(Default)]
struct History {
    has_read: bool,
    failing_since: Option<Instant>,
    /// A row is too large to read, and PostgreSQL would resend it forever. The slot must be dropped.
    is_stuck: bool,
    /// A loaded table has changed in a way that the stream does not report, so its cached rows may be wrong.
    tables_changed: bool,
}

/// Restarts the stream after each error, and reports errors that persist.
async fn keep_reading(database: &Database, pipeline: Pipeline<'_>) {
    let Pipeline { settings, nodes, progress, .. } = pipeline;
    let mut history = History::default();
    loop {
        let Err(error) = read_changes(database, pipeline, &mut history).await else { continue };
        history.tables_changed |= error.is::<TablesChanged>();
        let text = format!("{error:#}");
        tracing::warn!("cannot read changes, trying again: {text}");
        if history.failing_since.get_or_insert_with(Instant::now).elapsed() > REPORT_AFTER {
            let message = format!("{text}. Until this is fixed, the cache may serve outdated values");
            nodes.report(Problem::new(Reason::InvalidationStopped, &settings.slot, message)).await;
        }
        progress.set_problem(Some(text));
        sleep(PAUSE).await;
    }
}

/// Reads the change stream until it breaks.
async fn read_changes(database: &Database, pipeline: Pipeline<'_>, history: &mut History) -> Result<()> {
    let Pipeline { settings, nodes, confirmations, progress } = pipeline;
    if history.is_stuck {
        drop_slots(database, settings).await?;
        history.is_stuck = false;
    }
    let mut observer = Observer::connect(database, settings).await?;
    let verdicts = observer.check_loaded_tables(settings).await?;
    for problem in verdicts.refused() {
        tracing::warn!("{}", problem.message);
    }
    confirmations.set_tables(verdicts.covered(), verdicts.refused());
    let settings = &verdicts.add_to_stream(settings);
    let mut client = connect(database, settings).await?;
    observer.require_same_server(&mut client).await?;
    let prepared = prepare(&mut client, settings).await?;
    if prepared.is_new || history.tables_changed {
        // The slot has all later commits. Earlier ones are unknown and may not be visible yet, so wait for them and
        // invalidate everything.
        observer.wait_for_commits(settings).await?;
        let mut ended = Ended::default();
        settings.tables.iter().for_each(|table| ended.add_all(table));
        nodes.invalidate(ended).await?;
    }
    if prepared.is_new {
        keep_slot(&mut client, settings).await?;
    }
    if prepared.was_lost || prepared.is_new && history.has_read && !history.tables_changed {
        const GAP: &str = "changes were missed, because PostgreSQL has lost the replication slot or a row was too \
                           long; all keys of the tables were invalidated, and no action is needed";
        tracing::warn!("{GAP}");
        progress.gaps.inc();
        nodes.report(Problem::new(Reason::InvalidationGap, &settings.slot, GAP)).await;
    }
    client.start().await.map_err(|error| explained(&error))?;
    client.wait_started().await.map_err(|error| explained(&error))?;
    tracing::info!(slot = settings.slot, "reading changes");
    progress.set_problem(None);
    history.has_read = true;
    history.tables_changed = false;
    let mut reader = Reader::new(pipeline, client, observer, RowChanges::new(prepared.tables), verdicts.published());
    loop {
        let event = reader.next().await?;
        history.is_stuck = event.as_ref().is_err_and(PgWireError::is_message_too_large);
        let event = event.map_err(|error| explained(&error))?.context("PostgreSQL closed the replication stream")?;
        history.failing_since = None;
        if reader.receive(event)? {
            reader.end_values().await?;
        }
    }
}
