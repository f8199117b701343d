//! Computes the actual and the required size of the nodes' volumes (rule O16, volume sizes).
//!
//! A node writes each snapshot next to the previous one, so two must fit. A snapshot is at most as large as the node's
//! memory for entries, so the volumes of a new cache are sized from its memory limit. After that only `storage.size`
//! expands them: changing the memory should not provision storage as a side effect.

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec},
    apimachinery::pkg::api::resource::Quantity,
    jiff::Timestamp,
};
use mizuya_settings::memory::entries_budget;

use super::{
    children::{pod_size::memory_limit, pod_template::DATA_VOLUME},
    names::Identity,
    quantity,
};
use crate::crd::CacheClusterSpec;

/// Default volume size as a multiple of the memory limit: enough for two snapshots, plus a corrupt one that was set
/// aside.
const TIMES_MEMORY: u64 = 3;
/// Minimum default volume size.
const MIN_GIB: u64 = 1;
/// Space reserved for the topology file and file system overhead.
const RESERVE: u64 = 64 << 20;

/// The volume claim of one pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claim {
    pub name: String,
    pub uid: String,
    /// UIDs of its owners.
    pub owners: Vec<String>,
    /// The claim was deleted, and disappears once no pod uses it.
    pub terminating: bool,
    pub requested: Option<Quantity>,
    /// The actual size. Less than requested during an expansion, and `None` until the claim is bound.
    pub capacity: Option<Quantity>,
    /// When the claim was created, if it is *blank*: not bound, and without a source of data such as a backup.
    pub blank_since: Option<Timestamp>,
}

/// Volumes that are smaller than `storage.size`, or that two snapshots of a full node do not fit into.
#[derive(Clone, Debug, PartialEq)]
pub struct TooSmall {
    /// Size of the smallest volume, in bytes.
    pub has: u64,
    /// Required size of each volume, in bytes.
    pub needs: u64,
    /// The suggested `storage.size`.
    pub enough: Quantity,
}

impl Claim {
    pub fn of(claim: &PersistentVolumeClaim) -> Self {
        let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
        let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref());
        let has_source = |spec: &PersistentVolumeClaimSpec| {
            spec.volume_name.is_some() || spec.selector.is_some() || spec.data_source_ref.is_some()
        };
        let is_blank = capacity.is_none() && !claim.spec.as_ref().is_some_and(has_source);
        Self {
            blank_since: claim.metadata.creation_timestamp.as_ref().map(|time| time.0).filter(|_| is_blank),
            name: claim.metadata.name.clone().unwrap_or_default(),
            uid: claim.metadata.uid.clone().unwrap_or_default(),
            owners: claim.metadata.owner_references.iter().flatten().map(|owner| owner.uid.clone()).collect(),
            terminating: claim.metadata.deletion_timestamp.is_some(),
            requested: requests.and_then(|requests| requests.get("storage")).cloned(),
            capacity: capacity.and_then(|capacity| capacity.get("storage")).cloned(),
        }
    }

    /// Returns the ordinal of the claim's pod.
    pub fn ordinal(&self, id: &Identity) -> Option<u32> {
        id.ordinal_of_pod(self.name.strip_prefix(DATA_VOLUME)?.strip_prefix('-')?)
    }

    fn bytes(&self) -> Option<u64> {
        quantity::bytes(self.capacity.as_ref().or(self.requested.as_ref())?)
    }
}

/// Returns the claim size for a new `StatefulSet`. Existing claims count too, because they may have been expanded since
/// the spec was written.
pub fn size_of_new_claims(spec: &CacheClusterSpec, existing: &[Claim]) -> Quantity {
    let given = spec.storage.as_ref().and_then(|storage| storage.size.clone());
    let kept = existing.iter().filter(|claim| claim.blank_since.is_none());
    let known = kept.filter_map(|claim| claim.requested.clone()).chain(given);
    known.max_by_key(quantity::bytes).unwrap_or_else(|| size_for_memory(spec))
}

/// Returns the size of the smallest bound volume. What a volume has beyond its request doesn't count.
pub fn smallest(claims: &[Claim]) -> Option<&Quantity> {
    let bound = claims.iter().filter(|claim| claim.capacity.is_some());
    bound.flat_map(|claim| claim.requested.iter().chain(&claim.capacity)).min_by_key(|size| quantity::bytes(size))
}

