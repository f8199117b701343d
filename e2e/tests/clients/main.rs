//! Clients of several languages: the functions of the documentation ([`fetch`]), Olric's Go client ([`olric`]), failed
//! commands in a rolling restart ([`roll`]), subscribers and client-side caches that lose their connection
//! ([`listeners`]), and connections to the Service over TLS while their password and the certificate change.
//! `VIEW=cluster` runs them against caches with `spec.service.redisCluster`.
//!
//! A client that connects over TLS is a small program that gets an address, the CA certificate and the file with its
//! password. It runs commands in new connections and in one that stays open, and appends a byte to a file of its name
//! for each connection. It fails with the first command that fails, and ends when the password is gone.

mod fetch;
mod listeners;
mod olric;
mod roll;

use anyhow::{Context, Result};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Authority, Cache, Scenario, View, Wait, python_with_redis, scenario};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(15);
/// The kubelet updates mounted Secrets after up to 90 s.
const CHANGE_LIMIT: Duration = Duration::from_mins(3);

#[test]
fn clients_notice_no_change_of_password_and_certificate() {
    scenario("clients", LIMIT, async |scenario| {
        let cache = scenario.cache("guarded");
        cache.apply(&json!({ "service": View::chosen()?.service() })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let authority = Authority::new()?;
        let folder = tempfile::tempdir()?;
        std::fs::write(folder.path().join("authority.pem"), authority.pem())?;
        set_password(folder.path(), "first")?;

        scenario.apply_secret("users", json!({ "default": "first" })).await?;
        scenario.apply_secret("certificate", authority.sign(&service.ip().to_string())?).await?;
        let auth = json!({ "secretName": "users", "allowAnonymous": false });
        cache.patch(&json!({ "auth": auth, "tls": { "secretName": "certificate" } })).await?;
        cache.wait_until_ready(LIMIT).await?;

        let python = redis_py(service, folder.path()).await?;
        let java = lettuce(service, folder.path()).await?;
        let changes = async {
            let result = change_credentials(scenario, &cache, &authority, service.ip(), folder.path()).await;
            std::fs::remove_file(folder.path().join("password"))?;
            result
        };
        let clients = (run_successfully(python, ""), run_successfully(java, ""));
        let ((), python, java) = tokio::try_join!(changes, clients.0, clients.1)?;
        println!("redis-py: {}\nLettuce: {}", python.trim(), java.trim());
        Ok(())
    });
}

async fn change_credentials(
    scenario: &Scenario,
    cache: &Cache,
    authority: &Authority,
    service: IpAddr,
    folder: &Path,
) -> Result<()> {
    let change = async |name: &str, data: Value| {
        more_connections(folder).await?;
        let version = scenario.apply_secret(name, data).await?;
        let expected = format!("{name} {version}");
        scenario.log(format!("waiting until every node uses {expected}"));
        let is_used = |condition: &str| condition.split([',', ':']).any(|part| part.trim() == expected);
        let look = |object: &kube::core::DynamicObject| {
            let condition = mizuya_e2e::testbed::cache::condition(object, "CredentialsInSync")?;
            (condition.status == "True" && is_used(&condition.message)).then_some(())
        };
        cache.wait_for("the changed Secret to be in use", CHANGE_LIMIT, look).await
    };
    change("users", json!({ "default": "first\nsecond" })).await?;
    set_password(folder, "second")?;
    change("certificate", authority.sign(&service.to_string())?).await?;
    change("users", json!({ "default": "second" })).await?;
    more_connections(folder).await
}

/// Waits until each client has used 25 more connections.
async fn more_connections(folder: &Path) -> Result<()> {
    let counts = || ["redis-py", "lettuce"].map(|name| folder.join(name).metadata().map_or(0, |file| file.len()));
    let before = counts();
    let look = async || Ok(counts().into_iter().zip(before).all(|(now, before)| now >= before + 25).then_some(()));
    Wait::new("more connections of each client", CHANGE_LIMIT).by_polling(look).await
}

/// Replaces the password file atomically, because the clients read it constantly.
fn set_password(folder: &Path, password: &str) -> Result<()> {
    let new = folder.join("password.new");
    std::fs::write(&new, password)?;
    Ok(std::fs::rename(new, folder.join("password"))?)
}

async fn redis_py(service: SocketAddr, folder: &Path) -> Result<Command> {
    let mut command = Command::new(python_with_redis().await?);
    command.arg(source_tree().join("e2e/tests/clients/redis_py.py"));
    Ok(with_arguments(command, service, folder))
}

/// The client of Spring and of most other Java frameworks.
async fn lettuce(service: SocketAddr, folder: &Path) -> Result<Command> {
    let command = java_program(&source_tree().join("e2e/tests/clients/lettuce"), folder, "LettuceClient").await?;
    Ok(with_arguments(command, service, folder))
}

/// Compiles a Java program. Its classes and its class path go to `folder`.
async fn java_program(sources: &Path, folder: &Path, class: &str) -> Result<Command> {
    let classes = folder.join("classes");
    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "compile", "dependency:build-classpath"]);
    maven.arg(format!("-Dclasses={}", classes.display()));
    maven.arg(format!("-Dmdep.outputFile={}", folder.join("class-path").display()));
    maven.current_dir(sources);
    run_successfully(maven, "").await.context("`apt-get install maven default-jdk-headless` installs it")?;
    let class_path = std::fs::read_to_string(folder.join("class-path"))?;
    let mut command = Command::new("java");
    command.arg("-cp").arg(format!("{}:{class_path}", classes.display())).arg(class);
    Ok(command)
}

fn with_arguments(mut command: Command, service: SocketAddr, folder: &Path) -> Command {
    command.args([service.ip().to_string(), service.port().to_string()]);
    command.args([folder.join("authority.pem"), folder.join("password")]);
    command
}
