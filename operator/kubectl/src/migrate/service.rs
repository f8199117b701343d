//! Reaches the server behind a Service through port forwarding.

use std::{collections::BTreeMap, fmt};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::api::ListParams;
use tokio::io::DuplexStream;

use crate::kubernetes::Kubernetes;

const REDIS_PORT: &str = "6379";

/// Returns the `NAME[:PORT]` of an argument that names a Service as kubectl does.
pub(super) fn address(argument: &str) -> Option<&str> {
    argument.strip_prefix("service/").or(argument.strip_prefix("svc/")).filter(|address| !address.contains('@'))
}

pub(super) struct ForwardedService {
    kubernetes: Kubernetes,
    name: String,
    /// Empty if the Service has only one port, without a name.
    port_name: String,
}

impl ForwardedService {
    /// Without a port in `address`, takes the only one, or that of Redis.
    pub(super) async fn find(kubernetes: Kubernetes, address: &str) -> Result<Self> {
        let (name, wanted) = address.split_once(':').map_or((address, None), |(name, port)| (name, Some(port)));
        let service = kubernetes.request(kubernetes.api::<Service>().get_opt(name)).await?.with_context(|| {
            format!(
                "the namespace {} has no Service {name}: choose another with -n or --from-namespace",
                kubernetes.namespace
            )
        })?;
        let ports = service.spec.and_then(|spec| spec.ports).unwrap_or_default();
        let numbers: Vec<String> = ports.iter().map(|port| port.port.to_string()).collect();
        let wanted = wanted.unwrap_or(if let [only] = &numbers[..] { only } else { REDIS_PORT });
        let Some(index) = numbers.iter().position(|number| number == wanted) else {
            bail!("write service/{name}:PORT, with one of the Service's ports: {}", numbers.join(", "));
        };
        Ok(Self { name: name.to_owned(), port_name: ports[index].name.clone().unwrap_or_default(), kubernetes })
    }

    /// Looks for the pod each time, so that a reconnect follows a failover. Refuses to choose among several pods, which
    /// may have different keys.
    pub(super) async fn forward(&self) -> Result<DuplexStream> {
        let selection = ListParams::default().labels(&format!("kubernetes.io/service-name={}", self.name));
        let slices = self.kubernetes.request(self.kubernetes.api::<EndpointSlice>().list(&selection)).await;
        let mut pods = BTreeMap::new();
        for slice in slices.with_context(|| format!("cannot list the endpoints of {self}"))? {
            let mut ports = slice.ports.iter().flatten();
            let port = ports.find(|port| port.name.as_deref().unwrap_or_default() == self.port_name);
            let ready =
                slice.endpoints.iter().filter(|it| it.conditions.as_ref().and_then(|it| it.ready) != Some(false));
            pods.extend(ready.filter_map(|endpoint| Some((endpoint.target_ref.clone()?.name?, port?.port?))));
        }
        match Vec::from_iter(pods).as_slice() {
            [(pod, port)] => self.kubernetes.forward(pod, *port).await,
            [] => bail!("{self} has no ready pod: start one, or use a URL for a server outside Kubernetes"),
            pods => bail!("{self} has {} pods: name a Service that selects only the primary", pods.len()),
        }
    }
}

impl fmt::Display for ForwardedService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service/{}", self.name)
    }
}
