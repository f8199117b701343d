//! `kubectl mizuya top`.
//!
//! [`view`] computes rates from two readings, [`panels`] turns the view into tables, and [`screen`] arranges the
//! tables.

mod panels;
mod screen;
mod view;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
    pin::pin,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::{Stream, StreamExt, stream};
use k8s_openapi::{api::core::v1::Pod, jiff::Timestamp};
use kube::{ResourceExt, api::ListParams};
use mizuya_wire::admin::{CacheActivity, NodeActivity};
use ratatui::{DefaultTerminal, crossterm::event};
use tokio::{sync::mpsc, time::sleep};

use self::{
    screen::{Flow, Screen},
    view::{Reading, View},
};
use crate::{
    cache::{ActivityReader, Cache, CacheName},
    kubernetes::{Kubernetes, duration},
    login::LoginFlags,
    output::{self, Format, error_line},
    snapshot::PodSnapshot,
};

const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of pods to resolve names for. Other clients are shown by address.
const MAX_CLIENT_PODS: u32 = 500;

const EXAMPLES: &str = "Examples:
  kubectl mizuya top sessions
  kubectl mizuya top sessions --cache-user admin --interval 10s
  kubectl mizuya top sessions -o json | jq '.hotKeys[0]'";

/// Show live rates, latency, hot keys, big keys, prefixes, clients and slow commands of all pods.
///
/// Press 1 to 7 to enlarge a panel, and q to quit. With --output, or without a terminal, one interval is printed.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// Time between updates, over which rates are measured
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "TIME")]
    interval: Duration,
    /// Show the long random parts of keys, which may be session cookies or tokens
    #[arg(long)]
    unmask: bool,
    #[command(flatten)]
    login: LoginFlags,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    ensure!(arguments.interval >= MIN_INTERVAL, "--interval must be at least {MIN_INTERVAL:?}");
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?.with_login(&arguments.login);
    let mut reader = if arguments.unmask { ActivityReader::unmasked() } else { ActivityReader::default() };
    let mut previous = read(&cache, &mut reader).await?;
    let pod_names = pod_names(kubernetes).await.unwrap_or_default();
    let title = cache.id.cluster_name();
    let first = View::new(&previous, &previous, &pod_names);
    let mut next_view = async move || {
        sleep(arguments.interval).await;
        let reading = read(&cache, &mut reader).await?;
        let view = View::new(&reading, &previous, &pod_names);
        previous = reading;
        anyhow::Ok(view)
    };
    if format.is_some() || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return output::print(format, &next_view().await?, panels::text);
    }
    let views = stream::unfold(next_view, async |mut next_view| Some((next_view().await, next_view)));
    let mut terminal = ratatui::try_init().context("cannot use the terminal")?;
    let result = Box::pin(interact(&mut terminal, Screen::new(title, first), views)).await;
    ratatui::restore();
    result
}

/// Runs the interactive screen. Key presses are handled even while a reading is overdue.
async fn interact(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    views: impl Stream<Item = Result<View>>,
) -> Result<()> {
    let mut views = pin!(views);
    let (sender, mut events) = mpsc::channel(1);
    // Reading blocks, so the thread ends only with the process.
    thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});
    loop {
        terminal.draw(|frame| screen.draw(frame))?;
        tokio::select! {
            Some(view) = views.next() => screen.update(view.map_err(|error| error_line(&error))),
            event = events.recv() => {
                let key = event.context("the terminal is gone")??.as_key_press_event();
                if key.is_some_and(|key| screen.press(key) == Flow::Quit) {
                    return Ok(());
                }
            }
        }
    }
}

/// Takes a reading with `ACTIVITY`. If that fails, falls back to the pods' `/_stats`, which has rates and latencies but
/// no keys.
async fn read(cache: &Cache, reader: &mut ActivityReader) -> Result<Reading> {
    let error = match reader.read(cache).await {
        Ok(activity) => {
            let is_per_node = cache.spec().placement.per_node;
            let notice = is_per_node.then(|| "the pods are independent caches: showing only one of them".to_owned());
            return Ok(Reading { at: Timestamp::now(), activity, notice });
        }
        Err(error) => error_line(&error),
    };
    let mut activity = CacheActivity::default();
    for pod in PodSnapshot::take_all(cache).await? {
        match pod.stats() {
            Some(stats) => activity.nodes.push(NodeActivity {
                member: pod.state.name.clone(),
                traffic: Some(stats.traffic.clone()),
                totals: Some(stats.totals),
                ..NodeActivity::default()
            }),
            None => activity.unreachable.push(pod.state.name),
        }
    }
    ensure!(!activity.nodes.is_empty(), error);
    Ok(Reading { at: Timestamp::now(), activity, notice: Some(format!("keys and clients are not shown: {error}")) })
}

/// Returns the names of the namespace's pods by their address.
async fn pod_names(kubernetes: &Kubernetes) -> Result<BTreeMap<String, String>> {
    let running = ListParams::default().fields("status.phase=Running").limit(MAX_CLIENT_PODS);
    let pods = kubernetes.request(kubernetes.api::<Pod>().list(&running)).await?;
    let has_own_address = |pod: &&Pod| pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    let named = |pod: &Pod| Some((pod.status.as_ref()?.pod_ip.clone()?, pod.name_any()));
    Ok(pods.iter().filter(has_own_address).filter_map(named).collect())
}
