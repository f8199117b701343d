//! Results with one row for each workload and one column for each kind of server, as a table or JSON.

use super::goal::Goal;
use super::ratio::{Ratio, median};
use super::server_kind::ServerKind;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::{self, Write};

/// Unit of most rows.
pub(super) const CPU: &str = "µs of CPU";
/// Unit of rows about memory.
pub(super) const BYTES: &str = "bytes of overhead";

/// One server's results for one workload.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) kind: ServerKind,
    /// The result of each round, in the order of the rounds.
    costs: Vec<f64>,
}

impl Cell {
    pub(super) fn new(kind: ServerKind, costs: Vec<f64>) -> Self {
        Self { kind, costs }
    }

    /// Both cells have to come from the same rounds.
    pub(super) fn divided_by(&self, reference: &Self) -> Option<Ratio> {
        Ratio::of(&self.costs, &reference.costs)
    }

    pub(super) fn median(&self) -> f64 {
        median(&mut self.costs.clone()).unwrap_or(f64::NAN)
    }

    pub(super) fn rounds(&self) -> usize {
        self.costs.len()
    }

    /// The difference between the largest and the smallest result, as a fraction of the median.
    pub(super) fn relative_range(&self) -> f64 {
        let (min, max) = self.spread();
        (max - min) / self.median()
    }

    pub(super) fn json(&self) -> Value {
        json!({ "median": self.median(), "all": self.costs })
    }

    /// The smallest and the largest result.
    fn spread(&self) -> (f64, f64) {
        let extreme = |pick: fn(f64, f64) -> f64| self.costs.iter().copied().fold(f64::NAN, pick);
        (extreme(f64::min), extreme(f64::max))
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (min, max) = self.spread();
        f.pad(&match self.costs.len() {
            1 => format_number(min),
            _ => format!("{} ({}–{})", format_number(self.median()), format_number(min), format_number(max)),
        })
    }
}

/// Formats a number with two decimals below 10, one below 100, and commas between thousands.
pub(super) fn format_number(number: f64) -> String {
    let decimals = if number < 9.995 { 2 } else { usize::from(number < 99.95) };
    let mut text = format!("{number:.decimals$}");
    if decimals == 0 {
        for position in (1..text.len()).rev().skip(2).step_by(3) {
            text.insert(position, ',');
        }
    }
    text
}

/// The results of all servers for one workload.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) unit: &'static str,
    pub(super) goal: Option<Goal>,
    /// The name of the curve that this row is a point of, and the point's position on the horizontal axis.
    pub(super) curve: Option<(String, f64)>,
    pub(super) cells: Vec<Cell>,
}

impl Row {
    pub(super) fn cell(&self, kind: ServerKind) -> Option<&Cell> {
        self.cells.iter().find(|cell| cell.kind == kind)
    }

    /// Divides the lowest cost among Redis, Valkey and single-threaded Mizuya by Mizuya's cost.
    fn ratio(&self) -> Option<Ratio> {
        let others = [ServerKind::Redis, ServerKind::Valkey, ServerKind::MizuyaOneThread]
            .into_iter()
            .filter_map(|kind| self.cell(kind));
        others.min_by(|a, b| a.median().total_cmp(&b.median()))?.divided_by(self.cell(ServerKind::Mizuya)?)
    }
}

