//! A new operator restarts no pod (rule O27, stable templates). A pod is restarted when its template changes, so
//! `pod_templates/` records what each version of the template is for the samples.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mizuya_operator::{
    crd::{CacheCluster, OperatorFacts},
    logic::{
        children::{DesiredState, pod_template::NEWEST_VERSION},
        names::{Child, Identity},
    },
};
use mizuya_settings::Environments;
use serde_json::{Value, json};

/// Set this environment variable to record the newest version.
const RECORD: &str = "RECORD_POD_TEMPLATES";

fn template(sample: &Path, template_version: u32) -> Value {
    render(&serde_yaml_ng::from_str(&fs::read_to_string(sample).unwrap()).unwrap(), template_version)
}

fn render(cluster: &CacheCluster, template_version: u32) -> Value {
    let operator = OperatorFacts {
        node_image: "node:1".to_owned(),
        namespace: "mizuya-system".to_owned(),
        reads_nodes: true,
        ..OperatorFacts::default()
    };
    let desired = DesiredState {
        cluster,
        id: Identity::of(cluster),
        replicas: cluster.spec.replicas,
        peers: cluster.spec.replicas.unsigned_abs(),
        former_size: None,
        has_arbiter: false,
        runs_arbiter: true,
        adds_encryption: false,
        image: operator.node_image.clone(),
        template_version,
        stopped_replicas: None,
        surged_from: None,
        is_lowered_for_room: false,
        budget: None,
        environments: Environments::new(cluster.spec.environment.into(), None),
        hash_seed: 1,
        stored_cluster_id: None,
        has_default_password: false,
        memory_limit: None,
        volume_size: Quantity("1Gi".to_owned()),
        assigns_groups: false,
        load_servers: &BTreeSet::new(),
        operator: &operator,
    };
    let workload = if cluster.spec.placement.per_node { Child::DaemonSet } else { Child::StatefulSet };
    desired.render(workload).unwrap().unwrap()["spec"]["template"].take()
}

#[test]
fn no_version_of_the_pod_template_ever_changes() {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/logic");
    let files = || fs::read_dir(tests.join("../../../../manifests/samples")).unwrap().map(|it| it.unwrap().path());
    let samples = || files().filter(|file| fs::read_to_string(file).unwrap().contains("\nkind: CacheCluster\n"));
    let mut expected = String::new();
    for version in 1..=NEWEST_VERSION {
        let name = |sample: &Path| sample.file_stem().unwrap().to_string_lossy().into_owned();
        let templates: BTreeMap<String, Value> =
            samples().map(|sample| (name(&sample), template(&sample, version))).collect();
        let rendered = serde_yaml_ng::to_string(&templates).unwrap();
        let recorded = tests.join(format!("pod_templates/{version}.yaml"));
        if version == NEWEST_VERSION && env::var_os(RECORD).is_some() {
            fs::write(&recorded, &rendered).unwrap();
        }
        // A version that leaves the nodes' pods as they are has no file.
        expected = fs::read_to_string(&recorded).unwrap_or(expected);
        assert!(
            rendered == expected,
            "version {version} of the pod template has changed, so an update of the operator would restart every pod. If \
             this version was released, the change needs the next number (`NEWEST_VERSION`). Otherwise record it: run this \
             test with {RECORD}=1"
        );
    }
}

#[test]
fn a_node_is_told_how_many_cpus_the_user_has_given_it() {
    for (resources, expected) in [
        (json!({}), None),
        (json!({ "requests": { "cpu": "500m" } }), None),
        (json!({ "requests": { "cpu": "1500m" } }), Some("2")),
        (json!({ "requests": { "cpu": "1" }, "limits": { "cpu": "4" } }), Some("4")),
    ] {
        let manifest = json!({ "metadata": { "name": "a", "namespace": "b" }, "spec": { "resources": resources } });
        let template = render(&serde_json::from_value(manifest).unwrap(), NEWEST_VERSION);
        let variables = template["spec"]["containers"][0]["env"].as_array().unwrap();
        let cpus = variables.iter().find(|variable| variable["name"] == "MIZUYA_CPUS");
        assert_eq!(cpus.and_then(|variable| variable["value"].as_str()), expected, "{resources}");
    }
}
