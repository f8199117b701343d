//! Gets new settings and Secrets to running nodes within seconds (rule O1, live settings; rule O25, secrets of users).
//!
//! Nodes reload their mounted files when those change. A kubelet refreshes the files only about once a minute, but
//! immediately when the pod changes. So the operator updates an annotation on the pods of outdated nodes. The kubelet
//! may just miss the newest version, so this is repeated once; after that the operator relies on the kubelet's periodic
//! refresh.

use std::collections::{BTreeMap, BTreeSet};

use mizuya_wire::admin::StatusReply;
use serde_json::json;

use super::{
    rotation,
    step::{KubernetesWrite, Step},
};
use crate::logic::{
    drift,
    names::Child,
    observed::{Observed, PodState},
};

/// Delay before the annotation is updated a second time.
const REPEAT_AFTER_SECONDS: i64 = 15;

/// Returns the nodes whose settings differ from `revision`.
pub fn nodes_behind(observed: &Observed, revision: &str) -> BTreeSet<u32> {
    let is_behind = |reply: &StatusReply| reply.settings_revision != revision;
    observed.nodes.successful().filter(|(_, reply)| is_behind(reply)).map(|(ordinal, _)| ordinal).collect()
}

/// Whether the settings file has the current spec, and every node that replied uses it.
pub fn are_loaded(observed: &Observed) -> bool {
    let kubernetes = &observed.kubernetes;
    kubernetes.settings_generation() == kubernetes.cluster.metadata.generation
        && kubernetes.settings_revision().is_none_or(|revision| nodes_behind(observed, revision).is_empty())
}

/// Whether the settings [`are_loaded`], and no pod got them just now, so that the nodes have had time to act on them.
pub fn have_taken_effect(observed: &Observed) -> bool {
    let mut annotations = observed.kubernetes.pods.values().filter_map(|pod| pod.refreshed.as_deref());
    let is_recent = |annotation: &str| {
        let since = annotation.split_once('-').and_then(|(_, since)| since.parse::<i64>().ok());
        since.is_some_and(|since| observed.now.as_second() < since + REPEAT_AFTER_SECONDS)
    };
    are_loaded(observed) && !annotations.any(is_recent)
}

/// Annotates each pod whose node may still use old settings, credentials or certificates, so that the kubelet updates
/// the mounted `ConfigMap` and Secrets immediately. `revision` is the revision of the newest settings file, if
/// there is one.
pub fn refreshes(observed: &Observed, revision: Option<&str>) -> Vec<Step> {
    let credentials = &observed.credentials;
    let has_old_secret =
        |reply: &StatusReply| !credentials.fingerprint.is_empty() && reply.credentials != credentials.fingerprint;
    let mut behind = revision.map_or_default(|revision| nodes_behind(observed, revision));
    behind.extend(observed.nodes.successful().filter(|(_, reply)| has_old_secret(reply)).map(|(ordinal, _)| ordinal));
    let pods = behind.iter().filter_map(|ordinal| observed.kubernetes.pods.get(ordinal));
    let pods = pods.chain(rotation::pods_with_old_files(observed)).filter(|pod| !pod.terminating);
    let pods: BTreeMap<&str, &PodState> = pods.map(|pod| (pod.name.as_str(), pod)).collect();
    let secret = observed.kubernetes.secrets.get(&Child::SecuritySecret).map(|secret| &secret.resource_version);
    let newest = drift::hash(&json!([revision, credentials.versions, secret]));
    let refresh = |pod: &PodState| {
        let value = next_value(pod.refreshed.as_deref().unwrap_or_default(), &newest, observed.now.as_second())?;
        Some(KubernetesWrite::RefreshFiles { pod: pod.name.clone(), uid: pod.uid.clone(), value }.into())
    };
    pods.into_values().filter_map(refresh).collect()
}

/// Whether the write changes an existing settings file.
pub fn is_settings_change(write: &KubernetesWrite) -> bool {
    matches!(write, KubernetesWrite::ApplyChild { child: Child::Settings, changed_field: Some(_), .. })
}

/// Returns the next annotation value: `VERSION-TIME` first, and `VERSION` for the repeat. `None` if no update is due.
fn next_value(present: &str, newest: &str, now: i64) -> Option<String> {
    let (version, since) = present.split_once('-').unwrap_or((present, ""));
    match since.parse::<i64>() {
        _ if version != newest => Some(format!("{newest}-{now}")),
        Ok(since) if now >= since + REPEAT_AFTER_SECONDS => Some(newest.to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_changes_a_pod_at_most_twice() {
        let mut value = "old-100".to_owned();
        let mut changes = Vec::new();
        for now in 200..300 {
            if let Some(next) = next_value(&value, "new", now) {
                changes.push((now, next.clone()));
                value = next;
            }
        }
        assert_eq!(changes, [(200, "new-200".to_owned()), (215, "new".to_owned())]);
    }
}
