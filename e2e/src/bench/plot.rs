//! The setups that clients reach through one address, as an SVG bar chart. Each command has its own scale.

use super::{
    report::format_number,
    server_kind::ServerKind,
    setup::Client,
    table::{Table, TableRow},
    workload::COPIES,
};
use mizuya_settings::ReadFrom;
use std::fmt::{self, Write};

const WIDTH: f64 = 760.0;
const MARGIN: f64 = 16.0;
/// The left end of all bars.
const LEFT: f64 = 140.0;
/// The length of the longest bar of each command.
const LONGEST: f64 = 390.0;
/// The height of a bar, and of a line of the legend.
const LINE: f64 = 19.0;
const GAP: f64 = 14.0;

pub(super) fn svg(table: &Table) -> Result<String, fmt::Error> {
    let shown: Vec<(&TableRow, &str)> = table.rows.iter().filter_map(|row| Some((row, colour(row)?))).collect();
    let mut body = String::new();
    writeln!(
        body,
        r#"<text x="{MARGIN}" y="28" font-size="17" font-weight="bold">CPU per command through one address</text>"#
    )?;
    let subtitle = "All nodes, replicas and proxies together. Shorter is better. Each command has its own scale.";
    writeln!(body, r##"<text x="{MARGIN}" y="48" fill="#555">{subtitle}</text>"##)?;
    let mut y = 62.0;
    for (row, colour) in &shown {
        bar(&mut body, y, LINE - 3.0, colour, &row.label)?;
        y += LINE;
    }
    for (index, column) in table.columns.iter().enumerate() {
        y += GAP;
        let cost = |row: &TableRow| Some(row.cells[index].as_ref()?.median());
        let highest = shown.iter().filter_map(|(row, _)| cost(row)).fold(0.0, f64::max);
        let middle = y + LINE * shown.len() as f64 / 2.0 + 3.0;
        writeln!(body, r#"<text x="{}" y="{middle}" text-anchor="end">{column}</text>"#, LEFT - 10.0)?;
        for (row, colour) in &shown {
            if let Some(cost) = cost(row) {
                let label = format!("{} µs, {}", format_number(cost), short_name(row));
                bar(&mut body, y, cost / highest * LONGEST, colour, &label)?;
            }
            y += LINE;
        }
    }
    let height = y + MARGIN;
    Ok(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}</svg>\n"
    ))
}

/// Returns the colour of a row's bars, or `None` if the chart omits the row.
fn colour(row: &TableRow) -> Option<&'static str> {
    let is_nearest = row.setup.read_from == ReadFrom::Nearest;
    match (row.setup.kind, row.setup.client) {
        (ServerKind::Mizuya, Client::Plain) if is_nearest && row.setup.copies == COPIES => Some("#6cc0b8"),
        (ServerKind::Mizuya, Client::Plain) if is_nearest => Some("#1f4e8c"),
        (ServerKind::Mizuya, Client::Plain) => Some("#1b7f79"),
        (ServerKind::HaProxy, _) => Some("#e0a040"),
        (ServerKind::Twemproxy, _) => Some("#a8a0c8"),
        _ => None,
    }
}

fn short_name(row: &TableRow) -> String {
    match row.setup.read_from {
        ReadFrom::Primary => row.setup.kind.to_string(),
        ReadFrom::Nearest => format!("{}, factor {}, nearest", row.setup.kind, row.setup.copies),
    }
}

fn bar(body: &mut String, y: f64, length: f64, colour: &str, label: &str) -> fmt::Result {
    writeln!(body, r#"<rect x="{LEFT}" y="{y}" width="{length:.1}" height="{}" fill="{colour}"/>"#, LINE - 3.0)?;
    writeln!(body, r#"<text x="{:.1}" y="{}">{label}</text>"#, LEFT + length + 6.0, y + LINE - 6.0)
}
