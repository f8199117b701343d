//! The type of every duration in the spec.

use std::{borrow::Cow, fmt, time};

use k8s_openapi::jiff::fmt::friendly::{Spacing, SpanPrinter};
use mizuya_settings::parse_duration;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Expands to the CEL expression that checks the syntax of the duration `self`.
///
/// The units descend from days to milliseconds, and the last may have a fraction, as in `1m30.5s`. The limits on digits
/// keep the value in whole milliseconds, and within the range of CEL's durations.
macro_rules! is_duration {
    () => {
        "self != '' && self.matches('^([0-9]{1,4}d)?([0-9]{1,6}(h|[.][0-9]{1,3}h$))?([0-9]{1,6}(m|[.][0-9]{1,3}m$))?\
         ([0-9]{1,6}(s|[.][0-9]{1,3}s$))?([0-9]{1,6}ms)?$')"
    };
}
pub(crate) use is_duration;

/// The API server's error for a value that is not a [`Duration`].
pub const NOT_A_DURATION: &str = "must be a duration such as 500ms, 5s, 1h30m or 14d";

/// A length of time, such as `500ms`, `1.5s`, `1h30m` or `14d`. A day has 24 hours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Duration(pub time::Duration);

impl Duration {
    pub(crate) const fn from_secs(seconds: u64) -> Self {
        Self(time::Duration::from_secs(seconds))
    }

    pub(crate) const fn from_mins(minutes: u64) -> Self {
        Self(time::Duration::from_mins(minutes))
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&SpanPrinter::new().spacing(Spacing::None).unsigned_duration_to_string(&self.0))
    }
}

impl TryFrom<String> for Duration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        parse_duration(&text).map(Self).ok_or_else(|| format!("'{text}' {NOT_A_DURATION}"))
    }
}

impl From<Duration> for String {
    fn from(duration: Duration) -> Self {
        duration.to_string()
    }
}

impl From<Duration> for time::Duration {
    fn from(duration: Duration) -> Self {
        duration.0
    }
}

impl JsonSchema for Duration {
    fn schema_name() -> Cow<'static, str> {
        "Duration".into()
    }

    fn inline_schema() -> bool {
        true
    }

    // A rule instead of `pattern` or `format`, whose errors show no example. The low length limit keeps the rules
    // within the API server's cost budget.
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "maxLength": 32,
            "x-kubernetes-validations": [{ "rule": is_duration!(), "message": NOT_A_DURATION }],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_and_prometheus_write_them_and_printed_in_one_form() {
        for (text, milliseconds, printed) in [
            ("0s", 0, "0s"),
            ("500ms", 500, "500ms"),
            ("90s", 90_000, "1m30s"),
            ("1m30.5s", 90_500, "1m30s500ms"),
            ("1.5h", 5_400_000, "1h30m"),
            ("1h30m", 5_400_000, "1h30m"),
            ("1h0m0s", 3_600_000, "1h"),
            ("0d5m", 300_000, "5m"),
            ("1d0.001s", 86_400_001, "24h1ms"),
            ("14d", 14 * 86_400_000, "336h"),
            ("9999d999999h", 1_239_975 * 3_600_000, "1239975h"),
        ] {
            let duration = Duration::try_from(text.to_owned()).unwrap();
            assert_eq!((duration.0.as_millis(), duration.to_string().as_str()), (milliseconds, printed), "{text}");
            assert_eq!(Duration::try_from(printed.to_owned()).unwrap(), duration);
        }
    }

    #[test]
    fn the_error_shows_examples() {
        for text in ["", "soon", "-1s", "30m1h", "1y"] {
            assert_eq!(Duration::try_from(text.to_owned()).unwrap_err(), format!("'{text}' {NOT_A_DURATION}"));
        }
    }
}
