//! Headless Chromium, driven through `chromedriver`.

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use fantoccini::actions::{InputSource, KeyAction, KeyActions};
use fantoccini::key::Key;
use fantoccini::wd::WebDriverCompatibleCommand;
use fantoccini::{Client, ClientBuilder};
use hyper::Method;
use hyper_util::client::legacy::connect::HttpConnector;
use mizuya_e2e::testbed::Wait;
use mizuya_e2e::testbed::program::run_successfully;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::net::{Ipv4Addr, TcpListener};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use url::Url;

/// On a busy machine, the load takes minutes to fill the cache.
const LIMIT: Duration = Duration::from_mins(10);
pub(super) const DESKTOP_WIDTH: u64 = 1200;

pub(super) struct Browser {
    client: Client,
    _driver: Driver,
}

/// Ends `chromedriver` and its browser when it is dropped.
struct Driver {
    process: Child,
    _profile: TempDir,
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Some(id) = self.process.id() {
            let _ = killpg(Pid::from_raw(id as i32), Signal::SIGKILL);
        }
    }
}

/// A command that `chromedriver` has in addition to those of the W3C standard.
#[derive(Debug)]
struct DriverCommand {
    path: &'static str,
    body: Value,
}

impl WebDriverCompatibleCommand for DriverCommand {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, url::ParseError> {
        base.join(&format!("session/{}/{}", session.unwrap_or_default(), self.path))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(self.body.to_string()))
    }
}

impl Browser {
    pub(super) async fn open(url: &str) -> Result<Self> {
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let profile = tempfile::tempdir()?;
        let process = Command::new("chromedriver")
            .arg(format!("--port={}", address.port()))
            .env("TMPDIR", profile.path())
            .process_group(0)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("can't start chromedriver: `apt-get install chromium chromium-driver` installs it")?;
        let driver = Driver { process, _profile: profile };
        Wait::new("chromedriver", LIMIT).by_polling(async || Ok(TcpStream::connect(address).await.ok())).await?;
        // The sandbox refuses to run as root, and the local Kubernetes needs root.
        let arguments = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"];
        let capabilities = serde_json::from_value(json!({
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" },
        }))?;
        let mut builder = ClientBuilder::new(HttpConnector::new());
        let client = builder.capabilities(capabilities).connect(&format!("http://{address}")).await?;
        let browser = Self { client, _driver: driver };
        browser.resize(DESKTOP_WIDTH, 900).await?;
        browser.prefer_color_scheme("light").await?;
        browser.visit(url).await?;
        Ok(browser)
    }

    pub(super) async fn visit(&self, url: &str) -> Result<()> {
        Ok(self.client.goto(url).await?)
    }

    /// Runs the body of an async function in the page.
    pub(super) async fn run(&self, body: &str) -> Result<Value> {
        Ok(self.client.execute(&format!("return (async () => {{ {body} }})()"), Vec::new()).await?)
    }

    /// The visible text of all elements that match a CSS selector, a line for each.
    pub(super) async fn text(&self, selector: &str) -> Result<String> {
        let script = format!(
            "const visible = [...document.querySelectorAll({})].filter((element) => element.checkVisibility());
             return visible.map((element) => element.innerText.replace(/\\s+/g, ' ').trim()).join('\\n');",
            json!(selector)
        );
        Ok(serde_json::from_value(self.run(&script).await?)?)
    }

    pub(super) async fn wait_for_text(&self, selector: &str, is_wanted: impl Fn(&str) -> bool) -> Result<String> {
        let check = async || Ok(Some(self.text(selector).await?).filter(|text| is_wanted(text)));
        match Wait::new(selector, LIMIT).by_polling(check).await {
            Ok(text) => Ok(text),
            Err(error) => Err(error.context(format!("the page shows: {}", self.text("main > *").await?))),
        }
    }

    /// Waits until a JavaScript expression is true.
    pub(super) async fn wait_until(&self, expression: &str) -> Result<()> {
        let check = async || Ok((self.run(&format!("return {expression}")).await? == true).then_some(()));
        Wait::new(expression, LIMIT).by_polling(check).await
    }

