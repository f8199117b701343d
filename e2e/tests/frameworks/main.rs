//! Real frameworks from package registries, each in a small program that does what an application does: it caches
//! values, keeps sessions, takes locks and counts requests. Programs named `replay-…` only send the commands of a
//! framework.
//!
//! A program gets the address of the cache. It prints what failed and how many checks passed. All run with a quiet
//! cache, and again while one pod after the other is replaced.

use anyhow::{Result, ensure};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::idle_pod::IdlePod;
use mizuya_e2e::testbed::languages::{Language, Programs};
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_e2e::testbed::{Cache, Scenario, View, scenario};
use serde_json::json;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(40);
const REPLACEMENT_LIMIT: Duration = Duration::from_mins(5);

struct Program<'a> {
    installed: Programs,
    name: &'static str,
    /// The pod in whose network namespace the program runs, or `None` to run outside of the pod network.
    pod: Option<&'a IdlePod>,
}

/// These programs need a Redis Cluster, so they run only with `VIEW=cluster`.
const CLUSTER_ONLY: [&str; 3] = ["redis-py-cluster", "go-redis-cluster", "LettuceCluster"];
/// These programs discover the nodes of a Redis Cluster. The reply differs inside the pod network, so they and those of
/// [`CLUSTER_ONLY`] also run there.
const DETECTS_CLUSTER: [&str; 1] = ["rueidis"];

/// The programs, by their file names without the extension.
const PROGRAMS: [(Language, &[&str]); 6] = [
    (
        Language::Python,
        &[
            "aiocache-redis",
            "django-cacheops",
            "django-own",
            "django-redis",
            "dogpile-cache",
            "flask-caching",
            "flask-limiter",
            "redis-py-cache",
            "redis-py-cluster",
            "replay-dotnet",
            "replay-gitlab",
            "replay-reports",
        ],
    ),
    (Language::Node, &["cache-manager", "connect-redis", "rate-limiter-flexible", "redlock", "socket-io"]),
    (Language::Php, &["laravel", "symfony"]),
    (Language::Ruby, &["rails"]),
    (Language::Go, &["go-redis-cache", "redsync", "redis-rate", "go-redis-cluster", "rueidis"]),
    (Language::Java, &["Spring", "SpringIndexedSessions", "RedissonObjects", "LettuceCluster"]),
];

#[test]
fn frameworks_work_unchanged_also_while_pods_are_replaced() {
    scenario("frameworks", LIMIT, async |scenario| {
        let cache = scenario.cache("frameworks");
        let isolation = std::env::var("ISOLATION").unwrap_or_else(|_| "auto".to_owned());
        let view = View::chosen()?;
        let is_cluster = view == View::RedisCluster;
        let memory = json!({ "eviction": "volatile-lru" });
        let mut spec = json!({ "replicas": 3, "isolation": isolation, "memory": memory, "service": view.service() });
        if std::env::var_os("COMPRESS").is_some() {
            spec["rules"] = json!([{ "prefix": "", "compress": true }]);
        }
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let pod = IdlePod::start(&scenario.kubernetes, &scenario.namespace).await?;
        let ask = pod.command(&["redis-cli", "-u", &format!("redis://{service}"), "CLUSTER", "NODES"]);
        let nodes = run_successfully(ask, "").await?;
        let pods = if is_cluster { 3 } else { 0 };
        ensure!(nodes.matches(".frameworks-peers.").count() == pods, "a client in a pod is told {nodes}");
        let only = std::env::var("ONLY").unwrap_or_default();
        let mut programs = Vec::new();
        for (language, names) in PROGRAMS {
            let installed = Programs::install(language, "frameworks").await?;
            for name in names.iter().filter(|name| only.split(',').any(|part| name.contains(part))) {
                let needs_cluster = CLUSTER_ONLY.contains(name);
                if is_cluster || !needs_cluster {
                    programs.push(Program { installed: installed.clone(), name, pod: None });
                }
                if is_cluster && (needs_cluster || DETECTS_CLUSTER.contains(name)) {
                    programs.push(Program { installed: installed.clone(), name, pod: Some(&pod) });
                }
            }
        }
        ensure!(!programs.is_empty(), "ONLY={only} matches no program of this VIEW");

        let mut failed = run_all(scenario, &programs, service).await?;
        // The programs and the roll each continue until the other has finished: no program runs against a quiet cache,
        // and no pod is replaced without clients.
        let all_replaced = Cell::new(false);
        let all_ran = Cell::new(false);
        let clients = async {
            while !all_replaced.get() {
                failed.extend(run_all(scenario, &programs, service).await?);
            }
            all_ran.set(true);
            anyhow::Ok(())
        };
        let replacements = async {
            let pods = cache.pod_names().await?;
            for (done, pod) in (1..).zip(pods.iter().cycle()).take_while(|_| !all_ran.get()) {
                replace(&cache, scenario, pod).await?;
                all_replaced.set(done >= pods.len());
            }
            anyhow::Ok(())
        };
        tokio::try_join!(clients, replacements)?;
        ensure!(failed.is_empty(), "these frameworks don't work:\n{}", failed.join("\n"));
        Ok(())
    });
}

async fn replace(cache: &Cache, scenario: &Scenario, pod: &str) -> Result<()> {
    scenario.log(format!("replacing {pod}"));
    let before = cache.pod_uid(pod).await?;
    scenario.kubectl(&["delete", "pod", pod, "--wait=false"]).await?;
    cache.wait_for_replacement(pod, &before, REPLACEMENT_LIMIT).await?;
    cache.wait_until_ready(REPLACEMENT_LIMIT).await?;
    Ok(())
}

/// Runs every program once, and returns the failures.
async fn run_all(scenario: &Scenario, programs: &[Program<'_>], service: SocketAddr) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    for Program { installed, name, pod } in programs {
        let command = installed.command(name, service);
        let (name, command) = match pod {
            Some(pod) => (format!("{name} in a pod"), pod.with_dns(&command)),
            None => ((*name).to_owned(), command),
        };
        let output = run(command, "").await?;
        scenario.log(format!("{name}: {}", output.stdout.lines().last().unwrap_or("nothing")));
        if !output.success {
            failed.push(format!("{name}:\n{}{}", output.stdout, output.stderr));
        }
    }
    Ok(failed)
}
