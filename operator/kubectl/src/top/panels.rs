//! The tables of `top`.

use std::cmp::Reverse;

use mizuya_wire::admin::SlowCommand;

use super::view::View;
use crate::{
    diagnosis::keys::{Waste, prefix_name},
    output::{
        Tone,
        table::{
            self,
            Column::{Number, Text},
            Table, TableLine,
        },
        units::{self, UNKNOWN, bytes, count, micros, or_unknown, percent, rate, share},
    },
};

/// The width of the tables if there is no terminal.
const TEXT_WIDTH: usize = 120;
/// Number of hot and big keys listed without a terminal.
const TEXT_KEYS: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Panel {
    Pods,
    Commands,
    HotKeys,
    BigKeys,
    Prefixes,
    Clients,
    SlowLog,
}

impl Panel {
    /// In the order of their number keys.
    pub(super) const ALL: [Self; 7] =
        [Self::Pods, Self::Commands, Self::HotKeys, Self::BigKeys, Self::Prefixes, Self::Clients, Self::SlowLog];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Pods => "Pods",
            Self::Commands => "Commands",
            Self::HotKeys => "Hot keys",
            Self::BigKeys => "Big keys",
            Self::Prefixes => "Prefixes (ratios since the pods started)",
            Self::Clients => "Clients",
            Self::SlowLog => "Slow commands",
        }
    }

    /// Returns the headings and the rows.
    pub(super) fn lines(self, view: &View, width: usize) -> Vec<TableLine> {
        match self {
            Self::Pods => pods(view).lines(width),
            Self::Commands => commands(view).lines(width),
            Self::HotKeys => hot_keys(view).lines(width),
            Self::BigKeys => big_keys(view).lines(width),
            Self::Prefixes => prefixes(view).lines(width),
            Self::Clients => clients(view).lines(width),
            Self::SlowLog => slow_log(view).lines(width),
        }
    }
}

pub(super) fn summary(view: &View) -> String {
    let total = &view.total;
    format!(
        "{} commands/s   hits {}   p50 {}   p99 {}   {} errors/s   {} evictions/s",
        rate(total.commands_per_second),
        or_unknown(total.hit_ratio, percent),
        or_unknown(total.p50_micros, micros),
        or_unknown(total.p99_micros, micros),
        rate(total.errors_per_second),
        rate(total.evictions_per_second)
    )
}

/// Renders the panels that have rows, one below the other.
pub(super) fn text(view: &View) -> String {
    let notice = view.notice.iter().map(|notice| Tone::Warning.paint(notice) + "\n");
    let panels = Panel::ALL.into_iter().filter_map(|panel| {
        let mut lines = panel.lines(view, TEXT_WIDTH);
        if matches!(panel, Panel::HotKeys | Panel::BigKeys) {
            lines.truncate(1 + TEXT_KEYS);
        }
        (lines.len() > 1).then(|| format!("\n{}\n{}", Tone::Heading.paint(panel.title()), table::text(&lines)))
    });
    [summary(view) + "\n"].into_iter().chain(notice).chain(panels).collect()
}

fn pods(view: &View) -> Table<11> {
    let mut table = Table::new([
        Text("POD"),
        Number("CMD/S"),
        Number("HITS"),
        Number("P99"),
        Number("ERR/S"),
        Number("CPU"),
        Number("MEM"),
        Number("KEYS"),
        Number("CONNS"),
        Number("IN/S"),
        Number("OUT/S"),
    ]);
    for name in &view.unreachable {
        let cell = |column| if column == 0 { name.clone() } else { UNKNOWN.to_owned() };
        table.add(Tone::Error, std::array::from_fn(cell));
    }
    for pod in &view.pods {
        let rates = &pod.rates;
        let cells = [
            pod.name.clone(),
            rate(rates.commands_per_second),
            or_unknown(rates.hit_ratio, percent),
            or_unknown(rates.p99_micros, micros),
            rate(rates.errors_per_second),
            percent(rates.cpu_cores),
            or_unknown(share(pod.bytes, pod.max_bytes), percent),
            count(pod.keys),
            count(pod.connections),
            bytes(rates.received_bytes_per_second as u64),
            bytes(rates.sent_bytes_per_second as u64),
        ];
        table.add(if rates.errors_per_second > 0.0 { Tone::Warning } else { Tone::Plain }, cells);
    }
    table
}

