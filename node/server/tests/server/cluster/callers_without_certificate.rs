//! The peer port refuses streams of callers without a certificate, and they do not keep members out.

use std::sync::Arc;

use mizuya_node::security::Security;
use mizuya_testkit::{Cluster, Network, TIMEOUT};
use mizuya_wire::peer::{Frame, Opening};
use prost::Message;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

const PREFACE: &[u8] = b"mizuya/1";

struct Caller(TlsStream<TcpStream>);

impl Caller {
    async fn new(network: &Network, tls: Arc<ClientConfig>) -> Self {
        let socket = TcpStream::connect(network.peer_address(1)).await.unwrap();
        let host = ServerName::try_from("localhost").unwrap();
        Self(TlsConnector::from(tls).connect(host, socket).await.unwrap())
    }

    /// Connects without a certificate.
    async fn stranger(network: &Network) -> Self {
        let mut roots = RootCertStore::empty();
        let authority = std::fs::read(network.folder().join("ca.crt")).unwrap();
        roots.add(CertificateDer::from_pem_slice(&authority).unwrap()).unwrap();
        let tls = ClientConfig::builder_with_provider(mizuya_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Self::new(network, Arc::new(tls)).await
    }

    /// Connects with a member's certificate.
    async fn member(network: &Network) -> Self {
        let security = Security::load(&network.settings(1, 1)).unwrap();
        let mut caller = Self::new(network, security.secrets().unwrap().client.clone()).await;
        caller.0.write_all(PREFACE).await.unwrap();
        caller
    }

    async fn say(&mut self, frame: &Frame) {
        let bytes = frame.encode_to_vec();
        self.0.write_u32(bytes.len() as u32).await.unwrap();
        self.0.write_all(&bytes).await.unwrap();
    }

    async fn open(&mut self, member: &str, generation: u64) -> Opening {
        let opening = Opening { member: member.to_owned(), generation, ..Opening::default() };
        self.say(&Frame { opening: Some(opening.into()), ..Frame::default() }).await;
        *self.hear().await.unwrap().opening.unwrap()
    }

    /// Reads the next frame. Returns `None` if the connection has ended.
    async fn hear(&mut self) -> Option<Frame> {
        let frame = async {
            let length = self.0.read_u32().await.ok()?;
            let mut bytes = vec![0; length as usize];
            self.0.read_exact(&mut bytes).await.ok()?;
            Some(Frame::decode(&bytes[..]).unwrap())
        };
        timeout(TIMEOUT, frame).await.unwrap()
    }
}

fn refusal(answer: &Opening) -> &str {
    &answer.refused.as_ref().unwrap().code
}

#[tokio::test]
async fn a_stream_without_a_certificate_is_refused_and_counted() {
    let cluster = Cluster::new(1).started();
    let mut stranger = Caller::stranger(&cluster).await;
    stranger.0.write_all(PREFACE).await.unwrap();
    let answer = stranger.open("stranger", 1).await;
    assert_eq!(refusal(&answer), "NoCertificate");
    assert!(answer.refused.unwrap().message.contains("tls.crt"));
    assert!(stranger.hear().await.is_none());
    assert_eq!(cluster.total("mizuya_rejected_callers_total"), 1);
}

#[tokio::test]
async fn a_malformed_stream_is_closed_and_the_node_stays_ready() {
    let cluster = Cluster::new(1).started();
    let own = cluster.status(1);
    assert_eq!(refusal(&Caller::member(&cluster).await.open(own.member.as_str(), own.generation).await), "Ourselves");
    let mut nobody = Caller::member(&cluster).await;
    assert_eq!(refusal(&nobody.open("", 1).await), "NoOpening");
    assert!(nobody.hear().await.is_none());
    // A caller that is not known yet may not send large frames.
    let mut large = Caller::member(&cluster).await;
    large.0.write_u32(1 << 20).await.unwrap();
    assert!(large.hear().await.is_none());
    // A malformed frame closes an open stream.
    let mut torn = Caller::member(&cluster).await;
    let answer = torn.open("somebody", 1).await;
    assert_eq!((answer.member.as_str(), answer.refused), (own.member.as_str(), None));
    torn.0.write_all(b"\0\0\0\x02\xff\xff").await.unwrap();
    assert!(torn.hear().await.is_none());
    let status = cluster.status(1);
    assert!(status.ready, "{}", status.not_ready_because);
}

#[tokio::test]
async fn strangers_do_not_keep_members_out() {
    let cluster = Cluster::new(1).started();
    let mut silent = Vec::new();
    let mut half = Vec::new();
    for _ in 0..300 {
        silent.push(TcpStream::connect(cluster.peer_address(1)).await.unwrap());
        let mut stranger = Caller::stranger(&cluster).await;
        stranger.0.write_all(b"PRI * HT").await.unwrap();
        half.push(stranger);
    }
    let opened = Caller::member(&cluster).await.open("somebody", 1).await;
    assert_eq!(opened.member, cluster.name(1));
    cluster.status(1);
}
