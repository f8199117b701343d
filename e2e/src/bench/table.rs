//! A comparison as a Markdown table that can be pasted into the documentation.

use super::ratio::Ratio;
use super::report::{Cell, format_number};
use super::server_kind::ServerKind;
use super::setup::Setup;
use serde_json::{Value, json};
use std::fmt;

#[derive(Debug)]
pub(super) struct Table {
    /// `--only` selects the table by this name.
    pub(super) name: &'static str,
    pub(super) unit: &'static str,
    pub(super) columns: Vec<String>,
    pub(super) rows: Vec<TableRow>,
    pub(super) ratios: Vec<RatioRow>,
}

#[derive(Debug)]
pub(super) struct TableRow {
    pub(super) label: String,
    pub(super) setup: Setup,
    /// One for each column. `None` if the setup doesn't support the column's command, or is overloaded.
    pub(super) cells: Vec<Option<Cell>>,
}

/// One row divided by another.
#[derive(Debug)]
pub(super) struct RatioRow {
    label: String,
    /// One for each column.
    ratios: Vec<Option<Ratio>>,
}

/// Divides each row of Mizuya by the rows of its alternatives. All rows have to come from the same rounds.
pub(super) fn ratios(rows: &[TableRow]) -> Vec<RatioRow> {
    let mut all = Vec::new();
    for row in rows.iter().filter(|row| row.setup.kind == ServerKind::Mizuya) {
        for reference in rows.iter().filter(|other| row.setup.is_compared_with(other.setup)) {
            let divide = |(own, other): (&Option<Cell>, &Option<Cell>)| own.as_ref()?.divided_by(other.as_ref()?);
            all.push(RatioRow {
                label: format!("{} ÷ {}", row.label, reference.setup.kind),
                ratios: row.cells.iter().zip(&reference.cells).map(divide).collect(),
            });
        }
    }
    all
}

impl Table {
    pub(super) fn json(&self) -> Value {
        let row = |row: &TableRow| {
            let measured =
                self.columns.iter().zip(&row.cells).filter_map(|(column, cell)| Some((column, cell.as_ref()?)));
            let cells: serde_json::Map<String, Value> =
                measured.map(|(column, cell)| (column.clone(), cell.json())).collect();
            json!({ "setup": row.label, "columns": cells })
        };
        let ratio_row = |row: &RatioRow| {
            let ratios = self.columns.iter().zip(&row.ratios);
            let cells: serde_json::Map<String, Value> =
                ratios.filter_map(|(column, ratio)| Some((column.clone(), (*ratio)?.json()))).collect();
            json!({ "setups": row.label, "columns": cells })
        };
        let rows: Vec<Value> = self.rows.iter().map(row).collect();
        let ratios: Vec<Value> = self.ratios.iter().map(ratio_row).collect();
        json!({ "table": self.name, "unit": self.unit, "rows": rows, "ratios": ratios })
    }

    fn write_header(&self, f: &mut fmt::Formatter<'_>, corner: &str) -> fmt::Result {
        writeln!(f, "| {corner} | {} |", self.columns.join(" | "))?;
        writeln!(f, "|---|{}", "--:|".repeat(self.columns.len()))
    }

    /// Describes the variation between rounds. Returns `None` if there was only one round.
    fn caption(&self) -> Option<String> {
        let cells = || self.rows.iter().flat_map(|row| row.cells.iter().flatten());
        let rounds = cells().next().map(Cell::rounds).filter(|rounds| *rounds > 1)?;
        let mut ranges: Vec<f64> = cells().map(Cell::relative_range).collect();
        ranges.sort_by(f64::total_cmp);
        let percent = ranges[ranges.len() / 2] * 100.0;
        Some(format!(
            "Medians of {rounds} rounds. The highest and lowest round typically differ by {percent:.0} % of the median."
        ))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "<!-- {} -->\n", self.name)?;
        self.write_header(f, self.unit)?;
        for row in &self.rows {
            let median =
                |cell: &Option<Cell>| cell.as_ref().map_or_else(|| "–".to_owned(), |cell| format_number(cell.median()));
            writeln!(f, "| {} | {} |", row.label, row.cells.iter().map(median).collect::<Vec<_>>().join(" | "))?;
        }
        if let Some(caption) = self.caption() {
            writeln!(f, "\n{caption}")?;
        }
        if !self.ratios.is_empty() {
            writeln!(f)?;
            self.write_header(f, "ratio within a round: median (95 % confidence interval)")?;
        }
        for row in &self.ratios {
            let text = |ratio: &Option<Ratio>| ratio.map_or_else(|| "–".to_owned(), |ratio| ratio.to_string());
            writeln!(f, "| {} | {} |", row.label, row.ratios.iter().map(text).collect::<Vec<_>>().join(" | "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_shows_medians_and_how_much_the_rounds_differ() {
        let cells = vec![Some(Cell::new(ServerKind::Mizuya, vec![11.0, 9.0, 10.0])), None];
        let row = TableRow { label: "ours".to_owned(), setup: Setup::plain(ServerKind::Mizuya, 1), cells };
        let columns = vec!["GET".into(), "MGET".into()];
        let table = Table { name: "test", unit: "µs", columns, rows: vec![row], ratios: Vec::new() };
        let expected = "<!-- test -->\n\n| µs | GET | MGET |\n|---|--:|--:|\n| ours | 10.0 | – |\n\n\
            Medians of 3 rounds. The highest and lowest round typically differ by 20 % of the median.\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn a_ratio_pairs_the_results_of_the_same_round() {
        let row = |kind, costs: [f64; 6]| TableRow {
            label: "ours".to_owned(),
            setup: Setup::plain(kind, 1),
            cells: vec![Some(Cell::new(kind, costs.into()))],
        };
        let ours = row(ServerKind::Mizuya, [1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
        let rows = vec![ours, row(ServerKind::HaProxy, [10.0, 4.0, 6.0, 8.0, 10.0, 2.0])];
        let table = Table { name: "test", unit: "µs", columns: vec!["GET".into()], ratios: ratios(&rows), rows };
        assert!(table.to_string().ends_with("| ours ÷ HAProxy | 0.50 (0.10–3.00) |\n"), "{table}");
    }
}
