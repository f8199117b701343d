//! The program's subcommands and its exit code.

use std::{num::NonZeroUsize, path::Path, process::ExitCode};

use mizuya_settings::Settings;

use super::{
    arguments::{Arguments, CheckedSettings, Command, Forget, Run},
    forget,
    listeners::{Listeners, load_security},
    own_address,
    server::{Server, StartOptions},
    settings_file::SettingsFile,
    shutdown::{self, ExitReason, Signals},
    zone_file,
};
use crate::{
    log::{self, LogFilter},
    memory::{
        allocator, huge_pages,
        limit::{MemoryLimits, container_limit},
    },
    open_files, panics,
    security::init_secrets,
    threads,
};

/// The exit code when this process can't rejoin its cluster. The supervisor must restart the process.
const RESTART: u8 = 75;

/// Runs the subcommand, or a node until it ends.
pub fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    match arguments.command {
        None => return run_node(&arguments.run),
        Some(Command::InitSecrets { dir, names }) => {
            for file in init_secrets::init(&dir, &names)? {
                println!("{}", file.display());
            }
            println!("Give every member the same folder (without ca.key) as security.dir or --security-dir.");
        }
        Some(Command::Invalidate { config, http_addr }) => {
            log::start("info", log::Format::Auto);
            runtime()?.block_on(mizuya_invalidation::run(config, http_addr))?;
        }
        Some(Command::Forget(Forget { member, config, security_dir, bind_addr, insecure })) => {
            let settings = Run { config, bind_addr, security_dir, insecure, ..Run::default() }.settings()?.settings;
            println!("{}", runtime()?.block_on(forget::forget(&settings, &member))?);
        }
        Some(Command::CheckConfig { file }) => check_config(&file)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn check_config(file: &Path) -> anyhow::Result<()> {
    let run = Run { config: Some(file.to_owned()), ..Run::default() };
    let CheckedSettings { settings, warnings, .. } = run.settings()?;
    settings.check_pair()?;
    for warning in &warnings {
        println!("warning: {warning}");
    }
    let quorums = settings.quorums();
    println!(
        "{} is valid: mode {:?}, {} members, {} copies, member quorum {}",
        file.display(),
        settings.mode,
        quorums.members,
        quorums.factor,
        quorums.member_quorum()
    );
    Ok(())
}

fn run_node(run: &Run) -> anyhow::Result<ExitCode> {
    allocator::tune();
    huge_pages::allow(container_limit().is_none());
    // For expiry, eviction, HTTP and the admin service. Connections and heartbeats have threads of their own.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    // As early as possible: under `docker run` the node is PID 1, which loses a signal that arrives before its handler.
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    let CheckedSettings { settings, warnings, .. } = run.settings()?;
    let log_filter = log::start(&settings.log, run.log_format);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    panics::install_hook();
    open_files::raise_limit();
    let end = runtime.block_on(async {
        let server = tokio::select! {
            server = start(settings, run, log_filter) => server?,
            () = signals.next() => return anyhow::Ok(ExitReason::Left),
        };
        Ok(shutdown::until_signal(server, &mut signals).await)
    })?;
    runtime.shutdown_background();
    Ok(match end {
        ExitReason::Left => ExitCode::SUCCESS,
        ExitReason::Interrupted => ExitCode::FAILURE,
        ExitReason::MustRestart => ExitCode::from(RESTART),
    })
}

async fn start(mut settings: Settings, run: &Run, log_filter: LogFilter) -> anyhow::Result<Server> {
    settings.check_namespace()?;
    for peer in own_address::remove_from_peers(&mut settings).await {
        tracing::info!(peer, "ignoring this node's own address in peers");
    }
    settings.check_pair()?;
    let zone = match &run.zone_file {
        Some(file) if run.zone.is_empty() => zone_file::read(file, zone_file::TIMEOUT).await,
        _ => run.zone.clone(),
    };
    // Report missing certificates before a port that is in use.
    load_security(&settings)?;
    let mut listeners = Listeners::bind(&settings).await?;
    listeners.client.take_if(|_| run.arbiter);
    let for_cpus = || threads::default_count(MemoryLimits::read(settings.entries_limit()).entries, run.cpus);
    let threads = run.threads.map_or_else(for_cpus, NonZeroUsize::get);
    let options = StartOptions {
        settings,
        settings_file: SettingsFile::of(run),
        zone,
        machine: run.machine.clone(),
        is_arbiter: run.arbiter,
        owns_process: true,
        threads,
        log_filter: Some(log_filter),
    };
    let server = Server::start(options, listeners)?;
    let engine = server.engine();
    tracing::info!(
        name = %engine.identity().name,
        mode = engine.mode(),
        client_port = engine.identity().client_port,
        peer_port = engine.identity().peer_port,
        threads = server.client_port().thread_count(),
        version = env!("CARGO_PKG_VERSION"),
        "started"
    );
    Ok(server)
}
