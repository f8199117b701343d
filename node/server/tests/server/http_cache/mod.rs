//! `origins` with real nodes in front of a real HTTP service.

mod django;
mod failures;
mod origin;
mod protocol;
mod raw;
mod sharing;
mod tls;

use mizuya_settings::{Origin, Settings};
use mizuya_testkit::{Client, Cluster, wait_until, wait_until_async};
use tokio::task::JoinSet;

use self::origin::{CachePort, Received, Service};

const PORT: u16 = 8090;

struct Setup {
    service: Service,
    cluster: Cluster,
    ports: Vec<CachePort>,
}

impl Setup {
    /// `origin` needs no name, port and URL.
    async fn start(members: u8, origin: Origin) -> Self {
        Self::start_with(members, origin, |settings| settings).await
    }

    async fn start_with(
        count: u8,
        origin: Origin,
        change: impl Fn(Settings) -> Settings + Send + Sync + 'static,
    ) -> Self {
        let service = Service::start().await;
        let origins = vec![Origin { name: "shop".to_owned(), port: PORT, url: service.url.clone(), ..origin }];
        let with_origins = move |settings| Settings { origins: origins.clone(), ..settings };
        let cluster = Cluster::new(count).with(with_origins).with(change).started();
        let ports: Vec<_> = (1..=count).map(|member| CachePort((cluster.ip(member), PORT).into())).collect();
        for port in &ports {
            wait_until("the origin's port is open", || Client::try_connect(port.0), Result::is_ok).unwrap();
        }
        Self { service, cluster, ports }
    }

    /// Sends requests through all nodes, and returns when the nodes have received them.
    async fn crowd(&self, path: &'static str, clients: usize) -> JoinSet<Received> {
        let expected = self.received() + clients;
        let mut crowd = JoinSet::new();
        for port in self.ports.iter().copied().cycle().take(clients) {
            crowd.spawn(port.get(path, &[]));
        }
        wait_until_async("all requests have arrived", async || self.received(), |count| *count == expected).await;
        crowd
    }

    fn received(&self) -> usize {
        let of = |member| self.cluster.metric(member, "mizuya_http_requests_total");
        self.cluster.running().filter_map(of).sum::<u64>() as usize
    }
}
