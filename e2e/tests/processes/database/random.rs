//! Random schema changes, writes and faults of the stream. After each step, a problem names exactly the tables whose
//! changes can't be streamed, and the cached rows of all others equal the database. No statement of the application
//! may fail. `FIRST` and `STEPS` select other histories.

use super::{Shop, loaded_rows};
use anyhow::{Context, Result};
use mizuya_testkit::try_wait_until;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

const TABLES: usize = 8;
const IDS: [i32; 3] = [1, 2, 3];

// In these statements, `@` is the table, and `#` is the number of the step.
const PLAIN: &str = "CREATE TABLE @ (id int PRIMARY KEY, name text)";
const PARTITIONED: &str = "CREATE TABLE @ (id int PRIMARY KEY, name text) PARTITION BY LIST (id);
    CREATE TABLE @_one PARTITION OF @ FOR VALUES IN (1); CREATE TABLE @_rest PARTITION OF @ DEFAULT";
const REFILL: &str =
    "INSERT INTO @ (id, name) SELECT id, '#' FROM generate_series(1, 3) id WHERE id NOT IN (SELECT id FROM @)";
/// Touches only one row, so that it can't hide a missed invalidation of the others.
const WRITE: &str = "UPDATE @ SET name = 'written #' WHERE id = 3";

/// Each change, and its repair if the change stops the table's stream.
type Changes = &'static [(&'static str, Option<&'static str>)];
const OF_ALL: Changes = &[
    ("DELETE FROM @ WHERE id = 1; UPDATE @ SET id = 1 WHERE id = 2", None),
    ("TRUNCATE @", None),
    ("ALTER TABLE @ ALTER name TYPE text USING 'rewritten #'", None),
    ("ALTER TABLE @ DROP name, ADD name text DEFAULT 'default #'", None),
    ("ALTER TABLE @ RENAME name TO name_#; ALTER TABLE @ ADD name text", None),
    ("ALTER PUBLICATION mizuya_shop DROP TABLE @; UPDATE @ SET name = 'hidden #'", None),
    (
        "ALTER PUBLICATION mizuya_shop DROP TABLE @; UPDATE @ SET name = 'hidden #';
         ALTER PUBLICATION mizuya_shop ADD TABLE @",
        None,
    ),
];
const OF_PLAIN: Changes = &[
    (
        "CREATE TABLE @_new (id int PRIMARY KEY, name text); INSERT INTO @_new VALUES (1, 'swapped #');
         ALTER TABLE @ RENAME TO @_#; ALTER TABLE @_new RENAME TO @",
        None,
    ),
    ("DROP TABLE @; CREATE TABLE @ (id int, name text)", Some("ALTER TABLE @ ADD PRIMARY KEY (id)")),
    ("DROP TABLE @; CREATE UNLOGGED TABLE @ (id int PRIMARY KEY, name text)", Some("ALTER TABLE @ SET LOGGED")),
    (
        "CREATE TABLE @_child () INHERITS (@); DELETE FROM @ WHERE id = 1; INSERT INTO @_child (id) VALUES (1)",
        Some("DROP TABLE @_child"),
    ),
];
const OF_PARTITIONED: Changes = &[
    ("TRUNCATE @_one", None),
    ("DROP TABLE @_one; CREATE TABLE @_one PARTITION OF @ FOR VALUES IN (1)", None),
    (
        "ALTER TABLE @ DETACH PARTITION @_one; UPDATE @_one SET name = 'detached #';
         ALTER TABLE @ ATTACH PARTITION @_one FOR VALUES IN (1)",
        None,
    ),
    ("ALTER TABLE @_one SET UNLOGGED", Some("UPDATE @_one SET name = 'unlogged #'; ALTER TABLE @_one SET LOGGED")),
];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Disconnect,
    KillReader,
    DropSlot,
    RestartDatabase,
}

struct Table {
    name: String,
    is_loaded: bool,
    is_partitioned: bool,
    repair: Option<&'static str>,
}

impl Table {
    async fn run(&self, shop: &Shop, statement: &str, step: u64) -> Result<()> {
        let statement = statement.replace('@', &self.name).replace('#', &step.to_string());
        shop.sql(&statement).await.context(statement)
    }

