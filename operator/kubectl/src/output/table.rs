//! Aligned columns, for plain text and for the panels of `top`.

use ratatui::text::Span;

use super::{Tone, printable};

const GAP: &str = "  ";
/// Text columns are not shortened below this width.
const MIN_TEXT_WIDTH: usize = 6;
/// The width of tables that are printed as text.
const MAX_TEXT_WIDTH: usize = 200;

/// A column with its heading.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    /// Aligned left, and shortened if the table is too wide.
    Text(&'static str),
    /// Aligned right, and never shortened.
    Number(&'static str),
}

pub(crate) struct Table<const N: usize> {
    columns: [Column; N],
    /// The headings are the first row.
    rows: Vec<(Tone, [String; N])>,
}

pub(crate) struct TableLine {
    pub(crate) tone: Tone,
    pub(crate) text: String,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(columns: [Column; N]) -> Self {
        let headings = columns.map(|(Column::Text(heading) | Column::Number(heading))| heading.to_owned());
        Self { columns, rows: vec![(Tone::Heading, headings)] }
    }

    pub(crate) fn add(&mut self, tone: Tone, cells: [String; N]) {
        self.rows.push((tone, cells.map(|cell| printable(&cell))));
    }

    /// Shortens the widest text columns until the lines fit.
    pub(crate) fn lines(&self, max_width: usize) -> Vec<TableLine> {
        let widest_cell = |column: usize| self.rows.iter().map(|(_, cells)| width(&cells[column])).max();
        let mut widths: [usize; N] = std::array::from_fn(|column| widest_cell(column).unwrap_or_default());
        while widths.iter().sum::<usize>() + GAP.len() * (N - 1) > max_width {
            let can_shrink =
                |column: &usize| matches!(self.columns[*column], Column::Text(_)) && widths[*column] > MIN_TEXT_WIDTH;
            let Some(widest) = (0..N).filter(can_shrink).max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
        }
        let line = |(tone, cells): &(Tone, [String; N])| {
            let cells: Vec<String> = (0..N).map(|i| fit(&cells[i], widths[i], self.columns[i])).collect();
            TableLine { tone: *tone, text: cells.join(GAP).trim_end().to_owned() }
        };
        self.rows.iter().map(line).collect()
    }

    pub(crate) fn text(&self) -> String {
        text(&self.lines(MAX_TEXT_WIDTH))
    }
}

pub(crate) fn text(lines: &[TableLine]) -> String {
    lines.iter().map(|line| line.tone.paint(&line.text) + "\n").collect()
}

/// Returns the width in terminal cells. Many Asian characters take two.
fn width(text: &str) -> usize {
    Span::raw(text).width()
}

fn fit(cell: &str, available: usize, column: Column) -> String {
    let mut cell = cell.to_owned();
    if width(&cell) > available {
        cell = cell.chars().take(available).collect();
        while width(&cell) >= available && cell.pop().is_some() {}
        cell.push('…');
    }
    let padding = " ".repeat(available.saturating_sub(width(&cell)));
    match column {
        Column::Text(_) => cell + &padding,
        Column::Number(_) => padding + &cell,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_shortened_and_numbers_stay() {
        let mut table = Table::new([Column::Text("KEY"), Column::Number("BYTES")]);
        table.add(Tone::Plain, ["a-very-long-key".to_owned(), "1234567".to_owned()]);
        table.add(Tone::Plain, ["水屋\n".to_owned(), "1".to_owned()]);
        let lines: Vec<String> = table.lines(17).into_iter().map(|line| line.text).collect();
        assert_eq!(lines, ["KEY         BYTES", "a-very-…  1234567", "水屋\\n          1"]);
    }
}
