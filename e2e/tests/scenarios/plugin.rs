//! `kubectl mizuya`: faults and wasteful clients are found with the plugin alone.

use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::load::connection::{Command as RedisCommand, Connection, Reply, args};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::{Output, built_programs, run, run_successfully};
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_mins(10);
const FIND_LIMIT: Duration = Duration::from_mins(2);
const APP_PASSWORD: &str = "password-of-app";
const OPS_PASSWORD: &str = "password-of-ops";
/// A secret in a pod annotation, which the plugin's report must not contain.
const TOKEN: &str = "token-of-a-sidecar";
const HOT_KEY: &str = "product:bestseller";
const BIG_KEY: &str = "catalog:everything";
const USELESS_PREFIX: &str = "audit:";
const EXPIRING_PREFIX: &str = "quote:";
const SLOW_SCRIPT: &str = "for i = 1, 1e9 do end -- Xk3vT9qLm2Zp8RwB";

#[test]
fn plugin_finds_the_faults_of_a_cache_and_who_uses_it() {
    scenario("plugin", LIMIT, async |scenario| {
        let cache = scenario.cache("shop");
        let auth =
            json!({ "secretName": "users", "permissions": { "default": "~* +@all -@admin", "ops": "~* +@all" } });
        cache
            .apply(&json!({ "auth": auth, "podTemplate": { "metadata": { "annotations": { "token": TOKEN } } } }))
            .await?;
        let refused = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(refused.reason == "ConfigRefused", "{refused:?}");
        let doctor = plugin(scenario, "doctor").await?;
        ensure!(!doctor.success && doctor.stdout.contains("create secret generic users"), "{doctor:?}");
        let top = plugin(scenario, "top").await?;
        ensure!(top.stderr.starts_with("error: no pod is ready") && top.stderr.lines().count() == 1, "{top:?}");

        scenario.apply_secret("users", json!({ "default": APP_PASSWORD, "ops": OPS_PASSWORD })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        cli_and_firewall_work(scenario).await?;
        piped_commands_reach_a_pod_through_a_proxy(scenario).await?;
        completion_knows_the_caches(scenario).await?;
        scenario.log("cli, firewall and completion work");
        let inspect = async {
            top_finds_what_was_planted(scenario).await?;
            top_shows_it_on_a_terminal(scenario).await?;
            scenario.log("top has found what was planted");
            doctor_explains_the_misses(scenario).await?;
            status_has_a_row_for_each_pod(scenario).await?;
            report_has_no_secrets_and_no_keys(scenario).await
        };
        tokio::select! {
            result = inspect => result,
            Err(error) = wasteful_application(&cache) => Err(error),
        }
    });
}

#[test]
fn plugin_reports_values_that_a_single_cache_rejects_while_a_slow_fill_is_stored() {
    scenario("max-cost", LIMIT, async |scenario| {
        let cache = scenario.cache("answers");
        let rules = json!([{ "prefix": "llm:", "fillTimeout": "10m" }]);
        cache.apply(&json!({ "mode": "single", "memory": { "maxMemory": "512Ki" }, "rules": rules })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        let Reply::Array(fetched) = connection.call(&["FETCH", "llm:1"]).await? else {
            bail!("FETCH returns an array")
        };
        let Reply::BulkString(token) = &fetched[2] else { bail!("no token in {fetched:?}") };

        ensure!(connection.call(&["SET", "large", &"x".repeat(600 << 10)]).await.is_err(), "the value was accepted");
        ensure!(connection.get("large").await?.is_none());
        ensure!(connection.call(&["BRPOP", "queue", "2"]).await.is_err(), "BRPOP was accepted");
        // This wait also outlasts the default fill lease, so the `FILL` below depends on the rule's `fillTimeout`.
        let doctor = async || Ok(plugin(scenario, "doctor --interval 6s").await?.stdout);
        wait_for_text(&["ValuesTooLarge", "above 512Ki", "(BRPOP)", "keep a Redis for the queue"], doctor).await?;

        connection.call(&["FILL", "llm:1", str::from_utf8(token)?, "answer"]).await?;
        ensure!(connection.get("llm:1").await?.as_deref() == Some("answer"), "the slow fill was not stored");
        Ok(())
    });
}

async fn plugin(scenario: &Scenario, line: &str) -> Result<Output> {
    let mut words = line.split(' ');
    let mut command = scenario.plugin(words.next().unwrap_or_default())?;
    command.args(words);
    run(command, "").await
}

async fn plugin_json(scenario: &Scenario, line: &str) -> Result<Value> {
    let output = plugin(scenario, &format!("{line} -o json")).await?;
    serde_json::from_str(&output.stdout).with_context(|| format!("{line}: {output:?}"))
}

/// Repeats `read` until its text has all parts.
async fn wait_for_text(parts: &[&str], read: impl AsyncFn() -> Result<String>) -> Result<String> {
    let mut text = String::new();
    let found = Wait::new(&format!("{parts:?}"), FIND_LIMIT)
        .by_polling(async || {
            text = read().await?;
            Ok(parts.iter().all(|part| text.contains(part)).then_some(()))
        })
        .await;
    found.with_context(|| text.clone())?;
    Ok(text)
}

async fn wasteful_application(cache: &Cache) -> Result<Infallible> {
    let mut connection = Connection::open(cache.service_address().await?).await?;
    connection.call(&["AUTH", APP_PASSWORD]).await?;
    connection.call(&["CLIENT", "SETNAME", "storefront"]).await?;
    connection.call(&["SET", BIG_KEY, &"x".repeat(2 << 20)]).await?;
    connection.call(&["SET", HOT_KEY, &"x".repeat(300)]).await?;
    let value = "x".repeat(100);
    let mut rounds = tokio::time::interval(Duration::from_millis(500));
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut first = 0;
    loop {
        rounds.tick().await;
        let commands = (first..first + 100).flat_map(|number| {
            let user = format!("user:{number}");
            let quote = format!("{EXPIRING_PREFIX}{number}");
            [
                args(["SET", &format!("{USELESS_PREFIX}{number}"), &value]),
                args(["SET", &user, &value]),
                args(["GET", &user]),
                args(["GET", &quote]),
                args(["SET", &quote, &value, "PX", "50"]),
                args(["GET", HOT_KEY]),
                args(["GET", HOT_KEY]),
            ]
        });
        connection.exchange(&commands.collect::<Vec<RedisCommand>>(), |_, _| {}).await?;
        // The script ends at its limit of CPU time, so it is slow on every machine. On a busy machine other commands
        // are slow too, and would push a single call out of the slow log.
        if first == 0 {
            connection.exchange(&[args(["EVAL", SLOW_SCRIPT, "1", "stock"])], |_, _| {}).await?;
        }
        first = (first + 100) % 400;
    }
}

async fn cli_and_firewall_work(scenario: &Scenario) -> Result<()> {
    let printed = run(scenario.plugin("cli")?, "select 1\nset greeting \"hello there\"\nincr greeting\nping\n").await?;
    ensure!(
        !printed.success && printed.stdout == "OK\nOK\n" && printed.stderr.starts_with("error: ERR"),
        "{printed:?}"
    );
    let printed = plugin(scenario, "cli shop --database 1 -- get greeting").await?;
    ensure!(printed.stdout == "hello there\n", "{printed:?}");
    ensure!(plugin_json(scenario, "cli shop acl whoami --cache-user ops").await? == "ops");
    let printed = plugin(scenario, "cli --as nobody -- ping").await?;
    ensure!(!printed.success && printed.stderr.contains("User \"nobody\" cannot list"), "{printed:?}");

    let rules = plugin_json(scenario, "firewall").await?;
    let ports = |list: &Value| -> Vec<String> {
        let ports = list.as_array().into_iter().flatten();
        ports.map(|port| format!("{}/{}", port["port"], port["protocol"]).to_lowercase()).collect()
    };
    let in_status = ports(&scenario.cache("shop").object().await?.data["status"]["ports"]);
    ensure!(!in_status.is_empty() && ports(&rules) == in_status, "{rules}");
    Ok(())
}

async fn completion_knows_the_caches(scenario: &Scenario) -> Result<()> {
    let folder = TempDir::new()?;
    for name in ["kubectl-mizuya", "kubectl_complete-mizuya"] {
        std::os::unix::fs::symlink(built_programs()?.join("kubectl-mizuya"), folder.path().join(name))?;
    }
    let complete = async || {
        let mut kubectl =
            scenario.kubernetes.kubectl_command(&["__complete", "mizuya", "top", "-n", &scenario.namespace, "s"]);
        kubectl.env("PATH", folder.path());
        run_successfully(kubectl, "").await
    };
    wait_for_text(&["shop\n:4\n"], complete).await.map(drop)
}

async fn top_finds_what_was_planted(scenario: &Scenario) -> Result<()> {
    let findings = async || {
        let top = plugin_json(scenario, "top --interval 1s --unmask").await?;
        let items = |list: &str| top[list].as_array().into_iter().flatten();
        let useless: Vec<&Value> =
            items("prefixes").filter(|it| it["waste"] == "NeverRead").map(|it| &it["prefix"]).collect();
        let found = json!({
            "hot": top["hotKeys"][0]["key"],
            "big": top["bigKeys"][0]["key"],
            "useless": useless,
            "slow": items("slowLog").any(|command| command["args"][1] == SLOW_SCRIPT),
            "pods": items("pods").count(),
            "rates": top["total"]["commandsPerSecond"].as_f64() > Some(0.0) && top["total"]["p99Micros"].is_number(),
        });
        Ok(format!("{found}\n{top}"))
    };
    let expected =
        json!({ "hot": HOT_KEY, "big": BIG_KEY, "useless": [USELESS_PREFIX], "slow": true, "pods": 3, "rates": true });
    wait_for_text(&[&expected.to_string()], findings).await?;
    let masked = plugin_json(scenario, "top --interval 1s").await?.to_string();
    ensure!(masked.contains("do end -- Xk3v…") && !masked.contains(SLOW_SCRIPT), "{masked}");

    let refused = plugin(scenario, "top --interval 1s --cache-user default").await?.stdout;
    ensure!(
        refused.contains("may not run ACTIVITY") && refused.contains("shop-2") && !refused.contains(HOT_KEY),
        "{refused}"
    );
    Ok(())
}

/// A private tmux server, which is killed on drop.
struct Tmux(TempDir);

impl Tmux {
    fn command(&self) -> std::process::Command {
        let mut tmux = std::process::Command::new("tmux");
        tmux.args(["-u", "-f", "/dev/null", "-S"]).arg(self.0.path().join("socket")).env_remove("NO_COLOR");
        tmux
    }

    async fn run(&self, arguments: &[&str]) -> Result<String> {
        let mut tmux = Command::from(self.command());
        tmux.args(arguments);
        run_successfully(tmux, "").await
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        let _ = self.command().arg("kill-server").output();
    }
}

/// With `TOP_SCREEN=FILE`, also saves the screen for `make picture-top`.
async fn top_shows_it_on_a_terminal(scenario: &Scenario) -> Result<()> {
    let tmux = Tmux(TempDir::new()?);
    let plugin = format!(
        "'{}' --kubeconfig '{}' -n {}",
        built_programs()?.join("kubectl-mizuya").display(),
        scenario.kubernetes.kubeconfig().display(),
        scenario.namespace
    );
    let script = format!("{plugin} top --interval 1s && {plugin} cli; cat");
    tmux.run(&["new-session", "-d", "-x", "120", "-y", "32", &script]).await?;
    let screen = async || tmux.run(&["capture-pane", "-p"]).await;
    let parts =
        [HOT_KEY, BIG_KEY, USELESS_PREFIX, "never read", "TTL too short", "EVAL for", "storefront", "shop-2", "│get "];
    wait_for_text(&parts, screen).await?;
    if let Some(file) = std::env::var_os("TOP_SCREEN") {
        std::fs::write(file, tmux.run(&["capture-pane", "-p", "-e"]).await?)?;
    }
    tmux.run(&["send-keys", "q"]).await?;
    wait_for_text(&["shop>"], screen).await?;
    tmux.run(&["send-keys", &format!("strlen {HOT_KEY}"), "Enter"]).await?;
    wait_for_text(&["(integer) 300"], screen).await.map(drop)
}

async fn doctor_explains_the_misses(scenario: &Scenario) -> Result<()> {
    let mut connection = Connection::open(scenario.cache("shop").service_address().await?).await?;
    connection.call(&["AUTH", APP_PASSWORD]).await?;
    if connection.call(&["SET", "video", &"x".repeat(65 << 20)]).await.is_ok() {
        bail!("an oversized value was accepted");
    }
    let parts =
        [&format!("TtlTooShort ({EXPIRING_PREFIX})"), &format!("NeverRead ({USELESS_PREFIX})"), "ValuesTooLarge"];
    wait_for_text(&parts, async || Ok(plugin(scenario, "doctor --interval 1s").await?.stdout)).await.map(drop)
}

/// Uses a kubeconfig whose server only the proxy can reach.
async fn piped_commands_reach_a_pod_through_a_proxy(scenario: &Scenario) -> Result<()> {
    let kubeconfig = scenario.kubectl(&["config", "view", "--minify", "--flatten", "-o", "json"]).await?;
    let mut kubeconfig: Value = serde_json::from_str(&kubeconfig)?;
    let cluster = &mut kubeconfig["clusters"][0]["cluster"];
    let server: url::Url = cluster["server"].as_str().context("the kubeconfig has no server")?.parse()?;
    cluster["server"] = json!("https://api.invalid");
    cluster["tls-server-name"] = json!(server.host_str());
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, kubeconfig.to_string())?;
    let proxy = TcpListener::bind("127.0.0.1:0").await?;
    let mut cli = scenario.plugin("cli")?;
    cli.env("KUBECONFIG", file.path()).env("HTTPS_PROXY", proxy.local_addr()?.to_string()).env("NO_PROXY", ".svc");
    let output = tokio::select! {
        output = run(cli, "\u{feff}echo first\r\necho second\r\n") => output?,
        Err(error) = serve_tunnels(proxy, &server) => return Err(error),
    };
    ensure!(output.success && output.stdout.lines().eq(["first", "second"]), "{output:?}");

    let utf16: Vec<u8> = "\u{feff}echo café\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&file, utf16)?;
    let output = scenario.plugin("cli")?.stdin(file.reopen()?).output().await?;
    ensure!(output.stdout == "café\n".as_bytes(), "{output:?}");
    Ok(())
}

/// Answers each `CONNECT` with a tunnel to `server`.
async fn serve_tunnels(proxy: TcpListener, server: &url::Url) -> Result<Infallible> {
    let mut tunnels = JoinSet::new();
    loop {
        let mut client = BufReader::new(proxy.accept().await?.0);
        while client.read_line(&mut String::new()).await? > "\r\n".len() {}
        let mut server = TcpStream::connect(&*server.socket_addrs(|| None)?).await?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        tunnels.spawn(async move { copy_bidirectional(&mut client, &mut server).await });
    }
}

async fn status_has_a_row_for_each_pod(scenario: &Scenario) -> Result<()> {
    let status = plugin_json(scenario, "status").await?;
    let has_keys = |ordinal: usize| status["pods"][ordinal]["usage"]["keys"].as_u64() > Some(0);
    ensure!((0..3).all(has_keys), "{status}");
    let peers = [0, 1, 2].map(|ordinal| format!("shop-{ordinal}.shop-peers.{}.svc:3322", scenario.namespace));
    ensure!(status["peers"] == json!(peers), "{status}");
    ensure!(["read", "write", "members"].map(|name| &status["quorum"][name]) == [1, 1, 2], "{status}");
    let text = plugin(scenario, "status").await?.stdout;
    ensure!(text.contains("password required") && text.contains("shop-2") && !text.contains('\x1b'), "{text}");
    Ok(())
}

async fn report_has_no_secrets_and_no_keys(scenario: &Scenario) -> Result<()> {
    let folder = TempDir::new()?;
    let file = folder.path().join("report.tar.gz");
    let summary = plugin_json(scenario, &format!("report --file {}", file.display())).await?;
    ensure!(summary["missing"] == json!([]), "{summary}");
    let mut tar = Command::new("tar");
    tar.arg("-xzOf").arg(file);
    let text = run_successfully(tar, "").await?;
    for wanted in [
        "kind: CacheCluster",
        "kind: StatefulSet",
        "recentHits:",
        "cluster=shop",
        r#""level":"INFO""#,
        "token: '[removed]'",
    ] {
        ensure!(text.contains(wanted), "the report lacks {wanted}");
    }
    for private in [APP_PASSWORD, OPS_PASSWORD, TOKEN, HOT_KEY, BIG_KEY, USELESS_PREFIX, SLOW_SCRIPT, "PRIVATE KEY"] {
        ensure!(!text.contains(private), "the report has {private}");
    }
    Ok(())
}