/// Formats the rows as a Markdown table, followed by how Mizuya's costs scale with the size of the data.
pub(super) fn table(rows: &[Row], kinds: &[ServerKind]) -> String {
    let kinds: Vec<_> = kinds.iter().filter(|kind| rows.iter().any(|row| row.cell(**kind).is_some())).collect();
    let mut text = String::new();
    let _ = write!(text, "| {:<36} | {:<21} |", "", "unit");
    for kind in &kinds {
        let _ = write!(text, " {:<20} |", kind.title());
    }
    let _ = writeln!(text, " other ÷ Mizuya   | goal  |");
    let _ = writeln!(text, "|---|---|{}---|---|", "---|".repeat(kinds.len()));
    for row in rows {
        let _ = write!(text, "| {:<36} | {:<21} |", row.name, row.unit);
        for kind in &kinds {
            let cell = row.cell(**kind).map_or_else(String::new, Cell::to_string);
            let _ = write!(text, " {cell:<20} |");
        }
        let ratio = row.ratio().map_or_else(String::new, |ratio| ratio.to_string());
        let goal = row.goal.map_or_else(String::new, |goal| goal.to_string());
        let _ = writeln!(text, " {ratio:<16} | {goal:<5} |");
    }
    text.push_str("\nmedians (minimum–maximum); server CPU per operation; bytes per entry, excluding key and value\n");
    text.push_str("ratios: median of the rounds' ratios (95 % confidence interval)\n");
    for line in curves(rows) {
        let _ = writeln!(text, "{line}");
    }
    text
}

/// How Mizuya's costs grow with the size of the data, one line for each curve.
fn curves(rows: &[Row]) -> Vec<String> {
    let mut curves: BTreeMap<(&str, &str), Vec<(f64, f64)>> = BTreeMap::new();
    for row in rows {
        if let (Some((of, size)), Some(cell)) = (&row.curve, row.cell(ServerKind::Mizuya)) {
            curves.entry((of, row.unit)).or_default().push((*size, cell.median()));
        }
    }
    let sentence = |((of, unit), points): (&(&str, &str), &mut Vec<(f64, f64)>)| {
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        // The fit skips the first point: with few entries, buffers dominate the memory usage.
        let grows = exponent(&points[1..])?;
        let costs: Vec<String> =
            points.iter().map(|(size, cost)| format!("{} at {size}", format_number(*cost))).collect();
        Some(format!("{of}, {unit}: {}; from {} on it grows as n^{grows:.2}", costs.join(", "), points[1].0))
    };
    curves.iter_mut().filter_map(sentence).collect()
}

/// Fits a power law by least squares on a log-log scale, and returns its exponent.
fn exponent(points: &[(f64, f64)]) -> Option<f64> {
    let logarithms: Vec<(f64, f64)> = points.iter().map(|(size, cost)| (size.ln(), cost.ln())).collect();
    let count = logarithms.len() as f64;
    let mean = |of: fn(&(f64, f64)) -> f64| logarithms.iter().map(of).sum::<f64>() / count;
    let x = mean(|point| point.0);
    let y = mean(|point| point.1);
    let covariance: f64 = logarithms.iter().map(|point| (point.0 - x) * (point.1 - y)).sum();
    let variance: f64 = logarithms.iter().map(|point| (point.0 - x).powi(2)).sum();
    (points.len() > 1).then_some(covariance / variance)
}

pub(super) fn json(rows: &[Row]) -> Vec<Value> {
    let cell = |cell: &Cell| (cell.kind.title(), cell.json());
    let row = |row: &Row| {
        let servers: serde_json::Map<String, Value> = row.cells.iter().map(cell).collect();
        let (ratio, max) = match row.goal {
            Some(Goal::Ratio(ratio)) => (Some(ratio), None),
            Some(Goal::AtMost(max)) => (None, Some(max)),
            None => (None, None),
        };
        json!({
            "work": row.name, "unit": row.unit, "servers": servers, "ratio": row.ratio().map(Ratio::json),
            "goal": ratio, "at_most": max
        })
    };
    rows.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_digits_or_commas() {
        let numbers = [0.5, 12.34, 99.99, 999.6, 17_600.0, 1_234_567.0];
        assert_eq!(numbers.map(format_number), ["0.50", "12.3", "100", "1,000", "17,600", "1,234,567"]);
    }

    #[test]
    fn the_exponent_of_a_power_function_is_found() {
        let square: Vec<(f64, f64)> = [2.0, 3.0, 9.0].into_iter().map(|size| (size, 7.0 * size * size)).collect();
        assert!((exponent(&square).unwrap_or_default() - 2.0).abs() < 1e-9);
        assert_eq!(exponent(&square[..1]), None);
    }
}
