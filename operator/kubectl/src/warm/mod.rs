//! `kubectl mizuya warm`.
//!
//! - [`entries`] and [`collections`] copy keys from another cache, or from a Redis server;
//! - [`responses`] makes the cache request responses from an HTTP service;
//! - [`rows`] makes the cache load rows from its database.

mod collections;
mod connection;
mod entries;
mod progress;
mod responses;
mod rows;

use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use hyper::Uri;
use mizuya_wire::settings::Origin;
use redis::{Client, IntoConnectionInfo, ProtocolVersion, RedisError};

use self::{
    connection::{Connection, Server},
    entries::{Copier, CopyOutcome, Options},
    progress::WarmProgress,
    rows::{Loaded, LoadedKeys},
};
use crate::{
    cache::{Cache, CacheName},
    kubernetes::{Kubernetes, duration},
    login::LoginFlags,
    output::{self, Format},
    snapshot::max_value_bytes,
};

/// The variable that `redis-cli` uses too. It keeps the password out of the arguments.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const CACHE_DATABASES: u32 = 16;
/// Highest database number to probe in the source.
const MAX_SOURCE_DATABASES: u32 = 256;

const EXAMPLES: &str = "Examples:
  kubectl mizuya warm sessions --from redis://redis.example.com:6379     # all databases
  kubectl mizuya warm sessions --from redis://redis.example.com:6379/1   # only database 1
  kubectl mizuya warm pages --from pages --from-context europe --prefix page: --max-ttl 10m
  kubectl mizuya warm pages --origin shop --paths paths.txt
  kubectl mizuya warm shop --keys keys.txt                               # rows of spec.postgres.loads";

/// Warm a cache before clients need it.
///
/// Copies strings, hashes, sets, sorted sets and lists with their TTLs, each into the database that it came from, or
/// prefetches responses from an origin. Keys of spec.postgres.loads are never copied: the cache loads them from its own
/// database. Existing keys are not changed, so an interrupted run can be repeated.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// Source of the keys: another CacheCluster, or a Redis server
    ///
    /// Name a server by its URL, such as `redis://redis.example.com:6379`. Its password is read from the environment
    /// variable `REDISCLI_AUTH`.
    #[arg(long, value_name = "CACHE|URL", required_unless_present_any = ["paths", "keys"])]
    from: Option<String>,
    /// Namespace of the source CacheCluster [default: the target's]
    #[arg(long, value_name = "NAMESPACE", requires = "from")]
    from_namespace: Option<String>,
    /// Kubeconfig context of the source CacheCluster [default: the target's]
    #[arg(long, value_name = "CONTEXT", requires = "from")]
    from_context: Option<String>,
    /// User to log in as on the source CacheCluster
    #[arg(long, value_name = "USER", requires = "from")]
    from_user: Option<String>,
    /// Copy only this database [default: the one in the URL, or all]
    #[arg(long, value_name = "NUMBER", conflicts_with = "origin")]
    database: Option<u32>,
    /// Copy only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "origin")]
    prefix: String,
    /// Cap the TTL of copied entries, such as 10m, because later changes in the source don't reach this cache
    #[arg(long, value_parser = duration, value_name = "TIME", conflicts_with = "origin")]
    max_ttl: Option<Duration>,
    /// Prefetch responses from this origin of spec.origins, instead of copying entries
    #[arg(long, value_name = "NAME")]
    origin: Option<String>,
    /// File with the paths to request, one per line [default: the paths cached in the source]
    #[arg(long, value_name = "FILE", requires = "origin", conflicts_with = "from")]
    paths: Option<PathBuf>,
    /// File with keys of spec.postgres.loads to load from the database, one per line; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "origin", "paths", "database", "prefix", "max_ttl"])]
    keys: Option<PathBuf>,
    /// Maximum number of keys to copy or request per second
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[command(flatten)]
    login: LoginFlags,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<ExitCode> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?.with_login(&arguments.login);
    let name = cache.id.name.clone();
    let source = match &arguments.from {
        Some(from) => Some(open_source(arguments, from, &cache).await.context("--from")?),
        None => None,
    };
    if let Some(file) = &arguments.keys {
        let keys = LoadedKeys::of(cache.spec())?.read(file)?;
        let mut target = Connection::open(Server::Cache(Box::new(cache))).await?;
        let mut loaded = Loaded::default();
        rows::load(&mut target, &keys, &mut WarmProgress::new(arguments.rate, Some(keys.len() as u64)), &mut loaded)
            .await?;
        output::print(format, &loaded, |loaded| format!("{name}: {loaded}\n"))?;
    } else if let Some(origin) = &arguments.origin {
        let requested = request_responses(arguments, origin, source, &cache).await?;
        output::print(format, &requested, |requested| format!("{name}: {requested}\n"))?;
        ensure!(requested.failed == 0, "some requests failed: try again later");
    } else {
        let copied = copy_entries(arguments, source.context("--paths needs --origin")?, cache).await?;
        output::print(format, &copied, |copied| format!("{name}: {copied}\n"))?;
        ensure!(copied.refused == 0, "not all entries could be copied");
    }
    Ok(ExitCode::SUCCESS)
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
        (None, Some(file)) => {
            let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
            text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
        }
        (None, None) => Vec::new(),
    };
    if let Some(path) = paths.iter().find(|path| !path.starts_with('/') || path.parse::<Uri>().is_err()) {
        bail!("'{path}' is not a path such as /products/7?page=2");
    }
    let progress = WarmProgress::new(arguments.rate, Some(paths.len() as u64));
    responses::request(cache, origin, paths, progress).await
}

