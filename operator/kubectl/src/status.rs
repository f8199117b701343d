//! `kubectl mizuya status`.

use std::iter;

use anyhow::{Context, Result};
use clap::Args;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use mizuya_api::{QuorumStatus, SizingStatus, TlsMode};
use mizuya_operator::logic::{
    children::config_map,
    names::{Child, NO_ZONE},
    quantity,
};
use mizuya_wire::{
    admin::{Totals, Transfer},
    stats::{Member, hit_ratio},
};
use serde::{Deserialize, Serialize};

use crate::{
    cache::{Cache, CacheName},
    diagnosis::{
        diagnose,
        finding::{Finding, Severity},
    },
    kubernetes::Kubernetes,
    output::{
        self, Format, Tone, error_line, printable,
        table::{
            Column::{Number, Text},
            Table,
        },
        units::{self, or_unknown},
    },
    snapshot::{PodSnapshot, Snapshot},
};

/// The status should fit on one screen. `doctor` shows all findings.
const MAX_SHOWN_FINDINGS: usize = 3;

const EXAMPLES: &str = "Examples:
  kubectl mizuya status
  kubectl mizuya status sessions -n shop -o yaml";

/// Show a one-screen summary of a cache: its problems, quorums, peers and pods, and whether it is the right size.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    name: String,
    namespace: String,
    /// The reason of the condition `Ready`.
    state: Option<String>,
    /// Such as `3/3`.
    ready: Option<String>,
    findings: Vec<Finding>,
    endpoint: Option<String>,
    security: String,
    image: Option<String>,
    quorum: Option<Quorum>,
    /// Each as `host:gossip-port`. `None` if the settings can't be read.
    peers: Option<Vec<String>>,
    /// Why the settings can't be read.
    #[serde(skip)]
    settings_error: Option<String>,
    /// `None` if no pod has answered.
    usage: Option<Usage>,
    sizing: Option<SizingStatus>,
    /// `None` unless data moves.
    transfer: Option<Transfer>,
    pods: Vec<PodRow>,
}

#[derive(Serialize)]
struct Quorum {
    /// `read` and `write` are `None` if the settings can't be read.
    read: Option<u32>,
    write: Option<u32>,
    #[serde(flatten)]
    status: QuorumStatus,
}

