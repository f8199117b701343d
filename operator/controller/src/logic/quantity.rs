//! Quantities of Kubernetes, such as `500m` CPUs or `1.5Gi` of memory.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mizuya_settings::parse_quantity;
use mizuya_wire::admin::Transfer;
use serde_json::Value;

/// Parses a quantity in a manifest, in thousandths.
pub fn thousandths(value: &Value) -> Option<i128> {
    match value {
        Value::String(text) => parse_quantity(text),
        Value::Number(number) => parse_quantity(&number.to_string()),
        _ => None,
    }
}

/// Parses a size, in bytes.
pub fn bytes(quantity: &Quantity) -> Option<u64> {
    u64::try_from(parse_quantity(&quantity.0)? / 1000).ok()
}

/// Parses a number of CPUs, in millicores.
pub fn millicores(quantity: &Quantity) -> Option<u64> {
    u64::try_from(parse_quantity(&quantity.0)?).ok()
}

/// Describes a transfer, such as `1.5Gi moved, 6Gi left, about 40 s`.
pub fn progress(Transfer { bytes_moved, bytes_left, seconds_left }: Transfer) -> String {
    let time = seconds_left.map_or_default(|seconds| format!(", {}", rough_time(seconds)));
    format!("{} moved, {} left{time}", human_readable(bytes_moved), human_readable(bytes_left))
}

/// Rounds an estimate up, to `about 40 s` or `about 3 min`.
pub fn rough_time(seconds: u64) -> String {
    if seconds <= 90 {
        format!("about {} s", seconds.max(1).next_multiple_of(10))
    } else {
        format!("about {} min", seconds.div_ceil(60))
    }
}

/// Formats a size, such as `368B`, `12Mi` or `1.4Gi`.
pub fn human_readable(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10), ("B", 1)];
    let (unit, size) = UNITS.into_iter().find(|(_, size)| bytes >= *size).unwrap_or(("B", 1));
    let tenths = u128::from(bytes) * 10 / u128::from(size);
    if tenths >= 100 || size == 1 {
        format!("{}{unit}", tenths / 10)
    } else {
        format!("{}.{}{unit}", tenths / 10, tenths % 10)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quantities_compare_as_the_api_server_writes_them() {
        for (a, b) in [("0.5", "500m"), ("1024Mi", "1Gi"), ("1", "1000m"), ("1.5Gi", "1536Mi"), ("1e3", "1k")] {
            assert_eq!(thousandths(&json!(a)), thousandths(&json!(b)), "{a} {b}");
        }
        assert_eq!(thousandths(&json!(2)), thousandths(&json!("2")));
        assert_ne!(thousandths(&json!("1Gi")), thousandths(&json!("1G")));
        assert_eq!(thousandths(&json!("lots")), None);
    }

    #[test]
    fn memory_is_shown_with_two_digits_at_least() {
        for (bytes, text) in [(0, "0B"), (512, "512B"), (1_536, "1.5Ki"), (12 << 20, "12Mi"), (3 << 30, "3.0Gi")] {
            assert_eq!(human_readable(bytes), text);
        }
    }

    #[test]
    fn sizes_are_read_in_bytes() {
        for (text, expected) in [("1Gi", Some(1 << 30)), ("1.5k", Some(1500)), ("-1", None), ("much", None)] {
            assert_eq!(bytes(&Quantity(text.to_owned())), expected, "{text}");
        }
    }
}
