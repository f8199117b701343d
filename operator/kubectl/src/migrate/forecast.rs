//! What `--check` concludes from a sample.

use std::{cmp::Reverse, fmt};

use anyhow::Result;
use mizuya_api::CacheCluster;
use mizuya_settings::memory::{COLLECTION, entries_budget};
use mizuya_store::{
    commands::command_table,
    compression::{JUDGED_ONE_IN, LEVEL, MAX_CONTENT_BYTES, MIN_SAVED_PART},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{sample::Sample, switchover::QUIET};
use crate::output::{mask::masked, printable, units};

const MAX_PRINTED_KEYS: usize = 10;
const MAX_PRINTED_PREFIXES: usize = 5;
/// Compression is mentioned if it saves this fraction of a prefix's memory.
const WORTHWHILE_PART: u64 = 4;
const REPLICATION_FACTOR: u64 = 2;
const MIN_PODS: u64 = 3;
const MEMORY_STEP: u64 = 256 << 20;
/// Above this, more pods are proposed instead of larger ones.
const MAX_POD_ENTRIES_BYTES: u64 = 12 << 30;
/// Bounds the time for large values, which the sample doesn't read.
const MAX_BYTES_PER_SECOND: f64 = 1e9;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PrefixForecast {
    prefix: String,
    keys: u64,
    bytes: u64,
    saved_bytes: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Forecast {
    total_keys: u64,
    seen_keys: u64,
    /// The memory of one copy of the keys in a cache, without compression.
    bytes: u64,
    prefixes: Vec<PrefixForecast>,
    /// What the user must change or decide.
    findings: Vec<String>,
    /// Until the writers may stop.
    copy_seconds: u64,
    pause_seconds: u64,
    cache_cluster: Value,
}

impl Forecast {
    pub(super) fn of(sample: &Sample, name: &str, rate: u32) -> Result<Self> {
        let mut all = Vec::from_iter(&sample.prefixes);
        all.sort_by_key(|(_, prefix)| Reverse(prefix.bytes as u64));
        let mut prefixes = Vec::new();
        for (name, prefix) in all.iter().take(MAX_PRINTED_PREFIXES) {
            let saved_bytes = (prefix.plain_bytes * saved_share(&prefix.values)?).min(prefix.bytes) as u64;
            prefixes.push(PrefixForecast {
                prefix: (*name).clone(),
                keys: prefix.keys as u64,
                bytes: prefix.bytes as u64,
                saved_bytes,
            });
        }
        let bytes: u64 = all.iter().map(|(_, prefix)| prefix.bytes as u64).sum();
        let keys: f64 = all.iter().map(|(_, prefix)| prefix.keys).sum();
        let compressed: Vec<_> = prefixes.iter().filter(|it| it.saved_bytes > it.bytes / WORTHWHILE_PART).collect();
        let stored = bytes - compressed.iter().map(|prefix| prefix.saved_bytes).sum::<u64>();
        let largest = sample.largest.as_ref().map_or(0, |(bytes, _)| *bytes);
        let (pods, limit) = size(bytes, largest);
        let spec = json!({ "replicas": pods, "resources": { "limits": { "memory": limit } } });
        let mut findings = findings(sample);
        // Only the user knows which values are secret, and compressed sizes can reveal those.
        if !compressed.is_empty() {
            let prefixes = compressed.iter().map(|it| format!("{}*", it.prefix)).collect::<Vec<_>>().join(", ");
            let (pods, limit) = size(stored, largest);
            findings.push(format!(
                "if these keys hold no secrets, compress them to need {pods} pods of {limit}: {prefixes}"
            ));
        }
        let api_version = <CacheCluster as kube::Resource>::api_version(&());

        let sampled = sample.read_time.as_secs_f64() * sample.total_keys as f64 / sample.seen_keys.max(1) as f64;
        let reading = sampled.max(bytes as f64 / MAX_BYTES_PER_SECOND);
        let scanning = keys / f64::from(rate);
        // A copy reads and then writes. A comparison reads both sides at once, but scans one after the other.
        let copy = (2.0 * reading).max(scanning);
        let compare = scanning + reading.max(scanning);
        let (before, in_pause) = if sample.has_tracking { (copy + compare, 0.0) } else { (0.0, copy + reading) };
        Ok(Self {
            total_keys: sample.total_keys,
            seen_keys: sample.seen_keys,
            bytes,
            prefixes,
            findings,
            copy_seconds: before.ceil() as u64,
            pause_seconds: QUIET.as_secs() + in_pause.ceil() as u64,
            cache_cluster: json!({
                "apiVersion": api_version, "kind": "CacheCluster", "metadata": { "name": name }, "spec": spec,
            }),
        })
    }
}

/// Returns the share of their bytes that compression saves on the values that the training has not seen.
fn saved_share(values: &[Vec<u8>]) -> Result<f64> {
    let part =
        |is_judged| values.iter().enumerate().filter(move |(index, _)| (index % JUDGED_ONE_IN == 0) == is_judged);
    let training: Vec<_> = part(false).map(|(_, value)| value).collect();
    // Training fails with too few values, and a node then also compresses without a dictionary.
    let dictionary = zstd::dict::from_samples(&training, MAX_CONTENT_BYTES).unwrap_or_default();
    let mut compressor = zstd::bulk::Compressor::with_dictionary(LEVEL, &dictionary)?;
    let mut plain = 0;
    let mut saved = 0;
    for (_, value) in part(true) {
        // A node's frames lack eight bytes of this header, and its entries have a pointer instead.
        let saving = value.len().saturating_sub(compressor.compress(value)?.len());
        plain += value.len();
        saved += if saving >= value.len() / MIN_SAVED_PART { saving } else { 0 };
    }
    Ok(units::share(saved as u64, plain as u64).unwrap_or(0.0))
}

/// Returns the number of pods and their memory limit, with which all copies fit while one pod is missing.
fn size(bytes: u64, largest_value: u64) -> (u64, String) {
    let copies = bytes * REPLICATION_FACTOR;
    let pods = (copies.div_ceil(MAX_POD_ENTRIES_BYTES) + 1).max(MIN_PODS);
    // Up to its own maximum, a string has the limit of a collection.
    let fits = |budget| budget >= copies / (pods - 1) && COLLECTION.of(budget) as u64 >= largest_value;
    let mut limit = MEMORY_STEP;
    while !fits(entries_budget(limit, None)) {
        limit += MEMORY_STEP;
    }
    (pods, format!("{}Mi", limit >> 20))
}

fn findings(sample: &Sample) -> Vec<String> {
    let refused = |(name, calls): (&String, &u64)| {
        let error = command_table::lookup(&name.split('|').map(str::as_bytes).collect::<Vec<_>>()).err()?;
        let text = error.command_error().filter(|text| text.starts_with("ERR unknown"))?;
        let advice = text.split_once("': ").map_or_default(|(_, advice)| format!(": {advice}"));
        Some(format!("{} ({calls} calls) is refused{advice}", name.replace('|', " ").to_uppercase()))
    };
    let mut findings: Vec<_> = sample.calls.iter().filter_map(refused).collect();
    let faults = sample.faults.listed().take(MAX_PRINTED_KEYS);
    findings.extend(faults.map(|(location, fault)| format!("cannot copy {}: {fault}", masked(&location.to_string()))));
    if let more @ 1.. = sample.faults.count().saturating_sub(MAX_PRINTED_KEYS as u64) {
        findings.push(format!("cannot copy {more} more keys of the sample"));
    }
    let default_limit = COLLECTION.of(entries_budget(MEMORY_STEP, None)) as u64;
    if let Some((bytes, location)) = sample.largest.as_ref().filter(|(bytes, _)| *bytes > default_limit) {
        let location = masked(&location.to_string());
        findings
            .push(format!("{location} has {}, which is too large for the default memory limit", units::bytes(*bytes)));
    }
    for (name, isolation) in [("MULTI", "transactions"), ("MSET", "strict")] {
        if sample.calls.contains_key(&name.to_lowercase()) {
            findings
                .push(format!("{name} is used: if it must be atomic across hash slots, set `isolation: {isolation}`"));
        }
    }
    if !sample.has_tracking {
        findings.push("the source lacks or forbids CLIENT TRACKING: stop the writers first, and add --once".to_owned());
    }
    findings
}

/// The report is a comment above the CacheCluster, so that `kubectl apply` accepts both.
impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Rounded down, so that only a complete scan shows 100 %.
        let share = (self.seen_keys * 100).checked_div(self.total_keys).unwrap_or(100);
        writeln!(f, "# read {} of {} keys ({share}%)", self.seen_keys, self.total_keys)?;
        writeln!(f, "# the keys take about {}", units::bytes(self.bytes))?;
        for PrefixForecast { prefix, keys, bytes, saved_bytes } in &self.prefixes {
            let name = if prefix.is_empty() { "without a prefix".to_owned() } else { printable(prefix) + "*" };
            let saved = units::or_unknown(units::share(*saved_bytes, *bytes), units::percent);
            let keys = units::count(*keys);
            writeln!(f, "#   {name}: {keys} keys, {}, compression saves {saved}", units::bytes(*bytes))?;
        }
        let [copy, pause] = [self.copy_seconds, self.pause_seconds].map(|seconds| units::age(seconds as i64));
        writeln!(f, "# a migration takes at least {copy} while the writers run, and a pause of about {pause}\n")?;
        for finding in &self.findings {
            writeln!(f, "# {}", printable(finding))?;
        }
        write!(f, "{}", serde_yaml_ng::to_string(&self.cache_cluster).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_time_follows_the_share_of_the_keys_that_was_read_and_the_size_of_those_that_were_not() {
        for (seen_keys, bytes, seconds) in [(10, 6e6, 3), (1, 6e6, 30), (10, 5e9, 15)] {
            let mut sample = Sample::default();
            (sample.total_keys, sample.seen_keys) = (10, seen_keys);
            sample.read_time = Duration::from_secs(1);
            sample.has_tracking = true;
            sample.prefixes.entry(String::new()).or_default().bytes = bytes;
            assert_eq!(Forecast::of(&sample, "cache", 20_000).unwrap().copy_seconds, seconds);
        }
    }

    #[test]
    fn the_pods_hold_all_copies_without_one_of_them_and_the_largest_value() {
        for (mebibytes, largest, pods, limit) in [
            (0, 0, 3, 256),
            (160, 20, 3, 256),
            (161, 0, 3, 512),
            (30, 30, 3, 512),
            (8192, 0, 3, 9728),
            (61_440, 0, 11, 14_592),
        ] {
            assert_eq!(size(mebibytes << 20, largest << 20), (pods, format!("{limit}Mi")), "{mebibytes}");
        }
    }
}
