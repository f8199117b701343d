//! The results of all strategies side by side.

use super::application::Strategy;
use std::fmt::Write;
use std::time::Duration;

const CACHE_FRONT: &str =
    "https://www.uber.com/blog/how-uber-serves-over-40-million-reads-per-second-using-an-integrated-cache/";

/// The measurements of one strategy, on the clients and the database.
#[derive(Clone, Debug)]
pub(super) struct Statistics {
    strategy: Strategy,
    /// The latency of each read. `merge` sorts them, which `quantile` relies on.
    waits: Vec<Duration>,
    stale: u64,
    pub(super) queries: u64,
    /// Peak of concurrent queries for one product. `None` if the cache runs the queries, because they aren't observed.
    pub(super) at_once: Option<u32>,
    pub(super) duration: Duration,
    /// The failed reads and all reads during the database outage.
    pub(super) outage: (u64, u64),
}

impl Statistics {
    pub(super) fn new(strategy: Strategy) -> Self {
        Self {
            strategy,
            waits: Vec::new(),
            stale: 0,
            queries: 0,
            at_once: None,
            duration: Duration::ZERO,
            outage: (0, 0),
        }
    }

    pub(super) fn add(&mut self, wait: Duration, is_stale: bool) {
        self.waits.push(wait);
        self.stale += u64::from(is_stale);
    }

    pub(super) fn merge(&mut self, client: Self) {
        self.waits.extend(client.waits);
        self.stale += client.stale;
        self.waits.sort_unstable();
    }

    /// Returns the latency quantile in milliseconds, for `part` between 0 and 1.
    fn quantile(&self, part: f64) -> f64 {
        let index = (self.waits.len() as f64 * part) as usize;
        self.waits.get(index.min(self.waits.len().saturating_sub(1))).map_or(0.0, |wait| wait.as_secs_f64() * 1e3)
    }

    /// Converts a count into a rate per second of the measurement.
    fn a_second(&self, count: u64) -> f64 {
        count as f64 / self.duration.as_secs_f64()
    }
}

/// Formats the results as a Markdown table.
pub(super) fn table(all: &[Statistics]) -> String {
    let mut text = String::from(
        "| | requests/s | queries/s | at once for one row | P75 | P99.9 | stale reads | errors while the database is down |\n\
         |---|---|---|---|---|---|---|---|\n",
    );
    for one in all {
        let _ = writeln!(
            text,
            "| {} | {:.0} | {:.0} | {} | {:.1} ms | {:.0} ms | {} of {} | {:.1} % |",
            one.strategy,
            one.a_second(one.waits.len() as u64),
            one.a_second(one.queries),
            one.at_once.map_or("not measured".to_owned(), |queries| queries.to_string()),
            one.quantile(0.75),
            one.quantile(0.999),
            one.stale,
            one.waits.len(),
            one.outage.0 as f64 * 100.0 / one.outage.1.max(1) as f64
        );
    }
    text
}

/// Compares read-through loads with no cache, as Markdown. Returns `None` unless both strategies were measured.
pub(super) fn comparison(all: &[Statistics]) -> Option<String> {
    let of = |strategy| all.iter().find(|statistics| statistics.strategy == strategy);
    let loads = of(Strategy::Loads)?;
    let database = of(Strategy::Database)?;
    let change = |part| {
        let percent = 100.0 * (1.0 - loads.quantile(part) / database.quantile(part));
        format!("{:.0} % {}", percent.abs(), if percent < 0.0 { "higher" } else { "lower" })
    };
    let consistent = 100.0 * (1.0 - loads.stale as f64 / loads.waits.len() as f64);
    Some(format!(
        "| | P75 | P99.9 | consistent reads |\n|---|---|---|---|\n\
         | loads, compared with no cache | {} | {} | {consistent:.3} % of {} |\n\
         | [CacheFront]({CACHE_FRONT}), as Uber reports it | 75 % lower | 67 % lower | 99.99 % |\n",
        change(0.75),
        change(0.999),
        loads.waits.len()
    ))
}

/// Three groups of bars, each with its own scale.
pub(super) fn svg(all: &[Statistics]) -> String {
    const COLOURS: [&str; 6] = ["#7f7f7f", "#c0504d", "#7fb5b1", "#4a9a94", "#1b7f79", "#0b4f4b"];
    type Statistic = fn(&Statistics) -> f64;
    let groups: [(&str, Statistic); 3] = [
        ("queries a second", |one| one.a_second(one.queries)),
        ("P75 in ms", |one| one.quantile(0.75)),
        ("P99.9 in ms", |one| one.quantile(0.999)),
    ];
    let mut bars = String::new();
    let mut y = 20;
    for (title, figure) in groups {
        let _ = writeln!(bars, r#"<text x="12" y="{}" font-weight="bold">{title}</text>"#, y + 10);
        y += 18;
        let most = all.iter().map(figure).fold(f64::MIN_POSITIVE, f64::max);
        for (one, colour) in all.iter().zip(COLOURS) {
            let value = figure(one);
            let base = y + 11;
            let length = value / most * 420.0;
            let _ = writeln!(bars, r#"<text x="182" y="{base}" text-anchor="end">{}</text>"#, one.strategy);
            let _ = writeln!(bars, r#"<rect x="190" y="{y}" width="{length:.1}" height="13" fill="{colour}"/>"#);
            let _ = writeln!(bars, r#"<text x="{:.1}" y="{base}">{value:.1}</text>"#, 196.0 + length);
            y += 16;
        }
        y += 14;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 680 {y}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{bars}</svg>\n"
    )
}
