//! CPU per command of the setups that a user would choose from. The CPU time of all processes of a setup is added up,
//! including proxies and replicas.

use super::clients::Clients;
use super::collections::CollectionRequest;
use super::report::Cell;
use super::run::{Options, Run, in_turn};
use super::server::Server;
use super::server_kind::ServerKind::{HaProxy, Mizuya, MizuyaBefore, Redis, Twemproxy, Valkey};
use super::setup::{Client, Setup};
use super::table::{self, Table, TableRow};
use super::workload::{CLUSTER, KEYS, Keys, Request, SCARCE_MEMORY, Workload};
use anyhow::{Context, Result};
use std::rc::Rc;

const SETUPS: &str = "compare: setups";

/// The CPU times of the README's chart. Both setups have two copies of each key.
pub(super) const CHART: Comparison = Comparison {
    name: "chart",
    groups: &[&[Setup::plain(Mizuya, CLUSTER), Setup::plain(HaProxy, 1)]],
    columns: &[
        Column::new("GET of 100 B", Request::Get, 1),
        Column::new("SET of 100 B", Request::Set, 1),
        Column::new("GET of 120 KB", Request::Get, 1).with_values(120_000),
        Column::new("SET of 120 KB", Request::Set, 1).with_values(120_000),
    ],
};

pub(super) const ALL: [Comparison; 5] = [
    Comparison {
        name: SETUPS,
        groups: &[&[
            Setup::plain(Mizuya, CLUSTER),
            Setup::plain(MizuyaBefore, CLUSTER),
            Setup::through_one_node(Mizuya, CLUSTER),
            Setup::through_one_node(MizuyaBefore, CLUSTER),
            Setup::plain(Mizuya, CLUSTER).nearest(),
            Setup::plain(Mizuya, CLUSTER).with_copies(3).nearest(),
            Setup::plain(HaProxy, 1).with_copies(3),
            Setup::plain(Twemproxy, CLUSTER),
            Setup::cluster(Mizuya, CLUSTER),
            Setup::cluster(MizuyaBefore, CLUSTER),
            Setup::cluster(Valkey, CLUSTER),
            Setup::cluster(Redis, CLUSTER),
        ]],
        columns: &[SET, GET, PIPELINED_SET, PIPELINED_GET, MGET, GET_WITH_MISSES],
    },
    Comparison {
        name: "compare: other loads",
        groups: &[DEFAULTS],
        columns: &[
            Column::new("SET, 1 KB", Request::Set, 1).with_values(1_000),
            Column::new("GET, 1 KB", Request::Get, 1).with_values(1_000),
            Column::new("SET, 120 KB", Request::Set, 1).with_values(120_000),
            Column::new("GET, 120 KB", Request::Get, 1).with_values(120_000),
            Column::new("SET EX, pipeline 16", Request::SetWithTtl, 16),
            Column::new("INCR, pipeline 16", Request::Incr, 16),
            Column::new("HSET, pipeline 16", Request::Collection(CollectionRequest::Hset), 8),
            Column::new("HGETALL", Request::Collection(CollectionRequest::Hgetall), 1),
            Column::new("MSET of 20 keys", Request::SetMany { deletes: false }, 1),
            Column::new("MSET and DEL of 20 keys", Request::SetMany { deletes: true }, 1),
            Column::new("EVALSHA", Request::Collection(CollectionRequest::Evalsha), 1),
        ],
    },
    Comparison {
        name: "compare: a full cache",
        groups: &[DEFAULTS],
        columns: &[Column { evicts: true, ..SET }, Column { evicts: true, ..PIPELINED_SET }],
    },
    Comparison {
        name: "compare: cluster sizes",
        // The timers of so many idle nodes would take half of the servers' core, so the sizes don't run together.
        groups: &[
            &[Setup::plain(Mizuya, 3), Setup::plain(MizuyaBefore, 3)],
            &[Setup::plain(Mizuya, 5), Setup::plain(MizuyaBefore, 5)],
            &[Setup::plain(Mizuya, 9), Setup::plain(MizuyaBefore, 9)],
        ],
        columns: &[PIPELINED_SET, PIPELINED_GET, MGET],
    },
    Comparison {
        name: "compare: one node",
        groups: &[&[
            Setup::plain(Mizuya, 1),
            Setup::plain(MizuyaBefore, 1),
            Setup::plain(Valkey, 1),
            Setup::plain(Redis, 1),
        ]],
        columns: &[SET, GET, PIPELINED_SET, PIPELINED_GET, MGET, SCRIPT],
    },
];

