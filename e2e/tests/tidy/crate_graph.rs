//! Which of our packages may depend on which.

use super::tree::Source;

const TESTKIT: &str = "mizuya-testkit";
/// Any package may depend on this one.
const TEXT: &str = "mizuya-text";

/// Each package, with the workspace packages that it may depend on. Every existing package must be listed, but a listed
/// package need not exist.
const ALLOWED: &[(&str, &[&str])] = &[
    ("node/text/Cargo.toml", &[]),
    ("node/wire/Cargo.toml", &[]),
    ("node/settings/Cargo.toml", &[]),
    ("node/limits/Cargo.toml", &[]),
    ("node/pki/Cargo.toml", &[]),
    ("node/store/Cargo.toml", &["mizuya-wire", "mizuya-settings"]),
    ("node/script/Cargo.toml", &["mizuya-store"]),
    ("node/cluster/Cargo.toml", &["mizuya-limits", "mizuya-wire", "mizuya-settings", "mizuya-store", "mizuya-script"]),
    ("node/session/Cargo.toml", &["mizuya-limits", "mizuya-wire", "mizuya-settings", "mizuya-store", "mizuya-cluster"]),
    (
        "node/simulation/Cargo.toml",
        &[
            "mizuya-limits",
            "mizuya-wire",
            "mizuya-settings",
            "mizuya-store",
            "mizuya-script",
            "mizuya-cluster",
            "mizuya-session",
        ],
    ),
    ("node/testkit/Cargo.toml", &["mizuya-wire", "mizuya-settings", "mizuya-pki"]),
    ("node/http-port/Cargo.toml", &[]),
    ("node/postgres/connection/Cargo.toml", &["mizuya-pki"]),
    (
        "node/postgres/invalidation/Cargo.toml",
        &["mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-postgres", "mizuya-http-port"],
    ),
    (
        "node/postgres/loader/Cargo.toml",
        &["mizuya-limits", "mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-store", "mizuya-postgres"],
    ),
    ("node/http-cache/Cargo.toml", &["mizuya-limits", "mizuya-wire", "mizuya-settings", "mizuya-pki"]),
    (
        "node/server/Cargo.toml",
        &[
            "mizuya-limits",
            "mizuya-wire",
            "mizuya-settings",
            "mizuya-pki",
            "mizuya-store",
            "mizuya-script",
            "mizuya-cluster",
            "mizuya-session",
            "mizuya-invalidation",
            "mizuya-loader",
            "mizuya-http-cache",
            "mizuya-http-port",
        ],
    ),
    (
        "node/library/Cargo.toml",
        &["mizuya-limits", "mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-store", "mizuya-node"],
    ),
    (
        "node/fuzz/Cargo.toml",
        &["mizuya-wire", "mizuya-settings", "mizuya-store", "mizuya-script", "mizuya-cluster", "mizuya-node", TESTKIT],
    ),
    ("operator/api/Cargo.toml", &["mizuya-wire", "mizuya-settings"]),
    (
        "operator/controller/Cargo.toml",
        &["mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-api", "mizuya-http-port"],
    ),
    // `migrate --check` looks up the source's commands in the store's table.
    (
        "operator/kubectl/Cargo.toml",
        &["mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-api", "mizuya-operator", "mizuya-store"],
    ),
    ("tools/kubernetes/Cargo.toml", &[]),
    // End-to-end tests use the node and the operator only from outside, as users do.
    ("e2e/Cargo.toml", &["mizuya-wire", "mizuya-settings", "mizuya-pki", "mizuya-local-kubernetes"]),
];

/// The dependencies that are not allowed.
pub fn faults(manifests: &[Source]) -> Vec<String> {
    manifests.iter().flat_map(faults_of).collect()
}

fn faults_of(manifest: &Source) -> Vec<String> {
    let Some((_, allowed)) = ALLOWED.iter().find(|(path, _)| *path == manifest.path) else {
        return vec![format!("{}: add this package to the list of allowed dependencies", manifest.path)];
    };
    // Any package may use the test kit, but only in its tests.
    let (shipped, of_tests) = manifest.text.split_once("[dev-dependencies]").unwrap_or((&manifest.text, ""));
    let lines = shipped.lines().chain(of_tests.lines().filter(|line| !line.starts_with(TESTKIT)));
    let names = lines.filter(|line| line.starts_with("mizuya-") && !line.starts_with(TEXT));
    let depends = names.filter_map(|line| line.split(['.', ' ', '=']).next());
    depends.filter(|name| !allowed.contains(name)).map(|name| format!("{} depends on {name}", manifest.path)).collect()
}

#[test]
fn forbidden_dependencies_and_unknown_packages_are_found() {
    let bad = [
        Source::new("node/wire/Cargo.toml", "[dependencies]\nmizuya-node = { path = \"..\" }\n"),
        Source::new(
            "node/store/Cargo.toml",
            "[dependencies]\nmizuya-wire.workspace = true\nmizuya-cluster.workspace = true\n",
        ),
        Source::new(
            "operator/controller/Cargo.toml",
            "[dependencies]\nmizuya-wire.workspace = true\nmizuya-node.workspace = true\n",
        ),
        Source::new("other/Cargo.toml", ""),
    ];
    let faults = faults(&bad);
    assert_eq!(
        faults[..3],
        [
            "node/wire/Cargo.toml depends on mizuya-node",
            "node/store/Cargo.toml depends on mizuya-cluster",
            "operator/controller/Cargo.toml depends on mizuya-node"
        ]
    );
    assert!(faults[3].starts_with("other/Cargo.toml"), "{faults:?}");
}
