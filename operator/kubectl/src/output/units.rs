//! Numbers in short, readable units.

pub(crate) use mizuya_operator::logic::quantity::human_readable as bytes;

/// Stands for a value that is unknown.
pub(crate) const UNKNOWN: &str = "-";

pub(crate) fn or_unknown<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| UNKNOWN.to_owned(), format)
}

pub(crate) fn count(count: u64) -> String {
    rate(count as f64)
}

pub(crate) fn rate(rate: f64) -> String {
    match rate {
        ..10_000.0 => format!("{rate:.0}"),
        ..1e6 => format!("{:.1}k", rate / 1e3),
        ..1e9 => format!("{:.1}M", rate / 1e6),
        _ => format!("{:.1}G", rate / 1e9),
    }
}

/// Formats a fraction as a percentage: 0.5 becomes `50%`.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

/// Returns `part / whole`, or `None` if `whole` is 0. Capped at 1, because estimates can exceed their total.
pub(crate) fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| (part as f64 / whole as f64).min(1.0))
}

pub(crate) fn micros(micros: f64) -> String {
    match micros {
        ..1e3 => format!("{micros:.0}µs"),
        ..1e6 => format!("{:.1}ms", micros / 1e3),
        _ => format!("{:.1}s", micros / 1e6),
    }
}

pub(crate) fn age(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{}s", seconds.max(0)),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_change_with_the_size() {
        assert_eq!([9999, 12_340, 2_500_000].map(count), ["9999", "12.3k", "2.5M"]);
        assert_eq!([512, 3 << 20].map(bytes), ["512B", "3.0Mi"]);
        assert_eq!([80.0, 1500.0, 2e6].map(micros), ["80µs", "1.5ms", "2.0s"]);
        assert_eq!([-1, 119, 120, 7200, 172_800].map(age), ["0s", "119s", "2m", "2h", "2d"]);
    }
}
