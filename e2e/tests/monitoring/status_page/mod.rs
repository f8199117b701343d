//! The status page in Chromium. `PICTURES=1` also writes the pictures of the README and docs/status-page.md.

mod browser;
mod nodes;

use anyhow::{Context, Result, ensure};
use browser::{Browser, DESKTOP_WIDTH};
use fantoccini::key::Key;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Scenario, Wait, scenario};
use mizuya_testkit::Cluster;
use mizuya_wire::stats::Stats;
use nodes::{start_cluster, start_load};
use serde_json::json;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

const HEALTH: &str = "#health .value";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_follows_a_cache_under_load_while_nodes_stop_and_join() -> Result<()> {
    let mut cluster = start_cluster();
    let url = format!("http://{}/", cluster.http_address(1));
    let browser = Browser::open(&url).await?;
    browser.wait_for_text("#health .detail", |text| text == "3 nodes are ready. The cache is empty.").await?;
    ensure!(browser.text("#size .value").await? == "Not known yet");
    ensure!(browser.text("#problems, #curve .chart").await?.is_empty());

    let _load = start_load(&cluster);
    shows_rates_and_latency(&browser, &cluster).await?;
    shows_the_curve(&browser).await?;
    if wants_pictures() {
        browser.wait_until("performance.now() > 125_000").await?;
        browser.save_picture("status-page.png").await?;
    }
    works_by_keyboard(&browser).await?;
    fits_a_phone(&browser).await?;
    follows_the_color_scheme(&browser).await?;
    shows_partitions_move(&browser, &mut cluster).await?;
    shows_a_stopped_member(&browser, &mut cluster).await?;
    browser.require_clean_logs(&url).await?;
    says_when_its_node_does_not_answer(&browser, &mut cluster).await
}

#[test]
fn the_page_of_a_single_pod_works_through_kubectl_and_with_unusual_readings() {
    scenario("status-page", Duration::from_mins(15), async |scenario| {
        let cache = scenario.cache("single");
        cache.apply(&json!({ "mode": "single" })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pod = cache.pod(0);
        let shows_the_pod = async |browser: &Browser, prefix: &str| {
            browser.wait_for_text("#health .detail", |text| text == "1 node is ready. The cache is empty.").await?;
            browser.wait_for_text("#commands .value", |text| text.ends_with("/s")).await?;
            ensure!(browser.text("#members .name").await? == pod);
            browser.require_clean_logs(prefix).await
        };

        let proxy = Tunnel::open(scenario, &["proxy", "--port=0"]).await?;
        // Without the final slash, as people type it.
        let url = format!("{}/api/v1/namespaces/{}/pods/{pod}:8080/proxy", proxy.origin, scenario.namespace);
        let browser = Browser::open(&url).await?;
        shows_the_pod(&browser, &url).await?;

        let forward = Tunnel::open(scenario, &["port-forward", "--address=127.0.0.1", &pod, ":8080"]).await?;
        browser.visit(&forward.origin).await?;
        // The log may still have a last request of the previous page.
        shows_the_pod(&browser, "http://127.0.0.1:").await?;

        let failures = browser.run(include_str!("cases.js")).await?;
        ensure!(failures == json!([]), "{failures:#}");
        Ok(())
    });
}

/// A kubectl that listens on a local port.
struct Tunnel {
    origin: String,
    _kubectl: Child,
}

impl Tunnel {
    async fn open(scenario: &Scenario, arguments: &[&str]) -> Result<Self> {
        let mut command = scenario.kubernetes.kubectl_command(&["--namespace", &scenario.namespace]);
        let mut kubectl = command.args(arguments).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut line = String::new();
        BufReader::new(kubectl.stdout.as_mut().context("no output")?).read_line(&mut line).await?;
        let address = line.split_whitespace().find(|word| word.starts_with("127.0.0.1:"));
        let address = address.with_context(|| format!("kubectl names no address: {line}"))?;
        Ok(Self { origin: format!("http://{address}"), _kubectl: kubectl })
    }
}

fn wants_pictures() -> bool {
    std::env::var_os("PICTURES").is_some()
}

/// The first number of a text such as `1,200/s`, or 0.
fn number(text: &str) -> f64 {
    let digits = text.chars().filter(|letter| *letter != ',');
    let digits: String = digits.take_while(|letter| letter.is_ascii_digit() || *letter == '.').collect();
    digits.parse().unwrap_or_default()
}

/// Waits until a card's canvas has a line in this colour, given as `red,green,blue`.
async fn wait_for_line(browser: &Browser, card: &str, color: &str) -> Result<()> {
    // Reads a copy, because Chromium warns of frequent reads from the page's own canvas.
    let has_line = format!(
        "((canvas) => {{
            const copy = new OffscreenCanvas(canvas.width, canvas.height).getContext('2d');
            copy.drawImage(canvas, 0, 0);
            const pixels = new Uint32Array(copy.getImageData(0, 0, canvas.width, canvas.height).data.buffer);
            const [wanted] = new Uint32Array(Uint8Array.of({color}, 255).buffer);
            return pixels.filter((pixel) => pixel === wanted).length > 100;
        }})(document.querySelector('{card} canvas'))"
    );
    browser.wait_until(&has_line).await
}

