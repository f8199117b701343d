//! Compiles the protobuf of the admin service and of the peer stream with protox, so that no protoc is needed.

/// Messages of the admin service that `/_stats` and `ACTIVITY` send as JSON.
const JSON_MESSAGES: [&str; 19] = [
    "BigKey",
    "CacheActivity",
    "ClientGroup",
    "ClientTraffic",
    "CommandStatistics",
    "CurvePoint",
    "Counters",
    "DatabaseSize",
    "Histogram",
    "HotKey",
    "KeyActivity",
    "NodeActivity",
    "PrefixStatistics",
    "Problem",
    "RuleCompression",
    "SizingWindow",
    "SlowCommand",
    "Totals",
    "Transfer",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["proto/admin.proto", "proto/peer.proto"];
    for file in files {
        println!("cargo::rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["proto"])?;
    // An enum is as large as its largest variant, and messages are moved often, so box the rare large variants.
    let large = ["hello", "welcome", "heartbeat", "promise", "propose", "propose_change", "committed"];
    let build = large
        .iter()
        .fold(tonic_prost_build::configure(), |build, kind| build.boxed(format!("mizuya.peer.v1.Message.kind.{kind}")));
    let build = ["script", "transaction", "call"]
        .iter()
        .fold(build, |build, body| build.boxed(format!("mizuya.peer.v1.Forward.body.{body}")));
    let build = build.boxed("mizuya.peer.v1.Frame.opening");
    let as_json = r#"#[derive(serde::Serialize, serde::Deserialize)] #[serde(rename_all = "camelCase", default)]"#;
    let build = JSON_MESSAGES
        .iter()
        .fold(build, |build, name| build.type_attribute(format!(".mizuya.admin.v1.{name}"), as_json));
    build.bytes(".").compile_fds(descriptors)?;
    Ok(())
}
