//! A running `mizuya-node` from the target folder.

use anyhow::Result;
use mizuya_e2e::testbed::program::built_node;
use mizuya_wire::admin::admin_client::AdminClient;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// A process that is killed on drop.
pub(super) struct Program(Child);

impl Program {
    pub(super) fn start(arguments: &[&str]) -> Result<Self> {
        let mut command = Command::new(built_node()?);
        // `MIZUYA_TEST_LOG=1` shows the program's log.
        let output = if std::env::var_os("MIZUYA_TEST_LOG").is_some() { Stdio::inherit } else { Stdio::null };
        command.args(arguments).stdin(Stdio::null()).stdout(output()).stderr(output());
        Ok(Self(command.spawn()?))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Connects to a node's admin service, with the certificates in the folder `secrets`.
pub(super) async fn admin_client(address: IpAddr, secrets: &Path) -> Result<AdminClient<Channel>> {
    let file = |name: &str| fs::read(secrets.join(name));
    let tls = ClientTlsConfig::new()
        .domain_name(address.to_string())
        .ca_certificate(Certificate::from_pem(file("ca.crt")?))
        .identity(Identity::from_pem(file("tls.crt")?, file("tls.key")?));
    Ok(AdminClient::new(Endpoint::from_shared(format!("https://{address}:3322"))?.tls_config(tls)?.connect().await?))
}