async fn shows_rates_and_latency(browser: &Browser, cluster: &Cluster) -> Result<()> {
    for card in ["#commands", "#hit-ratio", "#evictions", "#latency"] {
        browser.wait_for_text(&format!("{card} .value"), |text| number(text) > 0.0).await?;
    }
    wait_for_line(browser, "#commands", "11,116,184").await?;
    wait_for_line(browser, "#latency", "116,80,208").await?;
    let all_three =
        |is_wanted: fn(&str) -> bool| move |text: &str| text.lines().filter(|it| is_wanted(it)).count() == 3;
    browser.wait_for_text("#members .commands", all_three(|rate| number(rate) > 0.0)).await?;
    browser
        .wait_for_text("#members .bytes", all_three(|used| number(used) > 55.0 && used.ends_with("of 64 MiB")))
        .await?;

    let mut client = Connection::open(cluster.client_address(1)).await?;
    client.call(&["SET", "secret-name", "1"]).await?;
    ensure!(client.call(&["LPUSH", "secret-name", "1"]).await.is_err());
    browser.wait_for_text("#latency .detail", |text| text.contains("WRONGTYPE")).await?;
    let stats = browser.run("return (await fetch('_stats')).text()").await?.to_string();
    ensure!(!stats.contains("secret-name") && !stats.contains("product:"), "a key name on the HTTP port: {stats}");
    Ok(())
}

async fn shows_the_curve(browser: &Browser) -> Result<()> {
    browser.wait_for_text("#size .value", |text| text == "More memory would help").await?;
    wait_for_line(browser, "#curve", "11,116,184").await?;
    // The page and this test read at different moments, so a window may close in between.
    let agrees_with_the_node = async || {
        let stats: Stats = serde_json::from_value(browser.run("return (await fetch('_stats')).json()").await?)?;
        let Some(curve) = stats.sizing else { return Ok(None) };
        let percent = |nodes| {
            let percent = 100.0 * curve.miss_ratio(nodes).unwrap_or_default();
            format!("{percent:.*} %", usize::from(percent < 9.95))
        };
        let sentence = format!("With 5 nodes {} of reads would miss instead of {}.", percent(5), percent(3));
        let expected = format!("{sentence}\nnow: 3 nodes, {}", percent(3));
        Ok((browser.text("#size .detail, #curve .present span").await? == expected).then_some(()))
    };
    Wait::new("the page to show the node's curve", Duration::from_mins(2)).by_polling(agrees_with_the_node).await
}