fn commands(view: &View) -> Table<3> {
    let mut table = Table::new([Text("COMMAND"), Number("CALLS/S"), Number("P99")]);
    for command in &view.commands {
        let cells = [command.name.clone(), rate(command.calls_per_second), or_unknown(command.p99_micros, micros)];
        table.add(Tone::Plain, cells);
    }
    table
}

fn hot_keys(view: &View) -> Table<4> {
    let mut table = Table::new([Text("KEY"), Text("DB"), Number("CMD/S"), Number("BYTES/S")]);
    for key in &view.hot_keys {
        let cells =
            [key.key.clone(), key.database.clone(), rate(key.commands_per_second), bytes(key.bytes_per_second as u64)];
        table.add(Tone::Plain, cells);
    }
    table
}

fn big_keys(view: &View) -> Table<4> {
    let mut table = Table::new([Text("KEY"), Text("DB"), Text("TYPE"), Number("SIZE")]);
    for key in &view.big_keys {
        table.add(Tone::Plain, [key.key.clone(), key.database.clone(), key.r#type.clone(), bytes(key.bytes)]);
    }
    table
}

fn prefixes(view: &View) -> Table<9> {
    let mut table = Table::new([
        Text("PREFIX"),
        Number("KEYS"),
        Number("SIZE"),
        Number("READS/S"),
        Number("HITS"),
        Number("EXPIRED"),
        Number("EVICTED"),
        Number("UNREAD"),
        Text("PROBLEM"),
    ]);
    for row in &view.prefixes {
        let prefix = &row.statistics;
        let reads = prefix.hits + prefix.misses;
        let problem = match row.waste {
            Some(Waste::TtlTooShort) => "TTL too short",
            Some(Waste::KeysNeverRepeat) => "keys never repeat",
            Some(Waste::EvictedBeforeRead) => "evicted early",
            Some(Waste::NeverRead) => "never read",
            None => "",
        };
        let cells = [
            format!("{}{}", prefix_name(prefix), if prefix.is_rule { " (rule)" } else { "" }),
            count(prefix.keys),
            bytes(prefix.bytes),
            rate(row.reads_per_second),
            or_unknown(share(prefix.hits, reads), percent),
            or_unknown(share(prefix.expired_misses, reads), percent),
            count(prefix.evictions),
            or_unknown(row.unread_ratio, percent),
            problem.to_owned(),
        ];
        table.add(if row.waste.is_some() { Tone::Warning } else { Tone::Plain }, cells);
    }
    table
}

fn clients(view: &View) -> Table<5> {
    let mut table = Table::new([Text("CLIENT"), Text("USER"), Text("NAME"), Number("CONNS"), Number("CMD/S")]);
    for client in &view.clients {
        let group = &client.group;
        let cells = [
            client.pod.as_ref().unwrap_or(&group.host).clone(),
            group.user.clone(),
            if group.name.is_empty() { group.library.clone() } else { group.name.clone() },
            count(group.connections),
            rate(client.commands_per_second),
        ];
        table.add(Tone::Plain, cells);
    }
    table
}

/// Shows the slowest call of each command. Otherwise the many commands that waited for a slow script would hide it.
fn slow_log(view: &View) -> Table<5> {
    let mut table = Table::new([Number("CALLS"), Number("MAX"), Number("AGO"), Text("CLIENT"), Text("SLOWEST CALL")]);
    let name = |command: &SlowCommand| command.args.first().map(|name| name.to_lowercase());
    let mut log: Vec<&SlowCommand> = view.slow_log.iter().collect();
    log.sort_by_cached_key(|command| (name(command), Reverse(command.duration_us)));
    let mut groups: Vec<&[&SlowCommand]> = log.chunk_by(|a, b| name(a) == name(b)).collect();
    groups.sort_by_key(|calls| Reverse(calls[0].duration_us));
    for calls in groups {
        let slowest = calls[0];
        let cells = [
            calls.len().to_string(),
            micros(slowest.duration_us as f64),
            units::age(view.at.as_second() - (slowest.unix_time_ms / 1000) as i64),
            if slowest.client_name.is_empty() { slowest.client_address.clone() } else { slowest.client_name.clone() },
            slowest.args.join(" "),
        ];
        table.add(Tone::Plain, cells);
    }
    table
}
