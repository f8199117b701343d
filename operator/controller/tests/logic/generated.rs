//! Generated files are up to date. `make generate` writes them.

use std::{fs, path::PathBuf};

use mizuya_operator::{
    crd,
    logic::install::{Install, chart, monitoring, objects, to_yaml},
};
use mizuya_wire::Reason;

/// The default options of `mizuya-operator manifests`.
fn default_install() -> Install {
    Install {
        namespace: "mizuya-system".to_owned(),
        name: "mizuya-operator".to_owned(),
        service_account: "mizuya-operator".to_owned(),
        image: "localhost/mizuya/operator:dev".to_owned(),
        node_image: None,
        watch_namespace: None,
    }
}

fn assert_same(file: &str, command: &str, expected: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..").join(file);
    let found = fs::read_to_string(&path).unwrap_or_default();
    assert!(found == expected, "{file} is out of date: run make generate (mizuya-operator {command})");
}

#[test]
fn the_crd_file_is_up_to_date() {
    let crd = serde_json::to_value(crd::crd().unwrap()).unwrap();
    let expected = to_yaml("mizuya-operator crd", &[crd]).unwrap();
    assert_same("crds/cache.mizuya.dev_cacheclusters.yaml", "crd", &expected);
}

/// kubectl and Helm read YAML 1.1, in which these words are booleans. Our serializer does not quote them.
#[test]
fn no_value_in_the_crd_is_a_boolean_for_kubectl() {
    let yaml = to_yaml("", &[serde_json::to_value(crd::crd().unwrap()).unwrap()]).unwrap();
    for line in yaml.lines().map(str::trim) {
        let value = line.strip_prefix("- ").or_else(|| line.strip_prefix("default: ")).unwrap_or_default();
        assert!(!["on", "off", "yes", "no", "y", "n"].contains(&value.to_lowercase().as_str()), "{line}");
    }
}

#[test]
fn the_install_files_are_up_to_date() {
    let base = objects(&default_install());
    let expected = to_yaml("mizuya-operator manifests --without-crd", &base).unwrap();
    assert_same("manifests/install/operator.yaml", "manifests --without-crd", &expected);

    let mut all = base;
    all.insert(1, serde_json::to_value(crd::crd().unwrap()).unwrap());
    let expected = to_yaml("mizuya-operator manifests", &all).unwrap();
    assert_same("manifests/install.yaml", "manifests", &expected);
}

#[test]
fn the_templates_of_the_helm_chart_are_up_to_date() {
    let crd = serde_json::to_value(crd::crd().unwrap()).unwrap();
    for (name, expected) in chart::files(crd).unwrap() {
        assert_same(&format!("operator/chart/{name}"), "chart operator/chart", &expected);
    }
}

#[test]
fn the_monitoring_manifest_is_up_to_date() {
    let expected = to_yaml("mizuya-operator monitoring", &monitoring::objects(&default_install().namespace)).unwrap();
    assert_same("manifests/monitoring.yaml", "monitoring", &expected);
}

#[test]
fn the_page_of_alerts_lists_every_alert_and_has_exactly_their_runbooks() {
    let page = include_str!("../../../../docs/alerts.md");
    assert_same("docs/alerts.md", "alert-table docs/alerts.md", &monitoring::with_alert_table(page).unwrap());
    let alerts: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("| [")?.split(']').next()).collect();
    let runbooks: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    assert_eq!(alerts, runbooks);
}

#[test]
fn troubleshooting_has_exactly_one_section_for_every_reason() {
    let page = include_str!("../../../../docs/troubleshooting.md");
    let headings = page.lines().filter_map(|line| line.strip_prefix("### "));
    let mut documented: Vec<&str> = headings.flat_map(|heading| heading.split('`').skip(1).step_by(2)).collect();
    let mut reasons: Vec<&str> = Reason::described().map(|(reason, _)| reason.as_str()).collect();
    documented.sort_unstable();
    reasons.sort_unstable();
    assert_eq!(documented, reasons, "each reason needs a `###` heading in docs/troubleshooting.md");
}

#[test]
fn the_reference_is_up_to_date() {
    let crd = serde_json::to_value(crd::crd().unwrap()).unwrap();
    assert_same("docs/reference.md", "reference", &crd::reference::markdown(&crd));
}

#[test]
fn only_an_installation_for_all_namespaces_reads_kubernetes_nodes() {
    let reads = |watch_namespace: Option<&str>| {
        let install = Install { watch_namespace: watch_namespace.map(str::to_owned), ..default_install() };
        objects(&install).iter().any(|object| object.to_string().contains("\"nodes\""))
    };
    assert!(reads(None));
    assert!(!reads(Some("cache")));
}

#[test]
fn the_alerts_and_the_dashboard_use_only_stable_metrics() {
    let used = [include_str!("../../../chart/files/alerts.yaml"), include_str!("../../../chart/files/dashboard.json")];
    let words = used.iter().flat_map(|text| text.split(|c: char| c != '_' && !c.is_ascii_alphanumeric()));
    let used: Vec<&str> = words.map(|word| word.trim_end_matches("_bucket")).collect();
    for row in include_str!("../../../../docs/monitoring.md").lines().filter(|row| row.starts_with("| `mizuya_")) {
        let is_used = used.contains(&row.split('`').nth(1).unwrap());
        // A metric that was released as stable stays so, even if the dashboard drops it.
        assert!(row.ends_with("| stable |") || row.ends_with("| alpha |") && !is_used, "{row}");
    }
}
