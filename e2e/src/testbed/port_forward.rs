//! Connections to pods from a machine that has no route to them. A local port is forwarded to the pod through the API
//! server, as with `kubectl port-forward`.

use super::pods::is_up;
use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

/// Which pod a connection goes to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The pod with this name.
    Pod(String),
    /// Any ready pod with these labels, as through a Service.
    AnyReady(String),
}

/// The namespace, the target pods, and their port.
type Key = (String, Target, u16);

/// The ports that are forwarded. They close with the tokio runtime on which they were opened.
#[derive(Clone, Debug, Default)]
pub struct PortForwards(Arc<Mutex<BTreeMap<Key, SocketAddr>>>);

impl PortForwards {
    /// Returns the local address that is forwarded to a port of the target. The first call opens the listener.
    pub async fn open(&self, pods: Api<Pod>, target: Target, port: u16) -> Result<SocketAddr> {
        let mut forwards = self.0.lock().await;
        let key = (pods.namespace().unwrap_or_default().to_owned(), target.clone(), port);
        if let Some(address) = forwards.get(&key) {
            return Ok(*address);
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("can't listen on this machine")?;
        let address = listener.local_addr()?;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let pods = pods.clone();
                let target = target.clone();
                // If forwarding fails, the client's connection closes, as it does when the pod is gone.
                tokio::spawn(async move { forward(client, &pods, &target, port).await });
            }
        });
        forwards.insert(key, address);
        Ok(address)
    }
}

async fn forward(mut client: TcpStream, pods: &Api<Pod>, target: &Target, port: u16) -> Result<()> {
    client.set_nodelay(true)?;
    let name = match target {
        Target::Pod(name) => name.clone(),
        Target::AnyReady(labels) => {
            let found = pods.list(&ListParams::default().labels(labels)).await?;
            let ready: Vec<_> = found.iter().filter(|pod| is_up(pod)).collect();
            ready.choose(&mut rand::rng()).context("no pod is ready")?.name_any()
        }
    };
    let mut forwarder = pods.portforward(&name, &[port]).await?;
    let mut pod = forwarder.take_stream(port).context("the port was just requested")?;
    tokio::io::copy_bidirectional(&mut client, &mut pod).await?;
    Ok(())
}
