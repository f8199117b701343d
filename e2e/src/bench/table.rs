//! A comparison as a Markdown table that can be pasted into the documentation.

use super::report::{Cell, format_number};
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
}

#[derive(Debug)]
pub(super) struct TableRow {
    pub(super) label: String,
    pub(super) setup: Setup,
    /// One for each column. `None` if the setup doesn't support the column's command.
    pub(super) cells: Vec<Option<Cell>>,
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
        json!({ "table": self.name, "unit": self.unit, "rows": self.rows.iter().map(row).collect::<Vec<_>>() })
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
        writeln!(f, "| {} | {} |", self.unit, self.columns.join(" | "))?;
        writeln!(f, "|---|{}", "--:|".repeat(self.columns.len()))?;
        for row in &self.rows {
            let median =
                |cell: &Option<Cell>| cell.as_ref().map_or_else(|| "–".to_owned(), |cell| format_number(cell.median()));
            writeln!(f, "| {} | {} |", row.label, row.cells.iter().map(median).collect::<Vec<_>>().join(" | "))?;
        }
        self.caption().map_or(Ok(()), |caption| writeln!(f, "\n{caption}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::server_kind::ServerKind;

    #[test]
    fn a_table_shows_medians_and_how_much_the_rounds_differ() {
        let cells = vec![Some(Cell::new(ServerKind::Mizuya, vec![11.0, 9.0, 10.0])), None];
        let row = TableRow { label: "ours".to_owned(), setup: Setup::plain(ServerKind::Mizuya, 1), cells };
        let table = Table { name: "test", unit: "µs", columns: vec!["GET".into(), "MGET".into()], rows: vec![row] };
        let expected = "<!-- test -->\n\n| µs | GET | MGET |\n|---|--:|--:|\n| ours | 10.0 | – |\n\n\
            Medians of 3 rounds. The highest and lowest round typically differ by 20 % of the median.\n";
        assert_eq!(table.to_string(), expected);
    }
}