async fn works_by_keyboard(browser: &Browser) -> Result<()> {
    let unnamed = browser.unnamed_controls().await?;
    ensure!(unnamed.is_empty(), "a screen reader has no names for {unnamed:?}");

    browser.press(Key::Tab).await?;
    browser.press(Key::Enter).await?;
    ensure!(browser.text(":focus").await? == "Resume");
    let before = browser.text("main").await?;
    browser.run("await new Promise((resolve) => setTimeout(resolve, 3000))").await?;
    ensure!(browser.text("main").await? == before, "the page changed while it was paused");
    browser.press(Key::Enter).await?;

    browser.press(Key::Tab).await?;
    browser.press(Key::Left).await?;
    let selected = browser.wait_for_text("#commands .detail", |text| text.starts_with("at ")).await?;
    ensure!(browser.text("#announcement").await?.ends_with(&selected));
    let rates = browser.text("#members .commands").await?;
    browser.wait_for_text("#members .commands", |text| text != rates).await?;
    ensure!(browser.text("#commands .detail").await? == selected, "an update moved the selection");

    for _ in 0..4 {
        browser.press(Key::Tab).await?;
    }
    browser.wait_for_text("#commands .detail", |text| text.ends_with("connections")).await?;
    browser.press(Key::End).await?;
    browser.wait_for_text("#curve .detail", |text| text.starts_with("With 12 nodes ")).await?;
    browser.run("document.activeElement.blur()").await.map(drop)
}

async fn fits_a_phone(browser: &Browser) -> Result<()> {
    browser.resize(360, 740).await?;
    browser.wait_until("innerWidth === 360 && document.documentElement.scrollWidth <= 360").await?;
    browser.resize(DESKTOP_WIDTH, 900).await
}

async fn follows_the_color_scheme(browser: &Browser) -> Result<()> {
    let background = "getComputedStyle(document.body).backgroundColor";
    browser.wait_until(&format!("{background} === 'rgb(244, 246, 249)'")).await?;
    browser.prefer_color_scheme("dark").await?;
    browser.wait_until(&format!("{background} === 'rgb(12, 17, 23)'")).await?;
    wait_for_line(browser, "#commands", "82,178,245").await
}

async fn shows_partitions_move(browser: &Browser, cluster: &mut Cluster) -> Result<()> {
    cluster.start(4);
    browser.wait_for_text("#partitions .scope", |text| text.ends_with(" moving")).await?;
    browser.wait_for_text("#partitions .scope", |text| text == "256 partitions, all in place").await?;
    browser.wait_for_text("#partitions li:nth-child(4) .counts", |text| number(text) >= 32.0).await?;
    browser.wait_until("document.querySelector('#partitions li:nth-child(4) .primary').getBBox().width > 0").await?;
    browser.wait_for_text("#health .detail", |text| text.starts_with("4 nodes serve ")).await?;
    browser.wait_for_text("#curve .present span", |text| text.starts_with("now: 4 nodes")).await.map(drop)
}

async fn shows_a_stopped_member(browser: &Browser, cluster: &mut Cluster) -> Result<()> {
    cluster.kill(3);
    browser.wait_for_text("#members tbody tr:nth-child(3) .state", |text| text == "down").await?;
    browser.wait_for_text("#health", |text| text.contains("Degraded Node shop-2 is unreachable.")).await?;
    browser.wait_for_text("#problems li", |text| text.contains("Unreachable shop-2")).await?;
    if wants_pictures() {
        browser.save_picture("status-page-degraded.png").await?;
    }
    cluster.start(3);
    browser.wait_for_text(HEALTH, |text| text == "Healthy").await?;
    browser.wait_for_text("#problems", str::is_empty).await.map(drop)
}

async fn says_when_its_node_does_not_answer(browser: &Browser, cluster: &mut Cluster) -> Result<()> {
    cluster.pause(1);
    browser.wait_for_text("#health", |text| text.contains("This node does not answer Retrying (timeout)")).await?;
    browser.wait_until("getComputedStyle(document.getElementById('members')).opacity < 1").await?;
    cluster.kill(1);
    browser.wait_for_text("#health .detail", |text| text.contains("connection failed")).await?;
    cluster.start(1);
    browser.wait_for_text(HEALTH, |text| text == "Healthy").await?;
    browser.wait_for_text("#latency .value", |text| number(text) > 0.0).await?;
    let mut errors = browser.console_errors().await?;
    errors.retain(|error| error["source"] != "network");
    ensure!(errors.is_empty(), "the console has errors: {errors:#?}");
    Ok(())
}
