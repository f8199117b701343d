//! Decides whether a cache without `spec.auth` gets a generated password (rule O40, Secrets for clients).

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{
    crd::CacheCluster,
    logic::{
        children::pod_template::USERS_VOLUME,
        names::{Child, DEFAULT_PASSWORD_ANNOTATION},
    },
};

/// Whether this cache does. `children` must include the settings, if they exist.
pub fn applies(cluster: &CacheCluster, children: &BTreeMap<Child, Value>) -> bool {
    let settings = children.get(&Child::Settings);
    if settings.is_some_and(|it| it["metadata"]["annotations"][DEFAULT_PASSWORD_ANNOTATION] == "true") {
        return true;
    }
    // Deleting or replacing the settings must neither open a cache nor lock its clients out.
    if let Some(status) = cluster.status.as_ref().filter(|status| status.internal.last_ready_image.is_some()) {
        return status.internal.has_default_password;
    }
    settings.is_none()
        && children.iter().filter(|(child, _)| child.is_workload()).all(|(_, workload)| {
            let volumes = workload["spec"]["template"]["spec"]["volumes"].as_array();
            volumes.into_iter().flatten().any(|volume| volume["name"] == USERS_VOLUME)
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_cache_gets_a_password_and_an_existing_one_keeps_what_it_has() {
        let settings = |annotations| (Child::Settings, json!({ "metadata": { "annotations": annotations } }));
        let pods = |volume| {
            (Child::StatefulSet, json!({ "spec": { "template": { "spec": { "volumes": [{ "name": volume }] } } } }))
        };
        let new = CacheCluster::default();
        assert!(applies(&new, &[].into()));
        assert!(applies(&new, &[settings(json!({ DEFAULT_PASSWORD_ANNOTATION: "true" }))].into()));
        assert!(!applies(&new, &[settings(json!(null)), pods(USERS_VOLUME)].into()));
        assert!(applies(&new, &[pods(USERS_VOLUME)].into()));
        assert!(!applies(&new, &[pods("settings")].into()));
        for (has_default_password, children) in [(true, [settings(json!(null))].into()), (false, [].into())] {
            let mut cluster = CacheCluster::default();
            let internal = &mut cluster.status.get_or_insert_default().internal;
            internal.last_ready_image = Some("node:1".to_owned());
            internal.has_default_password = has_default_password;
            assert_eq!(applies(&cluster, &children), has_default_password);
        }
    }
}
