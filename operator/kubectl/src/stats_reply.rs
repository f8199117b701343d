//! Parses a pod's `/_stats` within bounds. The author of a CacheCluster chooses the image, and so writes this reply.

use anyhow::{Context, Result, ensure};
use mizuya_wire::stats::Stats;

pub(crate) const MAX_BYTES: usize = 16 << 20;
/// An object and two lists for each of 16,384 partitions, and a third as many for the rest.
const MAX_BRACKETS: usize = 1 << 16;
/// Four times the nodes or problems that a cache can have.
const MAX_ITEMS: usize = 1024;

pub(crate) fn parse(json: &[u8]) -> Result<Stats> {
    const TOO_MANY: &str = "/_stats has more items than a cache can have";
    // An empty member takes three bytes here, and hundreds once it is parsed.
    ensure!(json.iter().filter(|byte| matches!(byte, b'{' | b'[')).count() <= MAX_BRACKETS, TOO_MANY);
    let stats: Stats =
        serde_json::from_slice(json).context("cannot parse /_stats: use the plugin version that matches the nodes")?;
    ensure!(stats.members.len().max(stats.problems.len()) <= MAX_ITEMS, TOO_MANY);
    Ok(stats)
}

#[cfg(test)]
mod tests {
    use mizuya_wire::stats::{Member, Owners};

    use super::*;

    #[test]
    fn the_largest_cache_is_parsed() {
        let mut stats = Stats { members: vec![Member::default(); 256], ..Stats::default() };
        stats.topology.partitions = vec![Owners::default(); 16_384];
        assert_eq!(parse(&serde_json::to_vec(&stats).unwrap()).unwrap().members.len(), 256);
    }

    #[test]
    fn a_reply_with_more_items_than_any_cache_is_refused() {
        for (list, count) in [("members", 2000), ("origins", 2_000_000)] {
            let json = format!(r#"{{"{list}": [{}{{}}]}}"#, "{},".repeat(count));
            assert!(parse(json.as_bytes()).unwrap_err().to_string().contains("more items"), "{list}");
        }
    }
}