/// Mizuya's defaults, and their usual alternative.
const DEFAULTS: &[Setup] =
    &[Setup::plain(Mizuya, CLUSTER), Setup::plain(MizuyaBefore, CLUSTER), Setup::plain(HaProxy, 1).with_copies(3)];

const SET: Column = Column::new("SET", Request::Set, 1);
const GET: Column = Column::new("GET", Request::Get, 1);
const GET_WITH_MISSES: Column = Column::new("GET, 10 % misses", Request::GetWithMisses, 1);
const PIPELINED_SET: Column = Column::new("SET, pipeline 16", Request::Set, 16);
const PIPELINED_GET: Column = Column::new("GET, pipeline 16", Request::Get, 16);
const MGET: Column = Column::new("MGET of 50 keys", Request::GetMany(50), 1);
const SCRIPT: Column = Column::new("EVALSHA, pipeline 16", Request::Collection(CollectionRequest::Evalsha), 16);

/// Bytes of all values of a column with longer ones.
const LONG_VALUES_BYTES: usize = 20_000_000;
/// Limits the values of all connections together, because each connection prepares 64 requests.
const BYTES_IN_FLIGHT: usize = 1_440_000;

pub(super) struct Comparison {
    pub(super) name: &'static str,
    /// The servers of a group run at the same time, and are measured in turn.
    groups: &'static [&'static [Setup]],
    columns: &'static [Column],
}

struct Column {
    title: &'static str,
    request: Request,
    pipeline: usize,
    /// Bytes of a value, if it is longer than usual.
    value: Option<usize>,
    /// The servers hold a fifth of the keys at most. The same for all columns of a comparison.
    evicts: bool,
}

impl Column {
    const fn new(title: &'static str, request: Request, pipeline: usize) -> Self {
        Self { title, request, pipeline, value: None, evicts: false }
    }

    const fn with_values(self, bytes: usize) -> Self {
        Self { value: Some(bytes), ..self }
    }

    /// Whether the column can't use the short strings that the server is filled with, or would change their kind.
    fn needs_own_keys(&self) -> bool {
        self.value.is_some()
            || !matches!(self.request, Request::Get | Request::GetWithMisses | Request::GetMany(_) | Request::Set)
    }

    /// `number` counts the columns of a comparison from 1.
    fn workload(&self, setup: Setup, number: u64) -> Workload {
        let mut workload = setup.workload(self.request, self.pipeline);
        if self.evicts {
            workload = Workload { keys: Keys::First(20 * KEYS), limit: SCARCE_MEMORY, ..workload };
        }
        if let Some(value) = self.value {
            workload = Workload { value, connections: workload.connections.min(BYTES_IN_FLIGHT / value), ..workload };
        }
        if self.needs_own_keys() {
            let count = self.value.map_or(KEYS as usize, |value| LONG_VALUES_BYTES / value);
            workload.keys = Keys::Chosen((number * KEYS..).take(count).collect());
        }
        workload
    }
}

/// A running setup.
struct Contender {
    setup: Setup,
    server: Rc<Server>,
    /// One for each column. `None` if the setup doesn't support the column's command.
    measurements: Vec<Option<Measurement>>,
}

struct Measurement {
    clients: Vec<Clients>,
    keys_per_command: u64,
    costs: Vec<f64>,
}

impl Comparison {
    pub(super) fn is_selected(&self, options: &Options) -> bool {
        self.groups.iter().copied().flatten().any(|setup| self.selects(options, *setup))
    }

    /// The rows of [`SETUPS`] can also be selected by their labels.
    fn selects(&self, options: &Options, setup: Setup) -> bool {
        options.selects(self.name) || self.name == SETUPS && options.selects(&setup.label())
    }