    pub(super) async fn press(&self, key: Key) -> Result<()> {
        let value = key.into();
        let keys = KeyActions::new("keyboard".to_owned()).then(KeyAction::Down { value }).then(KeyAction::Up { value });
        Ok(self.client.perform_actions(keys).await?)
    }

    pub(super) async fn resize(&self, width: u64, height: u64) -> Result<()> {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1.5, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics).await.map(drop)
    }

    pub(super) async fn prefer_color_scheme(&self, scheme: &str) -> Result<()> {
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.devtools("Emulation.setEmulatedMedia", media).await.map(drop)
    }

    /// Returns the roles of the controls that need an accessible name and lack one.
    pub(super) async fn unnamed_controls(&self) -> Result<Vec<String>> {
        let tree = self.devtools("Accessibility.getFullAXTree", json!({})).await?;
        let nodes = tree["nodes"].as_array().context("no accessibility tree")?;
        let unnamed = nodes.iter().filter(|node| node["ignored"] == false && node["name"]["value"] == "");
        let roles = unnamed.filter_map(|node| node["role"]["value"].as_str());
        let needs_name = |role: &&str| ["button", "group", "image", "link", "slider", "table"].contains(role);
        Ok(roles.filter(needs_name).map(str::to_owned).collect())
    }

    /// Errors and warnings since the last call. Violations of the Content-Security-Policy are among them.
    pub(super) async fn console_errors(&self) -> Result<Vec<Value>> {
        let mut entries = self.log("browser").await?;
        entries.retain(|entry| entry["level"] == "SEVERE" || entry["level"] == "WARNING");
        Ok(entries)
    }

    /// Fails if the console has an error, or if a request since the last call went elsewhere than to `prefix`.
    pub(super) async fn require_clean_logs(&self, prefix: &str) -> Result<()> {
        let errors = self.console_errors().await?;
        ensure!(errors.is_empty(), "the console has errors: {errors:#?}");
        let mut urls = Vec::new();
        for entry in self.log("performance").await? {
            let event: Value = serde_json::from_str(entry["message"].as_str().unwrap_or_default())?;
            let event = &event["message"];
            let is_of_page = event["params"]["documentURL"].as_str().is_some_and(|url| url.starts_with("http"));
            if event["method"] == "Network.requestWillBeSent" && is_of_page {
                urls.extend(event["params"]["request"]["url"].as_str().map(str::to_owned));
            }
        }
        ensure!(urls.iter().any(|url| url.ends_with("/_stats")), "the log lacks the page's requests: {urls:?}");
        urls.retain(|url| !url.starts_with(prefix));
        ensure!(urls.is_empty(), "requests outside of {prefix}: {urls:?}");
        Ok(())
    }

    /// Writes the whole page to a PNG file in `docs/`.
    pub(super) async fn save_picture(&self, name: &str) -> Result<()> {
        let height = self.run("return document.body.offsetHeight").await?;
        let clip = json!({ "x": 0, "y": 0, "width": DESKTOP_WIDTH, "height": height, "scale": 1 });
        let picture =
            self.devtools("Page.captureScreenshot", json!({ "clip": clip, "captureBeyondViewport": true })).await?;
        let path = mizuya_e2e::source_tree().join("docs").join(name);
        std::fs::write(&path, BASE64_STANDARD.decode(picture["data"].as_str().context("no screenshot")?)?)?;
        let mut shrink = Command::new("pngquant");
        shrink.args(["--force", "--strip", "--nofs", "--ext", ".png", "128"]).arg(path);
        run_successfully(shrink, "").await.map(drop)
    }

    async fn devtools(&self, method: &str, parameters: Value) -> Result<Value> {
        let body = json!({ "cmd": method, "params": parameters });
        Ok(self.client.issue_cmd(DriverCommand { path: "goog/cdp/execute", body }).await?)
    }

    async fn log(&self, kind: &str) -> Result<Vec<Value>> {
        let entries = self.client.issue_cmd(DriverCommand { path: "se/log", body: json!({ "type": kind }) }).await?;
        Ok(serde_json::from_value(entries)?)
    }
}
