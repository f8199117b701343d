//! Passwords, permissions and TLS for clients, from the `CacheCluster` to Redis' own client.

use anyhow::{Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::cache::secrets::certificate_in;
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_e2e::testbed::{Authority, Cache, Scenario, Wait, scenario};
use mizuya_wire::admin::MemberState;
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(8);
/// The kubelet updates mounted Secrets after up to 90 s.
const CHANGE_LIMIT: Duration = Duration::from_mins(3);
/// The password `first`, as `ACL LIST` prints it.
const HASH_OF_FIRST: &str = "a7937b64b8caa58f03721bb6bacf5c78cb235febe0e70b1b84cd99541461a08e";

#[test]
fn access_needs_tls_and_a_password_and_both_change_without_a_restart() {
    scenario("access", LIMIT, async |scenario| {
        let cache = scenario.cache("guarded");
        let spec = json!({
            "auth": { "secretName": "users", "permissions": {
                "default": format!("user default on sanitize-payload #{HASH_OF_FIRST} ~* &* +@all"),
                "shopp": "~shop:* +@read +@write -@dangerous",
            } },
            "tls": { "secretName": "certificate" },
        });
        cache.apply(&spec).await?;
        let stalled = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(stalled.message.contains("the Secret users does not exist: create it"), "{}", stalled.message);

        let folder = tempfile::tempdir()?;
        set_users(scenario, "first", "second").await?;
        let issuer = Authority::new()?;
        let mut certificate = issuer.sign("guarded")?;
        certificate["ca.crt"] = json!(issuer.pem());
        scenario.apply_secret("certificate", certificate).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let expires_at = certificate_in(&cache.secret_files("certificate").await?, "tls.crt")?.expires_at;
        ensure!(cache.expiry_metric(&cache.pod(0), "client").await? == expires_at, "the metric has another expiry");
        let differ = cache.wait_for_condition("Degraded", "True", READY_LIMIT).await?;
        for text in ["has no rules for them: shop.", "auth.permissions names shopp"] {
            ensure!(differ.message.contains(text), "{}", differ.message);
        }
        let authority = folder.path().join("authority.pem");
        std::fs::write(&authority, issuer.pem())?;
        let service = cache.service_address().await?;
        let call = async |user: &str, args: &[&str]| call(service, Some(&authority), user, args).await;
        let refused = call("shop:second", &["SET", "shop:1", "1"]).await?;
        ensure!(refused.contains("NOPERM"), "a user whose permissions have another name: {refused}");
        let shop = json!({ "shop": "~shop:* +@read +@write -@dangerous", "shopp": null });
        cache.patch(&json!({ "auth": { "permissions": shop } })).await?;
        cache.wait_for_condition("Degraded", "False", READY_LIMIT).await?;
        let look = async || {
            for address in cache.pod_addresses().await? {
                let reply = self::call(address, Some(&authority), "shop:second", &["SET", "shop:1", "1"]).await?;
                if reply.trim() != "OK" {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        };
        Wait::new("every pod to have the permissions of shop", CHANGE_LIMIT).by_polling(look).await?;
        for (user, args, reply) in [
            ("default:first", &["SET", "a", "1"][..], "OK"),
            ("shop:second", &["SET", "shop:1", "1"], "OK"),
            ("shop:second", &["GET", "a"], "NOPERM"),
            ("shop:second", &["FLUSHALL"], "NOPERM"),
            ("default:second", &["GET", "a"], "WRONGPASS"),
            ("", &["GET", "a"], "NOAUTH"),
        ] {
            let found = call(user, args).await?;
            ensure!(found.contains(reply), "{user} {args:?}: {found} instead of {reply}");
        }
        let plain = self::call(service, None, "default:first", &["PING"]).await?;
        ensure!(plain.contains("accepts only TLS connections"), "{plain}");

        has_a_wrong_key_for_a_while(scenario, &cache, &issuer, &authority).await?;

        let pods = cache.pod_uids().await?;
        set_users(scenario, "first\nthird", "second").await?;
        wait_for_password(&cache, &authority, "third").await?;
        cache.wait_for_condition("CredentialsInSync", "True", CHANGE_LIMIT).await?;
        ensure!(call("default:first", &["GET", "a"]).await?.trim() == "1", "the old password is still valid");
        // Permissions and limits are a part of the CacheCluster.
        let limits = json!({ "maxConnections": 500, "idleTimeout": "70s", "commandsPerSecond": { "shop": 10_000 } });
        cache
            .patch(&json!({ "auth": { "permissions": { "shop": "~* &shop:* +@all" } }, "clientLimits": limits }))
            .await?;
        let changed = Instant::now();
        cache.wait_until_ready(CHANGE_LIMIT).await?;
        scenario.log(format!("new permissions and limits are in use after {:.1} s", changed.elapsed().as_secs_f64()));
        for address in cache.pod_addresses().await? {
            let found = self::call(address, Some(&authority), "shop:second", &["GET", "a"]).await?;
            ensure!(found.trim() == "1", "Ready, but {address} has the former permissions: {found}");
            // `maxclients` is the sum of the three nodes.
            for (name, value) in [("maxclients", "1500"), ("timeout", "70")] {
                let found = self::call(address, Some(&authority), "default:third", &["CONFIG", "GET", name]).await?;
                ensure!(found.contains(value), "Ready, but {address} has the former limits: {found}");
            }
        }
        limits_channels(&cache, &authority).await?;
        needs_client_certificate(&cache, &issuer, &authority).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        Ok(())
    });
}

/// Checks on every pod that the rule `&shop:*` allows these channels and no others.
async fn limits_channels(cache: &Cache, authority: &Path) -> Result<()> {
    for address in cache.pod_addresses().await? {
        let allowed = call(address, Some(authority), "shop:second", &["PUBLISH", "shop:prices", "1"]).await?;
        ensure!(allowed.trim() == "0", "{address} refuses a channel of the user: {allowed}");
        let script = "return redis.call('PUBLISH', 'orders', '1')";
        for args in
            [&["PUBLISH", "orders", "1"][..], &["SUBSCRIBE", "orders"], &["PSUBSCRIBE", "*"], &["EVAL", script, "0"]]
        {
            // `-e` makes redis-cli exit on an error reply. It would otherwise wait for messages.
            let found = call(address, Some(authority), "shop:second", &[&["-e"], args].concat()).await?;
            ensure!(found.contains("channel") && found.contains("permissions"), "{address} {args:?}: {found}");
        }
    }
    Ok(())
}

/// Applies a `tls.key` that doesn't match its certificate. The status reports the mismatch, running pods keep the
/// previous certificate, and a pod that starts meanwhile still holds replicas for the others.
async fn has_a_wrong_key_for_a_while(
    scenario: &Scenario,
    cache: &Cache,
    issuer: &Authority,
    authority: &Path,
) -> Result<()> {
    let mut certificate = issuer.sign("guarded")?;
    certificate["ca.crt"] = json!(issuer.pem());
    let mut wrong = certificate.clone();
    wrong["tls.key"] = issuer.sign("guarded")?["tls.key"].clone();
    scenario.apply_secret("certificate", wrong).await?;
    let stalled = cache.wait_for_condition("Stalled", "True", CHANGE_LIMIT).await?;
    ensure!(stalled.message.contains("tls.key does not match tls.crt"), "{}", stalled.message);
    let running = cache.pod(0);
    // Any update of the pod makes the kubelet refresh its mounted Secrets immediately.
    scenario.kubectl(&["annotate", "pod", &running, "example.com/changed=yes"]).await?;
    let look = async || Ok(scenario.kubectl(&["logs", &running]).await?.contains("keeping the previous").then_some(()));
    Wait::new("a node to see the wrong key", CHANGE_LIMIT).by_polling(look).await?;
    let reply = call(cache.pod_addresses().await?[0], Some(authority), "default:first", &["PING"]).await?;
    ensure!(reply.trim() == "PONG", "{running} has not kept the old certificate: {reply}");
    let restarted = cache.pod(2);
    scenario.kubectl(&["delete", "pod", &restarted]).await?;
    let keeps_copies = async || {
        let Ok(status) = cache.node_status(&restarted).await else { return Ok(None) };
        let replicas = status.totals.unwrap_or_default().replica_keys;
        let explains = status.not_ready_because.contains("clients can't connect");
        Ok((status.state() == MemberState::Active && explains).then_some(replicas))
    };
    let copies = Wait::new("the pod to be a member without clients", READY_LIMIT).by_polling(keeps_copies).await?;
    scenario.log(format!("{restarted} has copies of {copies} keys, and lets no client in"));
    scenario.apply_secret("certificate", certificate).await?;
    cache.wait_until_ready(CHANGE_LIMIT).await
}

#[test]
fn access_that_is_optional_can_be_turned_off_without_an_error() {
    scenario("access-off", LIMIT, async |scenario| {
        let cache = scenario.cache("opened");
        let spec = json!({ "auth": { "allowAnonymous": true }, "tls": { "mode": "optional" } });
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        scenario.log("the cache becomes an older one, which is open without auth");
        scenario.kubectl(&["delete", "cc", "opened", "--cascade=orphan"]).await?;
        scenario.kubectl(&["annotate", "configmap", "opened-settings", "cache.mizuya.dev/default-password-"]).await?;
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        let first_replaced = cache.pod(2);
        let uid = cache.pod_uid(&first_replaced).await?;
        cache.patch(&json!({ "auth": null, "tls": null })).await?;
        cache.wait_for_replacement(&first_replaced, &uid, READY_LIMIT).await?;
        let binding = cache.secret_files("opened-connection").await?;
        ensure!(binding["uri"].starts_with(b"redis://opened."), "the new pod rejects what the Secret says");
        cache.wait_until_ready(LIMIT).await?;
        load.finish(&cache).await?.require_no_errors()
    });
}

#[test]
fn access_needs_a_password_unless_the_settings_are_those_of_an_older_cache() {
    scenario("default-password", LIMIT, async |scenario| {
        let cache = scenario.cache("plain");
        let spec = json!({ "replicas": 1, "auth": null });
        cache.apply(&spec).await?;
        let needs_password = async || {
            cache.wait_until_ready(READY_LIMIT).await?;
            let reply = Connection::open(cache.pod_addresses().await?[0]).await?.call(&["DBSIZE"]).await;
            let doctor = run_successfully(scenario.plugin("doctor")?, "").await?;
            let is_refused = format!("{reply:?}").contains("NOAUTH");
            ensure!(doctor.contains("NoPassword") != is_refused, "{reply:?}, but {doctor}");
            anyhow::Ok(is_refused)
        };
        let lose_settings = async || {
            let pods = cache.pod_uids().await?;
            scenario.kubectl(&["delete", "configmap", "plain-settings"]).await?;
            scenario.kubectl(&["wait", "--for=create", "configmap/plain-settings", "--timeout=1m"]).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            ensure!(cache.pod_uids().await? == pods, "the pod was replaced");
            Ok(())
        };
        ensure!(needs_password().await?);
        lose_settings().await?;
        ensure!(needs_password().await?);
        cache.log_in(cache.pod_addresses().await?[0]).await?.call(&["DBSIZE"]).await?;

        let uid = cache.pod_uid("plain-0").await?;
        scenario.kubectl(&["delete", "cc", "plain", "--cascade=orphan"]).await?;
        scenario.kubectl(&["annotate", "configmap", "plain-settings", "cache.mizuya.dev/default-password-"]).await?;
        cache.apply(&spec).await?;
        cache.wait_for_replacement("plain-0", &uid, READY_LIMIT).await?;
        cache.wait_for_recovery(1, READY_LIMIT).await?;
        ensure!(!needs_password().await?);
        lose_settings().await?;
        ensure!(!needs_password().await? && cache.password().await?.is_none());
        Ok(())
    });
}

#[test]
fn access_with_a_secret_that_has_a_username_and_a_password_is_one_login() {
    scenario("login", LIMIT, async |scenario| {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "login" }, "type": "kubernetes.io/basic-auth",
            "stringData": { "username": "shop", "password": "second" },
        });
        scenario.apply(&secret.to_string()).await?;
        let cache = scenario.cache("guarded");
        // If a TLS Secret were accepted as the users' Secret, the first line of each PEM file would become a password.
        scenario.apply_secret("certificate", Authority::new()?.sign("guarded")?).await?;
        cache.apply(&json!({ "replicas": 1, "auth": { "secretName": "certificate" } })).await?;
        let stalled = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(stalled.message.contains("has a certificate or private key in tls.crt"), "{}", stalled.message);
        cache.apply(&json!({ "replicas": 1, "auth": { "secretName": "login" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        for (user, reply) in [("shop:second", "PONG"), ("username:shop", "WRONGPASS"), ("password:second", "WRONGPASS")]
        {
            let found = call(service, None, user, &["PING"]).await?;
            ensure!(found.contains(reply), "{user}: {found} instead of {reply}");
        }
        Ok(())
    });
}

/// Enables `requireClientCertificate`, and checks that every pod requires a client certificate from this issuer.
async fn needs_client_certificate(cache: &Cache, issuer: &Authority, authority: &Path) -> Result<()> {
    cache.patch(&json!({ "tls": { "requireClientCertificate": true } })).await?;
    let folder = tempfile::tempdir()?;
    let certificate = issuer.sign("client")?;
    let mut options = Vec::new();
    for (option, name) in [("--cert", "tls.crt"), ("--key", "tls.key")] {
        let file = folder.path().join(name);
        std::fs::write(&file, certificate[name].as_str().unwrap_or_default())?;
        options.extend([option.to_owned(), file.display().to_string()]);
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let look = async || {
        for address in cache.pod_addresses().await? {
            let with = call(address, Some(authority), "default:third", &[&options[..], &["PING"]].concat()).await?;
            ensure!(with.trim() == "PONG", "with a certificate: {with}");
            if call(address, Some(authority), "default:third", &["PING"]).await?.trim() == "PONG" {
                return Ok(None);
            }
        }
        Ok(Some(()))
    };
    Wait::new("every pod to refuse clients without a certificate", CHANGE_LIMIT).by_polling(look).await
}

async fn set_users(scenario: &Scenario, default: &str, shop: &str) -> Result<()> {
    scenario.apply_secret("users", json!({ "default": default, "shop": shop })).await.map(drop)
}

async fn wait_for_password(cache: &Cache, authority: &Path, password: &str) -> Result<()> {
    let user = format!("default:{password}");
    let look = async || {
        for address in cache.pod_addresses().await? {
            if call(address, Some(authority), &user, &["PING"]).await?.trim() != "PONG" {
                return Ok(None);
            }
        }
        Ok(Some(()))
    };
    Wait::new("every pod to accept the new password", CHANGE_LIMIT).by_polling(look).await
}

/// `user` is a name and a password, or empty.
async fn call(address: SocketAddr, authority: Option<&Path>, user: &str, args: &[&str]) -> Result<String> {
    let mut command = Command::new("redis-cli");
    command.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string(), "--no-auth-warning"]);
    if let Some(authority) = authority {
        command.args(["--tls", "--sni", "guarded", "--cacert"]).arg(authority);
    }
    if let Some((name, password)) = user.split_once(':') {
        command.args(["--user", name, "--pass", password]);
    }
    command.args(args);
    let output = run(command, "").await?;
    Ok(output.stdout + &output.stderr)
}
