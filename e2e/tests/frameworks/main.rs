//! Real frameworks from package registries, each in a small program that does what an application does: it caches values, keeps
//! sessions, takes locks and counts requests. Programs named `replay-…` only send the commands of a framework.
//!
//! A program gets the address of the cache. It prints what failed and how many checks passed. All run with a quiet cache, and again
//! while one pod after the other is replaced.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::{run, run_successfully};
use mizuya_e2e::testbed::{Cache, Scenario, scenario};
use mizuya_local_kubernetes::cache_folder;
use serde_json::json;
use std::cell::Cell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(40);
const REPLACEMENT_LIMIT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy)]
enum Language {
    Python,
    Node,
    Php,
    Ruby,
    Go,
    Java,
}

struct Program {
    language: Language,
    /// Where its packages are installed.
    folder: PathBuf,
    name: &'static str,
}

/// The programs, by the names of their files without an ending. Those of Go are one program that gets the name.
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
            "replay-dotnet",
            "replay-gitlab",
            "replay-reports",
        ],
    ),
    (Language::Node, &["cache-manager", "connect-redis", "rate-limiter-flexible", "redlock"]),
    (Language::Php, &["laravel", "symfony"]),
    (Language::Ruby, &["rails"]),
    (Language::Go, &["go-redis-cache", "redsync", "redis-rate"]),
    (Language::Java, &["Spring"]),
];

#[test]
fn frameworks_work_unchanged_also_while_pods_are_replaced() {
    scenario("frameworks", LIMIT, async |scenario| {
        let cache = scenario.cache("frameworks");
        cache.apply(&json!({ "replicas": 3, "memory": { "eviction": "volatile-lru" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let mut programs = Vec::new();
        for (language, names) in PROGRAMS {
            let folder = install(language).await?;
            programs.extend(names.iter().map(|name| Program { language, folder: folder.clone(), name }));
        }

        let mut failed = run_all(scenario, &programs, service).await?;
        // Each side goes on until the other has had its turn: no program runs with a quiet cache, and no pod goes without clients.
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

/// Returns what failed.
async fn run_all(scenario: &Scenario, programs: &[Program], service: SocketAddr) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    for Program { language, folder, name } in programs {
        let mut command = program(*language, folder, name);
        command.args([service.ip().to_string(), service.port().to_string()]);
        command.env("PYTHONDONTWRITEBYTECODE", "1").kill_on_drop(true);
        let output = run(command, "").await?;
        scenario.log(format!("{name}: {}", output.stdout.lines().last().unwrap_or("nothing")));
        if !output.success {
            failed.push(format!("{name}:\n{}{}", output.stdout, output.stderr));
        }
    }
    Ok(failed)
}

fn program(language: Language, folder: &Path, name: &str) -> Command {
    let sources = source_tree().join("e2e/tests/frameworks");
    let with_file = |interpreter: PathBuf, file: PathBuf| {
        let mut command = Command::new(interpreter);
        command.arg(file);
        command
    };
    match language {
        Language::Python => with_file(folder.join("bin/python"), sources.join(format!("python/{name}.py"))),
        Language::Node => with_file("node".into(), folder.join(format!("{name}.mjs"))),
        Language::Php => with_file("php".into(), sources.join(format!("php/{name}.php"))),
        Language::Ruby => with_file("ruby".into(), sources.join(format!("ruby/{name}.rb"))),
        Language::Go => with_file(folder.join("check"), name.into()),
        Language::Java => {
            let mut command = Command::new("java");
            command.arg(format!("@{}", folder.join("arguments").display())).arg(name);
            command
        }
    }
}

/// Downloads the packages of a language to a folder outside of the source tree, which the next run uses again. Those of PHP and Ruby are
/// Debian's, and `make frameworks` installs them.
async fn install(language: Language) -> Result<PathBuf> {
    let sources = source_tree().join("e2e/tests/frameworks");
    let folder = |name: &str| anyhow::Ok(cache_folder()?.join("frameworks").join(name));
    match language {
        Language::Python => {
            let folder = folder("python")?;
            let mut venv = Command::new("python3");
            venv.args(["-m", "venv"]).arg(&folder);
            run_successfully(venv, "").await?;
            let mut pip = Command::new(folder.join("bin/python"));
            pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--requirement"]);
            pip.arg(sources.join("python/requirements.txt"));
            run_successfully(pip, "").await?;
            Ok(folder)
        }
        Language::Node => {
            let folder = folder("node")?;
            std::fs::create_dir_all(&folder)?;
            // Modules are found from where the program is.
            for file in std::fs::read_dir(sources.join("node"))? {
                let file = file?.path();
                std::fs::copy(&file, folder.join(file.file_name().context("a name")?))?;
            }
            let mut npm = Command::new("npm");
            npm.args(["ci", "--silent"]).current_dir(&folder);
            run_successfully(npm, "").await?;
            Ok(folder)
        }
        Language::Go => {
            let folder = folder("go")?;
            let mut go = Command::new("go");
            go.arg("build").arg("-o").arg(folder.join("check")).arg(".").current_dir(sources.join("go"));
            run_successfully(go, "").await?;
            Ok(folder)
        }
        Language::Java => {
            let folder = folder("java")?;
            let classes = folder.join("classes");
            let class_path = folder.join("class-path");
            let mut maven = Command::new("mvn");
            maven.args(["--quiet", "--batch-mode", "compile", "dependency:build-classpath"]);
            maven.arg(format!("-Dclasses={}", classes.display()));
            maven.arg(format!("-Dmdep.outputFile={}", class_path.display()));
            maven.current_dir(sources.join("java"));
            run_successfully(maven, "").await?;
            let libraries = std::fs::read_to_string(class_path)?;
            std::fs::write(folder.join("arguments"), format!("-cp {}:{libraries}", classes.display()))?;
            Ok(folder)
        }
        Language::Php | Language::Ruby => Ok(sources),
    }
}