    fn next_change(&mut self, random: &mut StdRng) -> &'static str {
        self.repair.take().unwrap_or_else(|| {
            let changes = [OF_ALL, if self.is_partitioned { OF_PARTITIONED } else { OF_PLAIN }].concat();
            let (change, repair) = changes[random.random_range(0..changes.len())];
            self.repair = repair;
            change
        })
    }

    /// Reads all rows through the cache, and describes what is not as expected.
    async fn violations(&self, shop: &mut Shop) -> Result<Vec<String>> {
        let name = &self.name;
        let mut problems = shop.cluster.status(1).problems;
        problems.retain(|problem| problem.subject.contains(name));
        if problems.is_empty() != self.repair.is_none() {
            return Ok(vec![format!("{name} needs the repair {:?}, and has the problems {problems:?}", self.repair)]);
        }
        let mut violations = Vec::new();
        for id in IDS {
            let key = format!("{name}:{id}");
            let row = shop.client.query_opt(&format!("SELECT name FROM {name} WHERE id = {id}"), &[]).await?;
            let row = json!(row.map(|row| json!({ "name": row.get::<_, Option<String>>(0) }))).to_string();
            match shop.cache.get(&key).await {
                Ok(None) if !self.is_loaded => drop(shop.cache.call(&["SET", &key, &row]).await?),
                Ok(cached) if cached.as_deref().unwrap_or("null") == row => {}
                cached if problems.is_empty() => violations.push(format!("{key} is {cached:?} instead of {row}")),
                _ => {}
            }
        }
        Ok(violations)
    }
}

async fn verify(shop: &mut Shop, tables: &[Table]) -> Result<()> {
    for table in tables {
        try_wait_until("the table is current or reported", async || table.violations(shop).await, Vec::is_empty)
            .await?;
    }
    Ok(())
}

async fn inject(shop: &mut Shop, fault: Fault) -> Result<()> {
    match fault {
        Fault::Disconnect => shop.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await?,
        Fault::KillReader => shop.stream = None,
        Fault::DropSlot => {
            shop.stream = None;
            super::wait_for_count(&shop.client, 0, "SELECT count(*) FROM pg_stat_replication").await?;
            shop.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
        }
        Fault::RestartDatabase => {
            shop.database.restart().await?;
            shop.client = shop.database.connect().await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn every_cached_row_equals_the_database_or_a_problem_names_its_table() -> Result<()> {
    let option = |name, default: u64| std::env::var(name).map_or(Ok(default), |value| value.parse());
    let seed = option("FIRST", 1)?;
    println!("FIRST={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let table = |number| Table {
        name: format!("table{number}"),
        is_loaded: number % 2 == 0,
        is_partitioned: number < TABLES / 2,
        repair: None,
    };
    let mut tables: Vec<_> = (0..TABLES).map(table).collect();
    let rows: Vec<_> =
        tables.iter().filter(|table| table.is_loaded).map(|table| loaded_rows(&table.name, "name")).collect();
    let mut shop = Shop::with_loads(json!({ "public": true, "rows": rows })).await?;
    shop.sql("ALTER ROLE mizuya SUPERUSER; DROP PUBLICATION mizuya_shop").await?;
    for table in &tables {
        table.run(&shop, if table.is_partitioned { PARTITIONED } else { PLAIN }, 0).await?;
        if !table.is_loaded {
            shop.tables.push(json!({ "name": table.name, "keys": [format!("{}:{{id}}", table.name)] }));
        }
    }
    shop.read_changes().await?;
    for step in 1..=option("STEPS", 10)? {
        for table in &tables {
            table.run(&shop, REFILL, step).await?;
            table.run(&shop, WRITE, step).await?;
        }
        verify(&mut shop, &tables).await?;
        let faults = [Fault::Disconnect, Fault::KillReader, Fault::DropSlot, Fault::RestartDatabase];
        if let Some(fault) = faults.get(random.random_range(0..3 * faults.len())) {
            println!("step {step}: {fault:?}");
            inject(&mut shop, *fault).await?;
        }
        for table in &mut tables {
            let change = table.next_change(&mut random);
            println!("step {step}: {}: {change}", table.name);
            table.run(&shop, change, step).await?;
        }
        if shop.stream.is_none() {
            shop.start_reader()?;
        }
        verify(&mut shop, &tables).await?;
    }
    Ok(())
}
