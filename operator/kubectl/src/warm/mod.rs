//! `kubectl mizuya warm`.
//!
//! - [`responses`] makes the cache request responses from an HTTP service;
//! - [`rows`] makes the cache load rows from its database.

mod connection;
mod progress;
mod responses;
mod rows;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use hyper::{
    HeaderMap, Uri,
    header::{HeaderName, HeaderValue},
};

use self::{connection::Connection, progress::WarmProgress, rows::Loaded};
use crate::{
    cache::{Cache, CacheName},
    input,
    kubernetes::Kubernetes,
    loaded_keys::LoadedKeys,
    login::LoginFlags,
    output::{self, Format},
    source_cache::SourceFlags,
};

const COPIES_NOTHING: &str = "warm copies no values, but `kubectl mizuya migrate` does";

const EXAMPLES: &str = "Examples:
  kubectl mizuya warm shop --keys keys.txt                    # rows of spec.postgres.loads
  kubectl mizuya warm shop --from shop --from-context europe  # the rows that another cache has
  kubectl mizuya warm pages --origin shop --paths paths.txt   # responses of an HTTP service";

/// Warm a cache before clients need it.
///
/// Makes the cache load rows from its database, or prefetch responses from an origin. Only keys and paths are sent to
/// the cache. To copy values from Redis or from another cache, use migrate.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// Take the keys or paths from this CacheCluster
    #[arg(long, value_name = "CACHE", required_unless_present_any = ["paths", "keys"])]
    from: Option<String>,
    #[command(flatten)]
    source: SourceFlags,
    /// Take only the source's keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "origin")]
    prefix: String,
    /// Prefetch responses from this origin of spec.origins, instead of loading rows
    #[arg(long, value_name = "NAME")]
    origin: Option<String>,
    /// File with the paths to request, one per line; - for standard input [default: the paths cached in the source]
    #[arg(long, value_name = "FILE", requires = "origin", conflicts_with = "from")]
    paths: Option<PathBuf>,
    /// A header that clients send and that is part of the cache key, such as 'X-Forwarded-Proto: https'; repeatable
    #[arg(long = "header", short = 'H', value_name = "HEADER", requires = "origin", value_parser = responses::header)]
    headers: Vec<(HeaderName, HeaderValue)>,
    /// File with keys of spec.postgres.loads to load from the database, one per line; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "origin", "paths", "prefix"])]
    keys: Option<PathBuf>,
    /// Maximum number of keys to load or request per second
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[command(flatten)]
    login: LoginFlags,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?.with_login(&arguments.login);
    let name = cache.id.name.clone();
    let source = match &arguments.from {
        Some(from) => Some(Box::pin(open_source(arguments, from, &cache)).await.context("--from")?),
        None => None,
    };
    if let Some(origin) = &arguments.origin {
        let requested = Box::pin(request_responses(arguments, origin, source, &cache)).await?;
        output::print(format, &requested, |requested| format!("{name}: {requested}\n"))?;
        ensure!(requested.failed == 0, "some requests failed: try again later");
    } else {
        let loaded = Box::pin(load_rows(arguments, source, cache)).await?;
        output::print(format, &loaded, |loaded| format!("{name}: {loaded}\n"))?;
    }
    Ok(())
}

async fn open_source(arguments: &Arguments, from: &str, target: &Cache) -> Result<Connection> {
    ensure!(!from.contains("://"), COPIES_NOTHING);
    Connection::open(arguments.source.find(from, target, &arguments.login).await?).await
}

async fn load_rows(arguments: &Arguments, source: Option<Connection>, cache: Cache) -> Result<Loaded> {
    let templates = LoadedKeys::of(cache.spec())?;
    ensure!(!templates.is_empty(), "{} loads no rows (spec.postgres.loads); {COPIES_NOTHING}", cache.id.name);
    let mut cache = Connection::open(cache).await?;
    if let Some(mut source) = source {
        let progress = WarmProgress::new(arguments.rate, None);
        return rows::load_keys_of(&mut source, &arguments.prefix, &templates, &mut cache, progress).await;
    }
    let keys = rows::keys_in_file(arguments.keys.as_deref().context("--paths needs --origin")?, &templates)?;
    let mut progress = WarmProgress::new(arguments.rate, Some(keys.len() as u64));
    let mut loaded = Loaded::default();
    rows::load(&mut cache, &keys, &mut progress, &mut loaded).await?;
    Ok(loaded)
}

async fn request_responses(
    arguments: &Arguments,
    name: &str,
    source: Option<Connection>,
    cache: &Cache,
) -> Result<responses::Requested> {
    let origins = &cache.spec().origins;
    let Some(origin) = origins.iter().find(|origin| origin.name == name) else {
        let names: Vec<&str> = origins.iter().map(|origin| &origin.name[..]).collect();
        bail!("{} has no origin {name}; it has: {}", cache.id.name, names.join(", "));
    };
    let paths = match (source, &arguments.paths) {
        (Some(mut source), _) => responses::paths_in(&mut source, name).await?,
        (None, Some(file)) => input::read_list(file)?,
        (None, None) => Vec::new(),
    };
    if let Some(path) = paths.iter().find(|path| !path.starts_with('/') || path.parse::<Uri>().is_err()) {
        let file = arguments.paths.as_deref().map_or("--from".to_owned(), input::name);
        bail!("{file}: '{}' is not a path such as /products/7?page=2", path.escape_debug());
    }
    let progress = WarmProgress::new(arguments.rate, Some(paths.len() as u64));
    responses::request(cache, origin, paths, &HeaderMap::from_iter(arguments.headers.clone()), progress).await
}
