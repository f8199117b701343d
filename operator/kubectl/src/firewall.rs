//! `kubectl mizuya firewall`.

use std::{net::IpAddr, str::FromStr};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use mizuya_api::CacheClusterSpec;
use serde::Serialize;

use crate::{
    cache::{Cache, CacheName},
    kubernetes::Kubernetes,
    output::{self, Format},
};

const EXAMPLES: &str = "Examples:
  kubectl mizuya firewall sessions --source 10.244.0.0/16
  kubectl mizuya firewall sessions --syntax nftables
  kubectl mizuya firewall sessions -o json";

/// Print the firewall rules that a cache needs.
///
/// The rules are for the machines that run the pods. Traffic to pods is forwarded, so they belong to the forward chain.
/// Nothing is applied.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// Firewall to write the rules for [default: ufw]
    #[arg(long)]
    syntax: Option<Syntax>,
    /// Allow only this network, such as that of the pods; can be repeated [default: any]
    #[arg(long, value_name = "CIDR", value_parser = network)]
    source: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Syntax {
    Ufw,
    Nftables,
}

#[derive(Serialize)]
struct Rule {
    port: i32,
    protocol: &'static str,
    /// The allowed network, or `None` for any.
    source: Option<String>,
    purpose: &'static str,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    ensure!(format.is_none() || arguments.syntax.is_none(), "use either --syntax or --output");
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?;
    let syntax = arguments.syntax.unwrap_or(Syntax::Ufw);
    output::print(format, &rules(cache.spec(), &arguments.source), |rules| text(rules, syntax))
}

/// Derives the rules from the spec, so that they are available before the cache runs.
fn rules(spec: &CacheClusterSpec, sources: &[String]) -> Vec<Rule> {
    let ports = [
        (spec.ports.client, "tcp", "clients"),
        (spec.ports.gossip_port(), "tcp", "replication and operator"),
        (spec.ports.gossip_port(), "udp", "gossip"),
        (spec.ports.http, "tcp", "health and metrics"),
    ];
    let origins = spec.origins.iter().map(|origin| (origin.port, "tcp", "HTTP clients"));
    let sources: Vec<Option<&String>> =
        if sources.is_empty() { vec![None] } else { sources.iter().map(Some).collect() };
    let for_each_source = |(port, protocol, purpose)| {
        sources.iter().map(move |source| Rule { port, protocol, source: source.cloned(), purpose })
    };
    ports.into_iter().chain(origins).flat_map(for_each_source).collect()
}

fn text(rules: &[Rule], syntax: Syntax) -> String {
    let line = |Rule { port, protocol, source, purpose }: &Rule| match syntax {
        Syntax::Ufw => {
            let source = source.as_deref().unwrap_or("any");
            format!("ufw route allow proto {protocol} from {source} to any port {port} comment 'mizuya {purpose}'\n")
        }
        Syntax::Nftables => {
            let source = match source {
                Some(network) if network.contains(':') => format!("ip6 saddr {network} "),
                Some(network) => format!("ip saddr {network} "),
                None => String::new(),
            };
            format!(
                "insert rule inet filter forward {source}{protocol} dport {port} accept comment \"mizuya {purpose}\"\n"
            )
        }
    };
    rules.iter().map(line).collect()
}

/// Validates a CIDR strictly, because the value becomes part of a command that runs as root.
fn network(text: &str) -> Result<String, &'static str> {
    let (address, length) = text.split_once('/').unwrap_or((text, "0"));
    match (IpAddr::from_str(address), u8::from_str(length)) {
        (Ok(IpAddr::V4(_)), Ok(0..=32)) | (Ok(IpAddr::V6(_)), Ok(0..=128)) => Ok(text.to_owned()),
        _ => Err("expected a CIDR such as 10.244.0.0/16"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_port_follows_the_client_port_and_is_open_for_tcp_and_udp() {
        let mut spec = CacheClusterSpec::default();
        spec.ports.client = 6379;
        let ufw = text(&rules(&spec, &[]), Syntax::Ufw);
        let nftables = text(&rules(&spec, &["10.0.0.0/8".to_owned(), "fd00::/8".to_owned()]), Syntax::Nftables);
        for (text, expected) in [
            (&ufw, "ufw route allow proto tcp from any to any port 6379 comment 'mizuya clients'\n"),
            (&ufw, "proto tcp from any to any port 6381 "),
            (&ufw, "proto udp from any to any port 6381 "),
            (&nftables, "forward ip saddr 10.0.0.0/8 tcp dport 6379 accept"),
            (&nftables, "forward ip6 saddr fd00::/8 udp dport 6381 accept"),
        ] {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(["::1", "10.0.0.0/33", "any; reboot"].map(|text| network(text).is_ok()), [true, false, false]);
    }
}