/// Returns the default volume size for the spec's memory limit, in whole GiB.
pub fn size_for_memory(spec: &CacheClusterSpec) -> Quantity {
    let memory = quantity::bytes(&memory_limit(spec)).unwrap_or_default();
    let size = memory.saturating_mul(TIMES_MEMORY).div_ceil(1 << 30).max(MIN_GIB);
    Quantity(format!("{size}Gi"))
}

/// Checks the claims against the spec's current memory and `storage.size`, either of which may have grown since the
/// claims were created. Returns `None` if all are large enough.
pub fn too_small(spec: &CacheClusterSpec, claims: &[Claim]) -> Option<TooSmall> {
    let limit = quantity::bytes(&memory_limit(spec))?;
    let entries = entries_budget(limit, spec.memory.max_memory.as_ref().and_then(quantity::bytes));
    let given = spec.storage.as_ref().and_then(|storage| storage.size.clone());
    let given_bytes = given.as_ref().and_then(quantity::bytes).unwrap_or_default();
    let needs = entries.saturating_mul(2).saturating_add(RESERVE).max(given_bytes);
    let has = claims.iter().filter_map(Claim::bytes).filter(|bytes| *bytes < needs).min()?;
    let enough = given.into_iter().chain([size_for_memory(spec)]).max_by_key(quantity::bytes)?;
    Some(TooSmall { has, needs, enough })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::{Resources, Storage};

    fn spec(memory: Option<&str>, size: Option<&str>) -> CacheClusterSpec {
        let limits = |memory: &str| [("memory".to_owned(), Quantity(memory.to_owned()))].into();
        CacheClusterSpec {
            resources: memory.map(|memory| Resources { limits: limits(memory), ..Resources::default() }),
            storage: Some(Storage { size: size.map(|size| Quantity(size.to_owned())), ..Storage::default() }),
            ..CacheClusterSpec::default()
        }
    }

    fn claim(requested: &str, capacity: Option<&str>) -> Claim {
        let quantity = |text: &str| Quantity(text.to_owned());
        Claim { requested: Some(quantity(requested)), capacity: capacity.map(quantity), ..Claim::default() }
    }

    #[test]
    fn a_new_cache_gets_three_times_its_memory_unless_the_spec_or_a_volume_says_otherwise() {
        let new = |memory, size, existing: &[Claim]| size_of_new_claims(&spec(memory, size), existing).0;
        assert_eq!(new(None, None, &[]), "1Gi");
        assert_eq!(new(Some("4Gi"), None, &[]), "12Gi");
        assert_eq!(new(Some("1500M"), None, &[]), "5Gi");
        assert_eq!(new(Some("4Gi"), Some("2Gi"), &[]), "2Gi");
        assert_eq!(new(Some("4Gi"), None, &[claim("1Gi", None)]), "1Gi");
        assert_eq!(new(Some("4Gi"), Some("1Gi"), &[claim("12Gi", None), claim("1Gi", None)]), "12Gi");
    }

    #[test]
    fn a_volume_is_too_small_if_two_snapshots_do_not_fit() {
        let needs =
            |memory, claims: &[Claim]| too_small(&spec(Some(memory), None), claims).map(|found| found.needs >> 20);
        assert_eq!(needs("512Mi", &[claim("1Gi", Some("1Gi"))]), None);
        assert_eq!(needs("1Gi", &[claim("1Gi", Some("1Gi"))]), Some(1497));
        assert_eq!(needs("1Gi", &[claim("3Gi", Some("3Gi"))]), None);
        assert_eq!(needs("1Gi", &[claim("3Gi", Some("1Gi"))]), Some(1497), "it is still being enlarged");
        assert_eq!(needs("1Gi", &[]), None, "there are no volumes yet");
        let larger = too_small(&spec(None, Some("4Gi")), &[claim("1Gi", None)]);
        assert_eq!(larger.map(|found| found.needs), Some(4 << 30), "storage.size was added later");
        // The default size is always large enough for its memory limit.
        for memory in ["64Mi", "256Mi", "700Mi", "4Gi", "100Gi"] {
            let size = size_for_memory(&spec(Some(memory), None)).0;
            assert_eq!(needs(memory, &[claim(&size, None)]), None, "{memory}");
        }
    }
}
