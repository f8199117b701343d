//! Tests the documentation's example functions with `FETCH` and `FILL`, in several languages.

use super::{java_program, run_successfully};
use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{View, scenario};
use serde_json::json;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(10);

/// A test program in `fetch/`, and the file from which it loads the example function.
struct Program {
    language: &'static str,
    example: &'static str,
    /// The file's text before and after the function.
    around: [&'static str; 2],
}

const PROGRAMS: [Program; 4] = [
    Program {
        language: "go",
        example: "go/example.go",
        around: [
            "package main\n\nimport (\n\t\"context\"\n\t\"time\"\n\n\t\"github.com/redis/go-redis/v9\"\n)\n\n",
            "",
        ],
    },
    Program { language: "js", example: "node/example.mjs", around: ["export ", ""] },
    Program {
        language: "java",
        example: "java/src/main/java/Example.java",
        around: [
            "import java.util.List;\nimport java.util.concurrent.Callable;\nimport redis.clients.jedis.Jedis;\n\
             import redis.clients.jedis.commands.ProtocolCommand;\nimport redis.clients.jedis.util.SafeEncoder;\n\n\
             final class Example {\n",
            "}\n",
        ],
    },
    Program { language: "ruby", example: "ruby/example.rb", around: ["", ""] },
];

#[test]
fn clients_ask_the_database_once_with_the_documented_functions() {
    scenario("documented", LIMIT, async |scenario| {
        let cache = scenario.cache("documented");
        cache.apply(&json!({ "service": View::chosen()?.service() })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let service = cache.service_address().await?;
        let page = std::fs::read_to_string(source_tree().join("docs/fetch-examples.md"))?;
        for program in &PROGRAMS {
            let folder = tempfile::tempdir()?;
            copy(&source_tree().join("e2e/tests/clients/fetch"), folder.path())?;
            let function = page.split(&format!("```{}\n", program.language)).nth(1);
            let function = function.and_then(|rest| rest.split("```").next()).context("the function")?;
            let [before, after] = program.around;
            std::fs::write(folder.path().join(program.example), format!("{before}{function}{after}"))?;
            let mut command = start(program.language, folder.path()).await?;
            command.args([service.ip().to_string(), service.port().to_string()]);
            let queries = run_successfully(command, "")
                .await
                .with_context(|| format!("{} (ruby needs the package ruby-redis)", program.language))?;
            scenario.log(format!("{}: {}", program.language, queries.trim().replace('\n', ", ")));
            ensure!(queries.lines().count() == 2, "60 readers of two rows asked for {queries}");
        }
        Ok(())
    });
}

async fn start(language: &str, folder: &Path) -> Result<Command> {
    let command = |program: &str, args: &[&str], part: &str| {
        let mut command = Command::new(program);
        command.args(args).current_dir(folder.join(part));
        command
    };
    match language {
        "go" => Ok(command("go", &["run", "."], "go")),
        "js" => {
            run_successfully(command("npm", &["ci", "--silent"], "node"), "").await?;
            Ok(command("node", &["main.mjs"], "node"))
        }
        "java" => java_program(&folder.join("java"), folder, "FetchClient").await,
        _ => Ok(command("ruby", &["main.rb"], "ruby")),
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let path = entry?.path();
        let target = to.join(path.file_name().context("a name")?);
        if path.is_dir() {
            copy(&path, &target)?;
        } else {
            std::fs::copy(&path, &target)?;
        }
    }
    Ok(())
}
