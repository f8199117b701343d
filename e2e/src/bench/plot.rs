//! The chart of the README: Mizuya's defaults beside the usual alternatives with as many copies, in CPU and in memory.

use super::{
    capacity::{self, Layout},
    comparison,
    report::format_number,
    run::Run,
    server_kind::ServerKind::{self, HaProxy, Memcached, Mizuya, Valkey},
    table::Table,
};
use crate::corpus::Corpus;
use anyhow::{Context, Result, ensure};
use std::{
    fmt::{self, Write},
    fs,
    path::Path,
};

const WIDTH: f64 = 800.0;
const MARGIN: f64 = 16.0;
/// The left end of all bars.
const LEFT: f64 = 170.0;
/// The length of the longest bar of each group.
const LONGEST: f64 = 280.0;
/// The height of a bar with its spacing.
const LINE: f64 = 20.0;
const GAP: f64 = 12.0;
const VALKEY: &str = "Valkey with a replica, behind HAProxy";

struct Bar {
    kind: ServerKind,
    label: &'static str,
    value: f64,
}

/// Measures only what the chart shows, and writes it. Returns the table behind the bars of CPU time.
pub(super) async fn draw(run: &Run<'_>, path: &Path) -> Result<Table> {
    for kind in [HaProxy, Valkey, Memcached] {
        ensure!(run.servers.contains(&kind), "the chart needs {kind}: install it, or micromamba for Valkey");
    }
    let table = comparison::CHART.measure(run).await?;
    let mut chart = Chart::default();
    chart.heading("CPU per command", "All processes together. Shorter is better. Each command has its own scale.")?;
    for (index, column) in table.columns.iter().enumerate() {
        let bars = table.rows.iter().filter_map(|row| {
            let kind = row.setup.kind;
            let label = if kind == Mizuya { "Mizuya" } else { VALKEY };
            Some(Bar { kind, label, value: row.cells[index].as_ref()?.median() })
        });
        chart.group(column, "µs", &bars.collect::<Vec<_>>())?;
    }

    let corpus = Corpus::json_rows()?;
    let mut bars = Vec::new();
    for (kind, layout, label) in [
        (Mizuya, Layout::DEFAULT, "Mizuya"),
        (Mizuya, Layout::COMPRESSED, "Mizuya with compression turned on"),
        (Valkey, Layout::DEFAULT, "Valkey with a replica"),
        (Memcached, Layout::DEFAULT, "memcached, which has no replica"),
    ] {
        bars.push(Bar { kind, label, value: capacity::pod_memory(run, kind, layout, &corpus).await? });
    }
    chart.heading("Memory for 1 GiB of data", "The memory limits of all pods together. Shorter is better.")?;
    chart.group(&format!("JSON of {:.0} B", corpus.mean_bytes()), "GiB", &bars)?;

    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, chart.into_svg()).with_context(|| format!("can't write {}", path.display()))?;
    Ok(table)
}

#[derive(Default)]
struct Chart {
    body: String,
    /// The top of the next element.
    y: f64,
}

impl Chart {
    fn heading(&mut self, title: &str, subtitle: &str) -> fmt::Result {
        let y = self.y + 28.0;
        writeln!(self.body, r#"<text x="{MARGIN}" y="{y}" font-size="17" font-weight="bold">{title}</text>"#)?;
        self.y = y + LINE + GAP;
        writeln!(self.body, r##"<text x="{MARGIN}" y="{}" fill="#555">{subtitle}</text>"##, y + LINE)
    }

    /// Adds bars that share a scale.
    fn group(&mut self, title: &str, unit: &str, bars: &[Bar]) -> fmt::Result {
        let highest = bars.iter().map(|bar| bar.value).fold(0.0, f64::max);
        let middle = self.y + LINE * bars.len() as f64 / 2.0 + 3.0;
        writeln!(self.body, r#"<text x="{}" y="{middle}" text-anchor="end">{title}</text>"#, LEFT - 10.0)?;
        for Bar { kind, label, value } in bars {
            let colour = match kind {
                Mizuya => "#1b7f79",
                Memcached => "#a8a0c8",
                _ => "#e0a040",
            };
            let y = self.y;
            let length = value / highest * LONGEST;
            let height = LINE - 3.0;
            writeln!(self.body, r#"<rect x="{LEFT}" y="{y}" width="{length:.1}" height="{height}" fill="{colour}"/>"#)?;
            let text = format!(r#"<tspan font-weight="bold">{} {unit}</tspan> {label}"#, format_number(*value));
            writeln!(self.body, r#"<text x="{:.1}" y="{}">{text}</text>"#, LEFT + length + 6.0, y + LINE - 7.0)?;
            self.y += LINE;
        }
        self.y += GAP;
        Ok(())
    }

    fn into_svg(self) -> String {
        let Self { body, y } = self;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {y}\" font-family=\"sans-serif\" \
             font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}</svg>\n"
        )
    }
}
