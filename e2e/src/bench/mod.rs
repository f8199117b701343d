//! Mizuya compared with Valkey, Redis and memcached, also as clusters and behind proxies: server CPU per operation,
//! latencies at a fixed rate, memory, and instruction counts.
//!
//! Each server is alone on one core and the clients are on another. The result is the server's own CPU time
//! (`schedstat`), because other work on the machine changes it less than it changes throughput. Servers take turns
//! within each of many short rounds, so that slow changes of the machine affect all of them, and cancel in their ratio.

mod baseline;
mod capacity;
mod clients;
mod collections;
mod comparison;
mod deployment;
mod goal;
mod hosts;
mod instructions;
mod open_loop;
mod plot;
mod pods;
mod pushes;
mod ratio;
mod report;
mod resp;
mod run;
mod server;
mod server_kind;
mod setup;
mod table;
mod two_nodes;
mod workload;
mod zones;

use self::clients::Clients;
use self::instructions::Counts;
use self::report::{BYTES, CPU, Cell, Row};
use self::run::{Run, in_turn, pin};
use self::server_kind::ServerKind;
use self::table::Table;
use self::workload::{Request, Workload};
use anyhow::{Context, Result, ensure};

pub use self::baseline::Baseline;
pub use self::run::{BaselineUse, Mode, Options};
pub use self::zones::sandbox;

/// Entry counts at which the memory per entry is measured.
const MEMORY_SIZES: [u64; 4] = [10_000, 100_000, 1_000_000, 10_000_000];

/// Runs the measurements that the options select, and prints them.
pub async fn run(options: &Options) -> Result<()> {
    let run = Run::new(options)?;
    let mut tables = Vec::new();
    // Each table is printed immediately, so that it is not lost if a later measurement fails.
    let mut publish = |table: Table| {
        if !options.json {
            println!("{table}");
        }
        tables.push(table);
    };
    let mut rows = Vec::new();
    let mut counts = None;
    match &options.mode {
        Mode::Chart(path) => publish(plot::draw(&run, path).await?),
        Mode::Pods => publish(pods::measure(&run).await?),
        Mode::Zones => zones::measure(&run, publish).await?,
        Mode::Instructions => {
            let table = instructions::measure(&run).await?;
            counts = Some(Counts::of(&table));
            publish(table);
        }
        Mode::Processes => {
            for comparison in comparison::ALL.iter().filter(|comparison| comparison.is_selected(options)) {
                eprintln!("{}", comparison.name);
                publish(comparison.measure(&run).await?);
            }
            if run.wants(open_loop::NAME) {
                publish(open_loop::measure(&run, None).await?);
            }
            rows = measure_rows(&run).await?;
        }
    }
    // The zones check their own selection, which may be one without tables.
    let is_empty = options.mode != Mode::Zones && rows.is_empty() && tables.iter().all(|table| table.rows.is_empty());
    ensure!(!is_empty, "no table or row has a name that contains one of {:?}", options.only);
    if options.json {
        let all: Vec<_> = tables.iter().map(Table::json).chain(report::json(&rows)).collect();
        println!("{}", serde_json::to_string_pretty(&all)?);
    } else if !rows.is_empty() {
        println!("{}", report::table(&rows, &run.servers));
    }
    match (counts, options.baseline) {
        (Some(counts), Some(BaselineUse::Check)) => counts.check(),
        (Some(counts), Some(BaselineUse::Update)) => counts.record(),
        _ => Ok(()),
    }
}

/// Measures the workloads that have one row each.
async fn measure_rows(run: &Run<'_>) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for workload in Workload::all().into_iter().filter(|workload| run.wants(&workload.name)) {
        rows.push(measure(run, &workload).await?);
    }
    if run.wants(two_nodes::ROWS[0]) {
        rows.push(two_nodes::replication(run).await?);
    }
    if run.wants(two_nodes::ROWS[1]) {
        rows.push(two_nodes::forwarding(run).await?);
    }
    rows.extend(pushes::measure(run).await?);
    if run.options.entries > 0 && run.wants("memory") {
        rows.push(memory(run, &Workload::memory(run.options.entries), &run.servers).await?);
        for entries in MEMORY_SIZES {
            rows.push(memory(run, &Workload::memory(entries), &[ServerKind::Mizuya]).await?);
        }
    }
    let hashes = Workload::memory_of_hashes();
    if run.options.entries > 0 && run.wants(&hashes.name) {
        rows.push(memory(run, &hashes, &run.servers).await?);
    }
    rows.extend(capacity::measure(run).await?);
    Ok(rows)
}

/// CPU per operation of one workload.
async fn measure(run: &Run<'_>, workload: &Workload) -> Result<Row> {
    let both = &run.cores[..];
    let (server_cores, client_cores) = if workload.two_cores { (both, both) } else { both.split_at(1) };
    pin(client_cores)?;
    let mut servers = Vec::new();
    for kind in run.servers.iter().filter(|kind| workload.suits(**kind)) {
        let server = run.start_on(*kind, workload, server_cores).await?;
        let clients = Clients::connect(&server.addresses, *kind, workload).await?;
        if *kind != ServerKind::Baseline {
            clients.fill().await.with_context(|| format!("can't fill {kind}"))?;
        }
        servers.push((*kind, server, clients, Vec::new()));
    }
    for round in 0..run.schedule.rounds {
        for (_, server, clients, costs) in in_turn(&mut servers, round) {
            costs.push(run.cost(std::slice::from_ref(clients), || server.cpu()).await?);
        }
    }
    let cells = servers.into_iter().map(|(kind, _, _, costs)| Cell::new(kind, costs)).collect();
    Ok(Row { name: workload.name.clone(), unit: CPU, goal: workload.goal, curve: None, cells })
}

/// Bytes of resident memory per entry, without its key and value.
async fn memory(run: &Run<'_>, workload: &Workload, servers: &[ServerKind]) -> Result<Row> {
    let entries = workload.keys.count();
    let mut cells = Vec::new();
    for kind in servers.iter().filter(|kind| workload.suits(**kind)) {
        let server = run.start(*kind, workload).await?;
        let clients = Clients::connect(&server.addresses, *kind, workload).await?;
        let before = server.memory()?;
        clients.fill().await?;
        let payload = entries * workload.entry_bytes();
        let overhead = (server.memory()? - before).saturating_sub(payload) as f64 / entries as f64;
        cells.push(Cell::new(*kind, vec![overhead]));
    }
    let curve = (workload.request == Request::Set).then(|| ("memory by entries".to_owned(), entries as f64));
    Ok(Row { name: workload.name.clone(), unit: BYTES, goal: workload.goal, curve, cells })
}
