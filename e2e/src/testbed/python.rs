//! A Python environment with redis-py and Django.

use super::program::run_successfully;
use anyhow::Result;
use mizuya_local_kubernetes::cache_folder;
use std::path::PathBuf;
use tokio::process::Command;

const PACKAGES: [&str; 2] = ["redis==8.2.1", "django==6.1.4"];

/// A Python with redis-py and Django in a virtual environment, which is cached for the next run.
pub async fn python_with_redis() -> Result<PathBuf> {
    let folder = cache_folder()?.join(format!("python-{}", PACKAGES.join("-")));
    let python = folder.join("bin/python");
    if !folder.join("complete").exists() {
        let mut venv = Command::new("python3");
        venv.args(["-m", "venv", "--clear"]).arg(&folder);
        run_successfully(venv, "").await?;
        let mut pip = Command::new(&python);
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]).args(PACKAGES);
        run_successfully(pip, "").await?;
        std::fs::write(folder.join("complete"), "")?;
    }
    Ok(python)
}
