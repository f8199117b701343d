//! The ports of origins use the TLS settings of the client port.

use std::{fs, net::SocketAddr, path::Path};

use mizuya_node::security::init_secrets;
use mizuya_settings::{Origin, Settings, Tls};
use mizuya_testkit::{Cluster, wait_until, wait_until_async};
use mizuya_wire::stats::Stats;
use tempfile::TempDir;
use tokio::process::Command;

use super::Setup;

/// A new CA with a certificate for `localhost`.
fn certificates() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["localhost".to_owned()]).unwrap();
    dir
}

async fn start(dir: &Path, tls: Tls) -> Setup {
    let tls = Tls { dir: Some(dir.to_string_lossy().into_owned()), ..tls };
    Setup::start_with(1, Origin::default(), move |settings| Settings { tls: tls.clone(), ..settings }).await
}

/// Whether curl gets a response over HTTPS when it trusts the CA in `dir`. File names in `options` are relative to
/// `dir`.
async fn curl(address: SocketAddr, dir: &Path, options: &[&str]) -> bool {
    let mut curl = Command::new("curl");
    curl.current_dir(dir).args(["--silent", "--fail", "--noproxy", "*", "--max-time", "20", "--cacert", "ca.crt"]);
    curl.args(["--connect-to", &format!("::{address}")]).args(options).arg("https://localhost/page");
    curl.output().await.expect("curl is installed").status.success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn the_ports_of_origins_require_tls_and_use_a_renewed_certificate() {
    let dir = certificates();
    let Setup { service, ports, .. } = &start(dir.path(), Tls::default()).await;
    let refused = ports[0].get("/plain", &[("x-api-key", "secret")]).await;
    assert!(refused.status == 400 && refused.body.contains("https://"), "{refused:?}");
    assert_eq!(service.requests("/plain"), 0);
    assert!(curl(ports[0].0, dir.path(), &[]).await);

    let renewed = certificates();
    assert!(!curl(ports[0].0, renewed.path(), &[]).await);
    for name in ["tls.crt", "tls.key"] {
        fs::copy(renewed.path().join(name), dir.path().join(name)).unwrap();
    }
    let is_trusted = async || curl(ports[0].0, renewed.path(), &[]).await;
    wait_until_async("the new certificate is used", is_trusted, |is_trusted| *is_trusted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn the_ports_of_origins_follow_optional_tls_and_client_certificates() {
    let dir = certificates();
    let tls = Tls { optional: true, client_certificates: true, ..Tls::default() };
    let Setup { ports, .. } = &start(dir.path(), tls).await;
    assert_eq!(ports[0].get("/plain", &[]).await.status, 200);
    assert!(!curl(ports[0].0, dir.path(), &[]).await);
    assert!(curl(ports[0].0, dir.path(), &["--cert", "tls.crt", "--key", "tls.key"]).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn the_statistics_have_the_certificates_names_and_the_tls_failures_of_clients_and_origins() {
    let dir = certificates();
    let Setup { cluster, ports, .. } = &start(dir.path(), Tls::default()).await;
    let stats = |cluster: &Cluster| serde_json::from_str::<Stats>(&cluster.http(1, "/_stats").1).unwrap();
    assert!(curl(ports[0].0, dir.path(), &[]).await);
    let Stats { certificate_names, traffic, .. } = stats(cluster);
    assert!(certificate_names.unwrap().contains(&"localhost".to_owned()));
    assert_eq!((traffic.failed_handshakes, traffic.refused_plaintext), (0, 0));

    assert!(!curl(ports[0].0, certificates().path(), &[]).await);
    // The origin of a second cache is this port, whose certificate doesn't have its address.
    let url = format!("https://{}", ports[0].0);
    let ca_certificate = Some(fs::read_to_string(dir.path().join("ca.crt")).unwrap());
    let second = Setup::start_with(1, Origin { ca_certificate, ..Origin::default() }, move |mut settings| {
        settings.origins[0].url.clone_from(&url);
        settings
    });
    let second = second.await;
    assert_eq!(second.ports[0].get("/page", &[]).await.status, 502);
    let origin = &stats(&second.cluster).origins[0];
    assert!(origin.connect_failures == 1 && origin.connect_error.contains("not valid for name"), "{origin:?}");

    assert_eq!(ports[0].get("/plain", &[]).await.status, 400);
    let failures = || stats(cluster).traffic;
    wait_until("all are counted", failures, |it| it.failed_handshakes == 2 && it.refused_plaintext == 1);
}