async fn copy_entries(arguments: &Arguments, mut source: Connection, cache: Cache) -> Result<CopyOutcome> {
    let in_url = arguments.from.as_deref().and_then(database_in_url);
    ensure!(in_url.is_none() || arguments.database.is_none(), "name the database either in the URL or with --database");
    let databases = count_keys(&mut source, arguments.database.or(in_url)).await.context("--from")?;
    let options = Options {
        prefix: &arguments.prefix,
        // Cached responses depend on the service behind each cache.
        skipped_prefixes: cache.spec().origins.iter().flat_map(|origin| Origin::key_prefixes(&origin.name)).collect(),
        loaded_keys: LoadedKeys::of(cache.spec())?,
        max_ttl: arguments.max_ttl,
        default_ttl: cache.spec().default_ttl.map(Into::into),
        max_value_bytes: max_value_bytes(&cache.stats(&cache.ready_pod().await?).await?),
    };
    let target = Connection::open(Server::Cache(Box::new(cache))).await?;
    let mut progress = WarmProgress::new(arguments.rate, arguments.prefix.is_empty().then(|| databases.values().sum()));
    let mut copier = Copier { source, target, options, result: CopyOutcome::default(), run: rand::random() };
    for (database, keys) in databases {
        if database < CACHE_DATABASES {
            copier.copy_database(database, &mut progress).await?;
        } else {
            copier.result.refuse(keys, format!("they are in database {database}, and a cache has only 0 to 15"));
        }
    }
    Ok(copier.result)
}

/// Counts the keys of each non-empty database. Uses `SELECT`, which unlike `INFO` needs no admin permissions.
async fn count_keys(source: &mut Connection, only: Option<u32>) -> Result<BTreeMap<u32, u64>> {
    let mut databases = BTreeMap::new();
    for database in only.map_or(0..=MAX_SOURCE_DATABASES, |only| only..=only) {
        match source.select(database).await {
            Ok(()) => databases.insert(database, source.keys().await?),
            Err(error) if only.is_some() => return Err(error),
            // The database is out of range, or the server is in cluster mode.
            Err(error) if error.downcast_ref().and_then(RedisError::code) == Some("ERR") => break,
            Err(error) => return Err(error.context("cannot copy all databases; choose one with --database")),
        };
    }
    databases.retain(|_, keys| *keys > 0);
    Ok(databases)
}

fn database_in_url(from: &str) -> Option<u32> {
    redis::parse_redis_url(from)?.path().trim_matches('/').parse().ok()
}

async fn open_source(arguments: &Arguments, from: &str, target: &Cache) -> Result<Connection> {
    if from.contains("://") {
        ensure!(
            arguments.from_namespace.is_none() && arguments.from_context.is_none() && arguments.from_user.is_none(),
            "--from-namespace, --from-context and --from-user are for a CacheCluster; put a server's user into its URL"
        );
        let server = from.into_connection_info()?;
        // `Connection` selects the database, and replies are parsed as RESP2.
        let mut login = server.redis_settings().clone().set_db(0).set_protocol(ProtocolVersion::RESP2);
        if let (None, Ok(password)) = (login.password(), std::env::var(PASSWORD_VARIABLE)) {
            login = login.set_password(password);
        }
        return Connection::open(Server::Redis(Box::new(Client::open(server.set_redis_settings(login))?))).await;
    }
    let mut kubernetes = match &arguments.from_context {
        Some(context) => Kubernetes::connect(&target.kubernetes.flags.for_context(context)).await?,
        None => target.kubernetes.clone(),
    };
    kubernetes.namespace = arguments.from_namespace.clone().unwrap_or_else(|| target.id.namespace.clone());
    let login = LoginFlags { cache_user: arguments.from_user.clone(), ..arguments.login.clone() };
    let source = Cache::find(&kubernetes, Some(from)).await?.with_login(&login);
    ensure!(source.id != target.id, "{from} is both source and target: add --from-namespace or --from-context");
    Connection::open(Server::Cache(Box::new(source))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_url_with_a_path_selects_a_database() {
        let sources =
            ["redis://host:6379", "redis://host/", "redis://host/0", "rediss://user:pw@host:1/12", "sessions"];
        assert_eq!(sources.map(database_in_url), [None, None, Some(0), Some(12), None]);
    }
}
