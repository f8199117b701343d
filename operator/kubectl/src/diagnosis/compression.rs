//! Findings about the rules with `compress`.

use mizuya_wire::admin::RuleCompression;

use super::finding::{Finding, Severity};
use crate::snapshot::Snapshot;

/// Before this many bytes were written, a rule may still be waiting for its first dictionaries.
const MIN_WRITTEN_BYTES: u64 = 8 << 20;
/// A lower ratio is not worth the CPU time.
const MIN_RATIO: f64 = 1.1;

pub(super) fn findings(snapshot: &Snapshot) -> Vec<Finding> {
    let rules = RuleCompression::merged(snapshot.stats().flat_map(|stats| &stats.compression));
    let mut findings: Vec<Finding> = rules.iter().filter_map(ineffective).collect();
    if rules.iter().any(|rule| rule.is_at_limit) {
        let message = "dictionaries take 1/32 of maxMemory, or 64 MiB, so none is trained until old values are gone";
        let finding = Finding::new(Severity::Warning, "DictionariesFull", message);
        findings.push(finding.fix("give the compressed keys a TTL, or compress under fewer rules"));
    }
    findings
}

fn ineffective(rule: &RuleCompression) -> Option<Finding> {
    // Values from before the rule stay plain, so the ratio means little until they were replaced.
    let is_known = rule.written_bytes >= rule.bytes.max(MIN_WRITTEN_BYTES);
    let ratio = rule.ratio().filter(|ratio| is_known && *ratio < MIN_RATIO)?;
    let message = format!(
        "compression doesn't pay, with a ratio of {ratio:.2}: the values are compressed already, or are not strings of \
         64 bytes to 256 KiB"
    );
    let finding = Finding::new(Severity::Note, "CompressionIneffective", message).about(&rule.prefix);
    Some(finding.fix("turn off the client's compression, or remove compress from the rule"))
}
