//! The addresses and secrets of one cluster, and queries to its nodes.

use std::{
    error::Error,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use crc::{CRC_16_XMODEM, Crc};
use mizuya_pki::{Authority, CA_CERTIFICATE, GOSSIP_KEY, Subject, gossip};
use mizuya_settings::{
    DEFAULT_CLIENT_PORT, DEFAULT_HTTP_PORT, GOSSIP_PORT_OFFSET, Mode, Settings, quorum::MemberQuorum,
};
use mizuya_wire::admin::{
    MemberState, MemberSummary, StatusReply, StatusRequest, TopologyRequest, admin_client::AdminClient,
};
use tempfile::TempDir;
use tonic::transport::{self, Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::{
    client::Client,
    wait::{TIMEOUT, block_on, wait_until},
};

/// Fixes the order of entries and the keys that nodes sample, on which the statistical tests depend.
pub const HASH_SEED: u64 = 1;
const MAX_MEMBERS: u8 = 9;
const PEER_PORT: u16 = DEFAULT_CLIENT_PORT + GOSSIP_PORT_OFFSET;
/// The hash slots of Redis Cluster, and their hash function.
const SLOTS: usize = 16384;
const CRC16: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// A loopback subnet `127.x.y.0/24` that no other test on this machine uses. Member `n`, from 1 to 9, has the address
/// `127.x.y.n` and the default ports.
pub struct Network {
    /// While this socket is bound, no other test can claim the subnet.
    claim: TcpListener,
    secrets: TempDir,
    /// If set, members are named `PREFIX-0`, `PREFIX-1` and so on, as pods are. Otherwise by their addresses.
    host_prefix: Option<&'static str>,
}

impl Default for Network {
    fn default() -> Self {
        Self::with_host_prefix(None)
    }
}

impl Network {
    pub(crate) fn with_host_prefix(host_prefix: Option<&'static str>) -> Self {
        let candidate = |_| SocketAddr::from(([127, rand::random_range(1..255), rand::random(), 254], PEER_PORT - 1));
        let candidates: Vec<_> = (0..10).map(candidate).collect();
        let claim = TcpListener::bind(&candidates[..]).expect("the tests need all of 127.0.0.0/8, as Linux has it");
        Self::claimed(claim, host_prefix)
    }

    /// Waits until no other test uses `127.0.SUBNET.0/24`, which is never chosen at random.
    pub(crate) fn fixed(subnet: u8) -> Self {
        let bind = || TcpListener::bind(SocketAddr::from(([127, 0, subnet, 254], PEER_PORT - 1)));
        Self::claimed(wait_until("the subnet is free", bind, Result::is_ok).unwrap(), None)
    }

    fn claimed(claim: TcpListener, host_prefix: Option<&'static str>) -> Self {
        let network = Self { claim, secrets: tempfile::tempdir().unwrap(), host_prefix };
        network.write_secrets();
        network
    }

    fn write_secrets(&self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        let authority = Authority::generate(now).unwrap();
        let names = self.members().map(|(name, _)| name).chain(["localhost".to_owned()]).collect();
        let mut files = authority.issue(&Subject { common_name: "node", names }, now, Authority::LIFETIME).unwrap();
        files.insert(CA_CERTIFICATE.to_owned(), authority.certificate().pem.clone().into_bytes());
        files.insert(GOSSIP_KEY.to_owned(), gossip::encode(&[gossip::generate()]));
        for (name, content) in files {
            fs::write(self.folder().join(name), content).unwrap();
        }
    }

    /// Returns the name and address of every possible member.
    pub(crate) fn members(&self) -> impl Iterator<Item = (String, IpAddr)> {
        (1..=MAX_MEMBERS).map(|member| (self.name(member), self.ip(member)))
    }

    /// Returns the temporary folder with the certificates and the gossip key.
    pub fn folder(&self) -> &Path {
        self.secrets.path()
    }

    pub fn name(&self, member: u8) -> String {
        self.host_prefix.map_or_else(|| self.ip(member).to_string(), |prefix| format!("{prefix}-{}", member - 1))
    }

    pub fn ip(&self, member: u8) -> IpAddr {
        let Ok(SocketAddr::V4(claimed)) = self.claim.local_addr() else { unreachable!("the claim is bound to IPv4") };
        let [first, second, third, _] = claimed.ip().octets();
        Ipv4Addr::new(first, second, third, member).into()
    }

    pub fn client_address(&self, member: u8) -> SocketAddr {
        SocketAddr::new(self.ip(member), DEFAULT_CLIENT_PORT)
    }

    pub fn peer_address(&self, member: u8) -> SocketAddr {
        SocketAddr::new(self.ip(member), PEER_PORT)
    }

    pub fn http_address(&self, member: u8) -> SocketAddr {
        SocketAddr::new(self.ip(member), DEFAULT_HTTP_PORT)
    }

    /// Returns the settings of one of `members` nodes: two copies, 32 partitions, 64 MiB, and the failure detector's
    /// default timeouts.
    pub fn settings(&self, member: u8, members: u8) -> Settings {
        let mut settings = Settings {
            name: Some(self.name(member)),
            bind_addr: Some(self.client_address(member)),
            http_addr: self.http_address(member),
            peers: (1..=members).map(|peer| format!("{}:{PEER_PORT}", self.name(peer))).collect(),
            replica_count: u32::from(members.min(2)),
            member_count_quorum: if members == 2 { MemberQuorum::Fixed(1) } else { MemberQuorum::Auto },
            partitions: 32,
            max_memory: Some(64 << 20),
            hash_seed: Some(HASH_SEED),
            // A node that needs this timeout to shut down fails its test.
            leave_timeout: 2 * TIMEOUT,
            ..Settings::default()
        };
        settings.security.dir = Some(self.folder().to_string_lossy().into_owned());
        if let Ok(filter) = std::env::var("MIZUYA_TEST_LOG") {
            settings.log = filter;
        }
        settings
    }

    /// Returns the settings of member 1 in mode `single`.
    pub fn single(&self) -> Settings {
        Settings { mode: Mode::Single, peers: Vec::new(), ..self.settings(1, 1) }
    }

    #[track_caller]
    pub fn client(&self, member: u8) -> Client {
        Client::connect(self.client_address(member))
    }

    /// Returns a key whose primary is this member.
    pub fn key_of(&self, member: u8) -> String {
        let topology = block_on(self.admin(member).table(TopologyRequest {})).unwrap().into_inner();
        let is_own = |key: &String| {
            let slot = usize::from(CRC16.checksum(key.as_bytes())) % SLOTS;
            let owners = &topology.partitions[slot * topology.partitions.len() / SLOTS];
            owners.in_sync.first().is_some_and(|primary| topology.members[*primary as usize] == self.name(member))
        };
        (0..SLOTS).map(|number| format!("key-{number}")).find(is_own).expect("the member has no primaries")
    }

    /// Sends a `GET` request to a node's HTTP port, and returns the status and the body.
    #[track_caller]
    pub fn http(&self, member: u8, path: &str) -> (u16, String) {
        let (head, body) = self.http_response(member, path);
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body)
    }

    /// Like [`Self::http`], but returns the status line with the headers.
    #[track_caller]
    pub fn http_response(&self, member: u8, path: &str) -> (String, String) {
        let mut client = Client::connect(self.http_address(member));
        client.write(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes());
        let response = String::from_utf8(client.rest()).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    /// Returns the sum of a node's samples of a metric, or `None` if it has none. `name` may include all labels.
    pub fn metric(&self, member: u8, name: &str) -> Option<u64> {
        let (_, text) = self.http(member, "/metrics");
        let samples =
            text.lines().filter_map(|line| line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{'])));
        samples.map(|rest| rest.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).reduce(|sum, value| sum + value)
    }

    /// Trusts the cluster's CA, and presents no certificate.
    pub fn anonymous_tls(&self) -> ClientTlsConfig {
        let authority = Certificate::from_pem(fs::read(self.folder().join(CA_CERTIFICATE)).unwrap());
        ClientTlsConfig::new().ca_certificate(authority).domain_name("localhost")
    }

    /// Presents the members' certificate.
    pub fn member_tls(&self) -> ClientTlsConfig {
        let read = |file: &str| fs::read(self.folder().join(file)).unwrap();
        self.anonymous_tls().identity(Identity::from_pem(read("tls.crt"), read("tls.key")))
    }

    /// Connects to a node's admin service. Run its calls with [`block_on`].
    #[track_caller]
    pub fn admin(&self, member: u8) -> AdminClient<Channel> {
        AdminClient::new(channel(self.peer_address(member), self.member_tls()).unwrap())
    }

    #[track_caller]
    pub fn status(&self, member: u8) -> StatusReply {
        self.try_status(member).unwrap()
    }

    pub fn try_status(&self, member: u8) -> Result<StatusReply, Box<dyn Error>> {
        let mut admin = AdminClient::new(channel(self.peer_address(member), self.member_tls())?);
        Ok(block_on(admin.status(StatusRequest {}))?.into_inner())
    }

    /// Waits until a node answers with a status that satisfies `is_reached`, and returns that status.
    #[track_caller]
    pub fn until(&self, member: u8, what: &str, is_reached: impl Fn(&StatusReply) -> bool) -> StatusReply {
        let what = format!("node {member} reports: {what}");
        wait_until(&what, || self.try_status(member), |status| status.as_ref().is_ok_and(&is_reached)).unwrap()
    }

    /// Waits until a node's view of the member `other` satisfies `is_reached`.
    #[track_caller]
    pub fn until_member(&self, member: u8, other: u8, is_reached: impl Fn(&MemberSummary) -> bool) -> StatusReply {
        let name = self.name(other);
        self.until(member, &format!("the expected state of {name}"), |status| {
            status.members.iter().any(|summary| summary.name == name && is_reached(summary))
        })
    }

    /// Waits for a problem with this code whose subject contains `subject`, and returns its message.
    #[track_caller]
    pub fn until_problem(&self, member: u8, code: &str, subject: &str) -> String {
        let find = |status: &StatusReply| {
            status.problems.iter().find(|problem| problem.code == code && problem.subject.contains(subject)).cloned()
        };
        find(&self.until(member, &format!("{code} {subject}"), |status| find(status).is_some())).unwrap().message
    }

    /// Waits until a node's readiness probe succeeds.
    #[track_caller]
    pub fn until_ready(&self, member: u8) {
        let probe = || Client::try_connect(self.http_address(member)).map(|_| self.http(member, "/readyz"));
        wait_until(&format!("node {member} is ready"), probe, |response| matches!(response, Ok((200, _)))).unwrap();
    }

    /// Waits until these nodes have the same topology, and [`is_settled`] holds for each.
    #[track_caller]
    pub fn until_settled(&self, members: impl IntoIterator<Item = u8>) {
        let members: Vec<u8> = members.into_iter().collect();
        let observe = || members.iter().map(|member| self.try_status(*member)).collect::<Result<Vec<_>, _>>();
        let agree = |all: &Vec<StatusReply>| {
            all.iter().all(|status| is_settled(status, members.len()) && status.epoch == all[0].epoch)
        };
        wait_until(&format!("nodes {members:?} have settled"), observe, |all| all.as_ref().is_ok_and(agree)).unwrap();
    }
}

/// Whether a node is ready, exactly `members` members are active and reachable, and every partition is served and has
/// all its copies in sync.
pub fn is_settled(status: &StatusReply, members: usize) -> bool {
    let active = || status.members.iter().filter(|member| member.state() == MemberState::Active);
    status.ready
        && active().count() == members
        && active().all(|member| member.reachable)
        && status.partitions_under_replicated + status.partitions_unavailable + status.partitions_moving == 0
}

/// Opens a gRPC connection to a peer port.
pub fn channel(address: SocketAddr, tls: ClientTlsConfig) -> Result<Channel, transport::Error> {
    block_on(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?.connect())
}