    pub(super) async fn measure(&self, run: &Run<'_>) -> Result<Table> {
        run.pin_clients()?;
        let mut rows = Vec::new();
        let mut ratios = Vec::new();
        for group in self.groups {
            let measured = self.measure_group(run, group).await?;
            ratios.extend(table::ratios(&measured));
            rows.extend(measured);
        }
        let columns = self.columns.iter().map(|column| column.title.to_owned()).collect();
        Ok(Table { name: self.name, unit: "µs of CPU per command", columns, rows, ratios })
    }

    /// Starts the selected setups that are installed on this machine, and measures them in turn for each column of each
    /// round. `HaProxy` is always measured, as the reference for ratios.
    async fn measure_group(&self, run: &Run<'_>, setups: &[Setup]) -> Result<Vec<TableRow>> {
        let mut contenders = Vec::new();
        let is_selected = |setup: &&Setup| setup.kind == HaProxy || self.selects(run.options, **setup);
        for setup in setups.iter().filter(is_selected).filter(|setup| run.servers.contains(&setup.kind)) {
            let started = Contender::start(run, *setup, self.columns, &contenders).await;
            contenders.push(started.with_context(|| format!("can't start {}", setup.label()))?);
        }
        for round in 0..run.schedule.rounds {
            for (index, column) in self.columns.iter().enumerate() {
                for Contender { setup, server, measurements } in in_turn(&mut contenders, round) {
                    let Some(measurement) = &mut measurements[index] else { continue };
                    let cost = run.cost(&measurement.clients, || server.cpu()).await;
                    let cost = cost.with_context(|| format!("{} failed with {}", column.title, setup.label()))?;
                    measurement.costs.push(cost * measurement.keys_per_command as f64);
                }
            }
        }
        Ok(contenders.into_iter().map(Contender::into_row).collect())
    }
}

impl Contender {
    /// Shares the server of one of the `others` if possible, because even idle nodes take some of the servers' core.
    async fn start(run: &Run<'_>, setup: Setup, columns: &[Column], others: &[Self]) -> Result<Self> {
        let server = if let Some(other) = others.iter().find(|other| other.setup.has_same_server(setup)) {
            Rc::clone(&other.server)
        } else {
            let strings = Column { evicts: columns[0].evicts, ..SET }.workload(setup, 0);
            let server = run.start(setup.kind, &strings).await?;
            fill(&connect(&server, setup, &strings).await?).await?;
            Rc::new(server)
        };
        let mut measurements = Vec::new();
        for (column, number) in columns.iter().zip(1..) {
            // Redis Cluster refuses an MGET whose keys are in several hash slots. And only the keys that exist are
            // assigned to their primaries.
            if setup.client == Client::Cluster && matches!(column.request, Request::GetMany(_) | Request::GetWithMisses)
            {
                measurements.push(None);
                continue;
            }
            let workload = column.workload(setup, number);
            let clients = connect(&server, setup, &workload).await?;
            if column.needs_own_keys() {
                fill(&clients).await?;
            }
            let keys_per_command = if let Request::GetMany(keys) = column.request { keys as u64 } else { 1 };
            measurements.push(Some(Measurement { clients, keys_per_command, costs: Vec::new() }));
        }
        Ok(Self { setup, server, measurements })
    }

    fn into_row(self) -> TableRow {
        let kind = self.setup.kind;
        let cells = self.measurements.into_iter().map(|measured| Some(Cell::new(kind, measured?.costs))).collect();
        TableRow { label: self.setup.label(), setup: self.setup, cells }
    }
}

/// Opens the workload's connections. A cluster client is one group for each primary, which uses only that primary's
/// keys.
async fn connect(server: &Server, setup: Setup, workload: &Workload) -> Result<Vec<Clients>> {
    let addresses = if setup.client == Client::OneNode { &server.addresses[..1] } else { &server.addresses };
    if setup.client != Client::Cluster {
        return Ok(vec![Clients::connect(addresses, setup.kind, workload).await?]);
    }
    let mut groups = Vec::new();
    let connections = workload.connections / workload.nodes;
    for (node, address) in addresses.iter().enumerate() {
        let workload = Workload { keys: server.keys_of(node, &workload.keys).await?, connections, ..workload.clone() };
        groups.push(Clients::connect(&[*address], setup.kind, &workload).await?);
    }
    Ok(groups)
}

async fn fill(groups: &[Clients]) -> Result<()> {
    for clients in groups {
        clients.fill().await?;
    }
    Ok(())
}
