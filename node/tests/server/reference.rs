//! The Redis that replies are compared with: conda-forge's Redis 8, or Debian's 7.0 on a machine without `micromamba`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use crate::differential::Redis;

const PACKAGE: &str = "redis-server=8.8";

static REDIS_8: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("redis-8.8");
    let program = folder.join("bin/redis-server");
    if !program.exists() {
        let mut install = Command::new("micromamba");
        install.args([
            "create",
            "--yes",
            "--quiet",
            "--override-channels",
            "--channel",
            "conda-forge",
            PACKAGE,
            "--prefix",
        ]);
        install.arg(&folder).output().ok()?;
    }
    program.exists().then_some(program)
});

pub fn redis() -> Redis {
    Redis::start(REDIS_8.as_deref().unwrap_or(Path::new("redis-server")))
}

/// Starts Redis 8. If it is unavailable, prints that `test` is skipped and returns `None`.
pub fn redis_8(test: &str) -> Option<Redis> {
    if REDIS_8.is_none() {
        eprintln!("skipped, because it needs Redis 8 from micromamba: {test}");
    }
    REDIS_8.as_ref().map(Redis::start)
}
