//! The krew manifest of a release.

use std::{fs, path::Path, process::Command};

use serde_json::Value;

#[test]
#[ignore = "needs GNU tar and gzip"]
fn the_krew_manifest_describes_each_archive_of_the_release() {
    let release = Path::new(env!("CARGO_TARGET_TMPDIR")).join("krew");
    fs::create_dir_all(&release).unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).current_dir(&release).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let platforms = ["linux-amd64", "linux-arm64", "darwin-amd64", "darwin-arm64"];
    for platform in platforms {
        fs::write(release.join(format!("kubectl-mizuya-{platform}")), platform).unwrap();
    }
    run(concat!(env!("CARGO_MANIFEST_DIR"), "/krew"), &[".", "1.2.3", "https://example.com/1.2.3"]);

    let manifest: Value = serde_yaml_ng::from_slice(&fs::read(release.join("mizuya.yaml")).unwrap()).unwrap();
    assert_eq!(manifest["spec"]["version"], "v1.2.3");
    for (index, platform) in platforms.into_iter().enumerate() {
        let field = |path: &str| manifest["spec"]["platforms"][index].pointer(path).unwrap().as_str().unwrap();
        let archive = field("/uri").strip_prefix("https://example.com/1.2.3/").unwrap();
        assert_eq!([field("/selector/matchLabels/os"), field("/selector/matchLabels/arch")].join("-"), platform);
        assert_eq!(run("sha256sum", &[archive]), format!("{}  {archive}\n", field("/sha256")));
        assert_eq!(run("tar", &["-xzOf", archive, field("/bin")]), platform);
    }
}
