//! The grammar of sizes and durations, in the CacheCluster, in settings files and in flags.

use std::time::Duration;

use jiff::{SpanRelativeTo, fmt::friendly::SpanParser};

/// Parses a duration in whole milliseconds, such as `500ms`, `1.5s`, `1h30m` or `14d`, or a number of seconds. A day
/// has 24 hours.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Some(Duration::from_secs(seconds.into()));
    }
    let length = SpanParser::new().parse_span(text).ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Duration::try_from(length).ok().filter(|duration| duration.subsec_nanos().is_multiple_of(1_000_000))
}

/// Parses a number of bytes: a quantity such as `1000`, `64Mi`, `1.5Gi` or `1G`, or a size such as `256 MiB`. As in
/// Redis, `100mb` is `100Mi`.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let number = text.trim().trim_end_matches(char::is_alphabetic);
    let unit = &text.trim()[number.len()..];
    let unit = match unit.to_ascii_lowercase().as_str() {
        "b" => "",
        "kb" | "ki" | "kib" => "Ki",
        "mb" | "mi" | "mib" => "Mi",
        "gb" | "gi" | "gib" => "Gi",
        "tb" | "ti" | "tib" => "Ti",
        // `100m` is megabytes to Redis, and a tenth of a byte to Kubernetes.
        _ if ["m", "u", "n"].contains(&unit) => return None,
        _ => unit,
    };
    u64::try_from(parse_quantity(&format!("{}{unit}", number.trim_end()))?.div_euclid(1000)).ok()
}

/// Parses a quantity of Kubernetes, such as `500m` or `1.5Gi`, in thousandths.
pub fn parse_quantity(text: &str) -> Option<i128> {
    let split = text.find(|c: char| !(c.is_ascii_digit() || c == '.' || c == '-' || c == '+')).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() > 9 {
        return None;
    }
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let scale = 10_i128.pow(fraction.len() as u32);
    let (numerator, denominator) = multiplier(unit)?;
    Some(digits.checked_mul(numerator)?.checked_mul(1000)? / (scale * denominator))
}

fn multiplier(unit: &str) -> Option<(i128, i128)> {
    let binary = |power: u32| Some((1_i128 << (10 * power), 1));
    let decimal = |power: u32| Some((10_i128.pow(power), 1));
    match unit {
        "" => Some((1, 1)),
        "n" => Some((1, 1_000_000_000)),
        "u" => Some((1, 1_000_000)),
        "m" => Some((1, 1000)),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(1),
        "Mi" => binary(2),
        "Gi" => binary(3),
        "Ti" => binary(4),
        "Pi" => binary(5),
        "Ei" => binary(6),
        _ => match unit.strip_prefix(['e', 'E'])?.parse::<i32>().ok()? {
            power @ 0..=18 => decimal(power as u32),
            power @ -9..=-1 => Some((1, 10_i128.pow(power.unsigned_abs()))),
            _ => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_kubernetes_and_redis_write_them() {
        for (text, bytes) in
            [("1000", 1000), ("1.5Gi", 3 << 29), ("2M", 2_000_000), ("100mb", 100 << 20), ("1GB", 1 << 30)]
        {
            assert_eq!(parse_bytes(text), Some(bytes), "{text}");
        }
        assert_eq!(["256MiB", "256 MiB", "256 mb", "256mi", "268435456B"].map(parse_bytes), [Some(256 << 20); 5]);
        assert_eq!(["", "100m", "-1", "mb", "lots"].map(parse_bytes), [None; 5]);
    }

    #[test]
    fn durations_are_read_as_in_the_spec() {
        assert_eq!(["1h30m", "1.5h", "5400"].map(parse_duration), [Some(Duration::from_mins(90)); 3]);
        assert_eq!(["", "-1s", "500us", "1y", "soon"].map(parse_duration), [None; 5]);
    }
}
