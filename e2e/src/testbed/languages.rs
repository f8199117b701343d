//! Client programs in several languages, with packages from their registries.

use super::program::run_successfully;
use crate::source_tree;
use anyhow::{Context, Result};
use mizuya_local_kubernetes::cache_folder;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tokio::sync::Mutex;

/// The folders that this process has installed. Parallel tests share them, and reinstalling would remove files in use.
static INSTALLED: Mutex<BTreeSet<PathBuf>> = Mutex::const_new(BTreeSet::new());

/// The language of a client program. Its name in lower case is the folder of the sources.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names say it all")]
pub enum Language {
    Python,
    Node,
    Php,
    Ruby,
    Go,
    Java,
}

/// The programs of one language in a test suite, ready to run.
#[derive(Clone, Debug)]
pub struct Programs {
    language: Language,
    sources: PathBuf,
    /// Holds the packages and the build output. It is outside of the source tree, and later runs reuse it.
    folder: PathBuf,
}

impl Programs {
    /// Downloads the packages and compiles the programs in `e2e/tests/SUITE/LANGUAGE`. The packages of PHP and Ruby are
    /// Debian's, and the Makefile installs them.
    pub async fn install(language: Language, suite: &str) -> Result<Self> {
        let path = Path::new(suite).join(format!("{language:?}").to_lowercase());
        let sources = source_tree().join("e2e/tests").join(&path);
        let folder = cache_folder()?.join(&path);
        std::fs::create_dir_all(&folder)?;
        let mut installed = INSTALLED.lock().await;
        if !installed.contains(&folder) {
            match language {
                Language::Python => install_python(&sources, &folder).await?,
                Language::Node => install_node(&sources, &folder).await?,
                Language::Go => install_go(&sources, &folder).await?,
                Language::Java => install_java(&sources, &folder).await?,
                Language::Php | Language::Ruby => {}
            }
            installed.insert(folder.clone());
        }
        Ok(Self { language, sources, folder })
    }

    /// Returns the command that runs a program with the arguments `HOST PORT`. `name` is the file's stem.
    /// The programs of Go are one binary, which gets the name as its first argument.
    pub fn command(&self, name: &str, address: SocketAddr) -> Command {
        let Self { language, sources, folder } = self;
        let with_argument = |program: PathBuf, argument: PathBuf| {
            let mut command = Command::new(program);
            command.arg(argument);
            command
        };
        let mut command = match language {
            Language::Python => with_argument(folder.join("bin/python"), sources.join(format!("{name}.py"))),
            Language::Node => with_argument("node".into(), folder.join(format!("{name}.mjs"))),
            Language::Php => with_argument("php".into(), sources.join(format!("{name}.php"))),
            Language::Ruby => with_argument("ruby".into(), sources.join(format!("{name}.rb"))),
            Language::Go => with_argument(folder.join("check"), name.into()),
            Language::Java => {
                let mut command = Command::new("java");
                command.arg(format!("@{}", folder.join("arguments").display())).arg(name);
                command
            }
        };
        command.args([address.ip().to_string(), address.port().to_string()]);
        command.env("PYTHONDONTWRITEBYTECODE", "1").kill_on_drop(true);
        command
    }
}

async fn install_python(sources: &Path, folder: &Path) -> Result<()> {
    let mut venv = Command::new("python3");
    venv.args(["-m", "venv"]).arg(folder);
    run_successfully(venv, "").await?;
    let mut pip = Command::new(folder.join("bin/python"));
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--requirement"]);
    pip.arg(sources.join("requirements.txt"));
    run_successfully(pip, "").await.map(drop)
}

async fn install_node(sources: &Path, folder: &Path) -> Result<()> {
    // Node.js resolves modules relative to the program, so the programs are copied next to `node_modules`.
    for file in std::fs::read_dir(sources)? {
        let file = file?.path();
        std::fs::copy(&file, folder.join(file.file_name().context("a name")?))?;
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--silent"]).current_dir(folder);
    run_successfully(npm, "").await.map(drop)
}

async fn install_go(sources: &Path, folder: &Path) -> Result<()> {
    let mut go = Command::new("go");
    go.arg("build").arg("-o").arg(folder.join("check")).arg(".").current_dir(sources);
    run_successfully(go, "").await.map(drop)
}

async fn install_java(sources: &Path, folder: &Path) -> Result<()> {
    let classes = folder.join("classes");
    let class_path = folder.join("class-path");
    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "compile", "dependency:build-classpath"]);
    maven.arg(format!("-Dclasses={}", classes.display()));
    maven.arg(format!("-Dmdep.outputFile={}", class_path.display()));
    maven.current_dir(sources);
    run_successfully(maven, "").await?;
    let libraries = std::fs::read_to_string(class_path)?;
    Ok(std::fs::write(folder.join("arguments"), format!("-cp {}:{libraries}", classes.display()))?)
}
