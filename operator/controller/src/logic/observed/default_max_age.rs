//! Bounds the age of loaded rows if the spec doesn't (rule G11, staleness).

use std::time::Duration;

use mizuya_settings::KeyRule;

use super::Observed;
use crate::{
    crd::{self, CacheClusterSpec},
    logic::children::loads,
};

const DEFAULT: crd::Duration = crd::Duration(Duration::from_secs(30));
/// The default restarts the invalidation pod, so an older cache gets it with its next image (rule O27).
const FIRST_TEMPLATE_VERSION: u32 = 2;

impl Observed {
    /// Replaces `loads.maxAge` with the bound that applies, or with `None`.
    #[must_use]
    pub fn with_effective_max_age(mut self) -> Self {
        if self.kubernetes.cluster.spec.loads().is_none() {
            return self;
        }
        let is_current = self.kubernetes.template_version(&self.desired_image()) >= FIRST_TEMPLATE_VERSION;
        let spec = &mut self.kubernetes.cluster.spec;
        let default = (is_current && has_majority_quorum(spec) && !serves_stale_rows(spec)).then_some(DEFAULT);
        if let Some(loads) = spec.postgres.as_mut().and_then(|postgres| postgres.loads.as_mut()) {
            loads.max_age = loads.max_age.or(default).filter(|age| !age.0.is_zero());
        }
        self
    }
}

/// Whether the API server would accept a `maxAge`: the quorum is a majority at the largest size.
fn has_majority_quorum(spec: &CacheClusterSpec) -> bool {
    let most = spec.autoscaling.map_or(spec.replicas, |limits| limits.max_replicas).unsigned_abs().max(1);
    !spec.quorums(most).allow_split_brain()
}

fn serves_stale_rows(spec: &CacheClusterSpec) -> bool {
    let rows = loads::settings(spec).ok().flatten().map_or_default(|loads| loads.rows);
    spec.rules_of(None).filter(|rule| rule.serve_stale.is_some_and(|time| !time.0.is_zero())).any(|rule| {
        let of_rule = KeyRule::normalized_prefix(&rule.prefix);
        let mut prefixes = rows.iter().map(|rows| rows.key.template().prefix());
        prefixes.any(|prefix| prefix.starts_with(&of_rule) || of_rule.starts_with(prefix))
    })
}