/// The part of the nodes' settings file that the CacheCluster's status lacks. The spec can't stand in for it, because
/// a paused or refused change is not applied. Other settings are ignored, so that any version of the operator works.
#[derive(Deserialize)]
struct AppliedSettings {
    #[serde(default)]
    peers: Vec<String>,
    read_quorum: u32,
    write_quorum: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Usage {
    keys: u64,
    bytes: u64,
    max_bytes: u64,
    connections: u64,
    /// The hit ratio of the last five minutes.
    hit_ratio: Option<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PodRow {
    name: String,
    ready: bool,
    state: String,
    zone: Option<String>,
    kubernetes_node: Option<String>,
    usage: Option<Usage>,
    primaries: Option<u32>,
    restarts: i32,
    age_seconds: Option<i64>,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?;
    let (snapshot, settings) = tokio::join!(Box::pin(Snapshot::take(&cache)), AppliedSettings::read(&cache));
    let snapshot = snapshot?;
    output::print(format, &Status::of(&snapshot, settings), |status| status.text(&snapshot.scope))
}

impl AppliedSettings {
    async fn read(cache: &Cache) -> Result<Self> {
        let name = Child::Settings.name(&cache.id.name);
        let read = async {
            let files = cache.kubernetes.request(cache.kubernetes.api::<ConfigMap>().get(&name)).await?.data;
            let text = files.unwrap_or_default().remove(config_map::FILE).context("it has no settings")?;
            anyhow::Ok(serde_yaml_ng::from_str::<Self>(&text)?)
        };
        read.await.with_context(|| format!("cannot read the ConfigMap {name}"))
    }
}

impl Status {
    fn of(snapshot: &Snapshot, settings: Result<AppliedSettings>) -> Self {
        let status = snapshot.status().cloned().unwrap_or_default();
        let spec = &snapshot.cache.spec;
        let passwords = match &spec.auth {
            None => "no password",
            Some(auth) if auth.allow_anonymous => "password optional",
            Some(_) => "password required",
        };
        let tls = match spec.tls.as_ref().map(|tls| tls.mode) {
            None => "no TLS",
            Some(TlsMode::Optional) => "TLS optional",
            Some(TlsMode::Required) => "TLS required",
        };
        Self {
            name: snapshot.name(),
            namespace: snapshot.cache.namespace().unwrap_or_default(),
            state: snapshot.condition("Ready").map(|condition| condition.reason.clone()),
            ready: Some(status.ready).filter(|ready| !ready.is_empty()),
            findings: diagnose(snapshot, None),
            endpoint: status.endpoint,
            security: format!("{passwords}, {tls}"),
            image: status.image,
            quorum: status.quorum.map(|status| Quorum {
                read: settings.as_ref().ok().map(|settings| settings.read_quorum),
                write: settings.as_ref().ok().map(|settings| settings.write_quorum),
                status,
            }),
            settings_error: settings.as_ref().err().map(error_line),
            peers: settings.ok().map(|settings| settings.peers),
            usage: Usage::of(&snapshot.stats().map(|stats| stats.totals).collect::<Vec<_>>()),
            sizing: status.sizing,
            transfer: snapshot.stats().find_map(|stats| stats.transfer),
            pods: snapshot.pods.iter().map(|pod| PodRow::of(snapshot, pod)).collect(),
        }
    }

    fn text(&self, scope: &str) -> String {
        let tone = match self.findings.first().map(|finding| finding.severity) {
            Some(Severity::Error) => Tone::Error,
            Some(Severity::Warning) => Tone::Warning,
            _ => Tone::Good,
        };
        let headline = format!(
            "{}: {}{}\n",
            Tone::Heading.paint(&format!("{}/{}", self.namespace, self.name)),
            tone.paint(self.state.as_deref().unwrap_or("no status")),
            self.ready.as_ref().map_or_default(|ready| format!(", {ready} pods ready"))
        );
        let urgent = self.findings.iter().filter(|finding| finding.severity != Severity::Note);
        let mut findings: Vec<String> = urgent.take(MAX_SHOWN_FINDINGS).map(Finding::text).collect();
        let others: Vec<&str> = self.findings[findings.len()..].iter().map(|finding| finding.code.as_str()).collect();
        if !others.is_empty() {
            let others = printable(&others.join(", "));
            findings.push(format!("Also: {others}. Details: kubectl mizuya doctor {} {scope}\n", self.name));
        }
        let sections = [headline, findings.concat(), self.summary(), self.pod_table()];
        sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n")
    }

    fn summary(&self) -> String {
        let usage = self.usage.as_ref();
        let copies = |Quorum { status, .. }: &Quorum| format!("{} of each key, {}", status.copies, status.consistency);
        let quorums = |quorum: &Quorum| {
            let [read, write] = [quorum.read, quorum.write].map(|size| or_unknown(size, |size| size.to_string()));
            format!("read {read}, write {write}, member count {}", quorum.status.members)
        };
        let unknown = self.settings_error.iter().map(|error| format!("unknown: {error}"));
        let peers = self.peers.iter().flatten().cloned().chain(unknown).map(Some);
        let layout = [
            ("Address", self.endpoint.as_ref().map(|endpoint| format!("{endpoint} ({})", self.security))),
            ("Image", self.image.clone()),
            ("Copies", self.quorum.as_ref().map(copies)),
            ("Quorums", self.quorum.as_ref().map(quorums)),
        ];
        let load = [
            ("Data", usage.map(|usage| format!("{} keys, memory {}", units::count(usage.keys), usage.memory()))),
            ("Moving", self.transfer.map(quantity::progress)),
            ("Hits", usage.and_then(|it| Some(format!("{} in the last five minutes", units::percent(it.hit_ratio?))))),
            ("Sizing", self.sizing.as_ref().map(|sizing| sizing.message.clone())),
            ("Advice", self.sizing.as_ref().map(|sizing| sizing.advice.clone())),
        ];
        let line = |(label, value): (&str, Option<String>)| {
            Some(format!("{label:9}{}\n", printable(&value.filter(|value| !value.is_empty())?)))
        };
        let peer_labels = iter::once("Peers").chain(iter::repeat(""));
        layout.into_iter().chain(peer_labels.zip(peers)).chain(load).filter_map(line).collect()
    }

    fn pod_table(&self) -> String {
        if self.pods.is_empty() {
            return "There are no pods.\n".to_owned();
        }
        let mut table = Table::new([
            Text("POD"),
            Text("STATE"),
            Text("ZONE"),
            Text("NODE"),
            Number("MEMORY"),
            Number("KEYS"),
            Number("PRIMARIES"),
            Number("CONNS"),
            Number("RESTARTS"),
            Number("AGE"),
        ]);
        for pod in &self.pods {
            let usage = pod.usage.as_ref();
            let cells = [
                pod.name.clone(),
                pod.state.clone(),
                or_unknown(pod.zone.as_ref(), String::clone),
                or_unknown(pod.kubernetes_node.as_ref(), String::clone),
                or_unknown(usage, Usage::memory),
                or_unknown(usage, |usage| units::count(usage.keys)),
                or_unknown(pod.primaries, |primaries| primaries.to_string()),
                or_unknown(usage, |usage| units::count(usage.connections)),
                pod.restarts.to_string(),
                or_unknown(pod.age_seconds, units::age),
            ];
            table.add(if pod.ready { Tone::Plain } else { Tone::Warning }, cells);
        }
        table.text()
    }
}

impl Usage {
    fn of(nodes: &[Totals]) -> Option<Self> {
        let sum = |field: fn(&Totals) -> u64| nodes.iter().map(field).sum();
        (!nodes.is_empty()).then(|| Self {
            keys: sum(|totals| totals.keys),
            bytes: sum(|totals| totals.bytes),
            max_bytes: sum(|totals| totals.max_bytes),
            connections: sum(|totals| totals.connections),
            hit_ratio: hit_ratio(sum(|totals| totals.recent_hits), sum(|totals| totals.recent_misses)),
        })
    }

    fn memory(&self) -> String {
        let share = or_unknown(units::share(self.bytes, self.max_bytes), units::percent);
        format!("{} of {} ({share})", units::bytes(self.bytes), units::bytes(self.max_bytes))
    }
}

impl PodRow {
    fn of(snapshot: &Snapshot, pod: &PodSnapshot) -> Self {
        let state = &pod.state;
        let member: Option<&Member> =
            pod.stats().and_then(|stats| stats.members.iter().find(|it| it.name == stats.member));
        let zones = member.map(|member| &member.zone).into_iter().chain(&state.zone);
        Self {
            name: state.name.clone(),
            ready: state.is_serving(),
            state: match (&state.waiting, member) {
                _ if state.terminating => "Terminating".to_owned(),
                (Some((reason, _)), _) => reason.clone(),
                _ if !state.ready => "NotReady".to_owned(),
                (None, Some(member)) if member.state != "active" => format!("Ready, {}", member.state),
                _ => "Ready".to_owned(),
            },
            zone: zones.into_iter().find(|zone| !zone.is_empty() && *zone != NO_ZONE).cloned(),
            kubernetes_node: state.kubernetes_node.clone(),
            usage: pod.stats().and_then(|stats| Usage::of(&[stats.totals])),
            primaries: member.map(|member| member.primaries),
            restarts: pod.container().map_or(0, |container| container.restart_count),
            age_seconds: pod.pod.creation_timestamp().map(|created| snapshot.at.as_second() - created.0.as_second()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn problems_come_first_and_a_pod_without_statistics_keeps_its_row() {
        let snapshot = Snapshot::example(|example| {
            let waiting = json!({ "waiting": { "reason": "ErrImagePull", "message": "not found" } });
            example["pod"]["status"] = json!({ "containerStatuses": [{ "name": "node", "state": waiting }] });
            example["cache"]["status"]["ready"] = json!("2/3");
            example["cache"]["status"]["sizing"] = json!({ "message": "3 nodes are right" });
        });
        let settings = AppliedSettings { peers: Vec::new(), read_quorum: 1, write_quorum: 1 };
        let text = Status::of(&snapshot, Ok(settings)).text(&snapshot.scope);
        let expected = "\
web/shop: no status, 2/3 pods ready

error: ImagePullBackOff (shop-0)
  not found
  fix: correct spec.image or spec.imagePullSecrets: kubectl -n web edit cc/shop

Address  shop.web.svc:3320 (password required, no TLS)
Data     2000 keys, memory 32Mi of 320Mi (10%)
Hits     90% in the last five minutes
Sizing   3 nodes are right

POD     STATE             ZONE  NODE                  MEMORY  KEYS  PRIMARIES  CONNS  RESTARTS  AGE
shop-0  ImagePullBackOff  -     machine                    -     -          -      -         0  60m
shop-1  Ready             -     machine  16Mi of 160Mi (10%)  1000          -      4         0  60m
shop-2  Ready             -     machine  16Mi of 160Mi (10%)  1000          -      4         0  60m
";
        assert_eq!(anstream::adapter::strip_str(&text).to_string(), expected);
    }
}
