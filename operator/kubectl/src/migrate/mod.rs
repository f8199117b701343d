//! `kubectl mizuya migrate`: makes a target equal to a source that is in use.
//!
//! The source reports the names of its changed keys through `CLIENT TRACKING … BCAST`, which managed services permit
//! more often than `PSYNC`. Tracking starts first, then a scan copies all keys. A reported key is read again and
//! copied as a whole, or deleted if the source lacks it. One loop does all of this in turn, so an older value never
//! overwrites a newer one. Whenever reports may have been missed, both sides are scanned again.
//!
//! A second scan compares every value and deadline while the writers still run. The target is tracked too, and a key is
//! compared again after each change on either side. So only the last changes are left for the *pause*, in which the
//! writers are stopped. Whatever may hide a change voids the comparison. Its result is the exit status.
//!
//! - [`migration`] is that loop, [`scan`] walks over the keys, and [`pair`] copies or compares some of them.
//! - [`server`], [`service`], [`side`] and [`read`] talk to one of the two servers, and [`console`] to the user.
//! - [`changes`], [`entry`], [`fault`], [`layout`], [`outcome`], [`scope`] and [`switchover`] do no IO.
//! - For `--check`, [`sample`] reads a source, [`footprint`] sizes its keys, and [`forecast`] draws the conclusions.

mod changes;
mod console;
mod entry;
mod fault;
mod footprint;
mod forecast;
mod layout;
mod migration;
mod outcome;
mod pair;
mod read;
mod sample;
mod scan;
mod scope;
mod server;
mod service;
mod side;
mod switchover;

use std::{process::ExitCode, time::Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;

use self::{
    forecast::Forecast,
    migration::Migration,
    pair::Plan,
    sample::Sample,
    scope::{CacheKeys, DatabasePair, Role, Scope},
    server::{Server, TlsFlags},
    service::ForwardedService,
};
use crate::{
    cache::{Cache, CacheName},
    kubernetes::Kubernetes,
    login::LoginFlags,
    output::{self, Format},
    source_cache::SourceFlags,
};

const EXAMPLES: &str = "Examples:
  kubectl mizuya migrate --check --from service/valkey                      # what a migration would need
  kubectl mizuya migrate sessions --from service/valkey                     # through port forwarding
  kubectl mizuya migrate sessions --from redis://redis.example.com:6379     # all databases
  kubectl mizuya migrate sessions --from rediss://redis.example.com:6379/1  # only database 1, with TLS
  kubectl mizuya migrate sessions --to redis://redis.example.com:6379       # back to Redis
  kubectl mizuya migrate sessions --from old-sessions                       # from another cache
  kubectl mizuya migrate --from redis://old:6379 --to redis://new:3320      # without Kubernetes";

/// Move the keys of a running application from Redis to a cache, or back.
///
/// Copies strings, hashes, sets, sorted sets and lists with their TTLs, follows the source's changes, and compares both
/// sides. To switch over, stop the writers and press Enter. The exit status is 0 only if both sides are then equal.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// The source: a URL such as `redis://USER@HOST:6379`, `service/NAME[:PORT]` or a CacheCluster [default: the cache]
    ///
    /// The password for a URL or a Service is read from the environment variable `MIZUYA_FROM_PASSWORD`.
    #[arg(long, value_name = "SERVER", required_unless_present = "to")]
    from: Option<String>,
    /// The target: a URL, or `service/NAME[:PORT]` [default: the cache]
    ///
    /// Its password is read from the environment variable `MIZUYA_TO_PASSWORD`.
    #[arg(long, value_name = "SERVER")]
    to: Option<String>,
    /// Only read the source for at most a minute, and print what a migration needs, with a CacheCluster that fits
    #[arg(long, conflicts_with_all = ["to", "replace", "once"])]
    check: bool,
    #[command(flatten)]
    source: SourceFlags,
    /// Migrate only this database. A number in a URL's path takes precedence for that side [default: all]
    #[arg(long, value_name = "NUMBER")]
    database: Option<u32>,
    /// Migrate only the keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Accept a target that is not empty: overwrite its keys, and delete those that the source lacks
    #[arg(long)]
    replace: bool,
    /// Copy and compare without following changes, because the writers are stopped already
    #[arg(long)]
    once: bool,
    /// Maximum number of keys that a scan reads per second. Changes and a comparison in the pause are not limited
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[command(flatten)]
    tls: TlsFlags,
    #[command(flatten)]
    login: LoginFlags,
}

pub(crate) async fn run(
    arguments: &Arguments,
    kubernetes: impl AsyncFnOnce() -> Result<Kubernetes>,
    format: Option<Format>,
) -> Result<ExitCode> {
    let (source, target) = find_servers(arguments, kubernetes).await?;
    let uses_tls = source.is_tls_url() || target.as_ref().is_some_and(Server::is_tls_url);
    ensure!(uses_tls || arguments.tls.are_unset(), "--tls-ca and --tls-cert need a URL that starts with rediss://");
    let keys_of = |server: &Server| server.cache().map(|cache| CacheKeys::of(cache.spec())).transpose();
    let in_target_url = target.as_ref().and_then(Server::database_in_url);
    let scope = Scope {
        prefix: arguments.prefix.clone(),
        only: databases(source.database_in_url(), in_target_url, arguments.database)?,
        source: keys_of(&source)?.unwrap_or_default(),
        target: target.as_ref().map_or(Ok(None), keys_of)?.unwrap_or_default(),
    };
    let Some(target) = target else {
        let sample = Sample::read(&source, &scope, arguments.rate).await?;
        let forecast = Forecast::of(&sample, arguments.cache.name.as_deref().unwrap_or("cache"), arguments.rate)?;
        output::print(format, &forecast, ToString::to_string)?;
        return Ok(ExitCode::SUCCESS);
    };
    scope.require_no_fill_window()?;
    let Arguments { once, replace, rate, .. } = *arguments;
    let plan = Plan { source, target, scope, follows: !once, may_replace: replace, rate, started: Instant::now() };
    let outcome = Migration::start(&plan).await?.run().await?;
    output::print(format, &outcome, ToString::to_string)?;
    ensure!(outcome.different == 0, "the target differs from the source: fix the cause, and repeat with --replace");
    Ok(ExitCode::SUCCESS)
}

/// Returns the source, and the target except for `--check`.
async fn find_servers(
    arguments: &Arguments,
    connect: impl AsyncFnOnce() -> Result<Kubernetes>,
) -> Result<(Server, Option<Server>)> {
    let Arguments { from, to, tls, login, source: flags, .. } = arguments;
    let is_url = |text: &&str| text.contains("://");
    let from_url = from.as_deref().filter(is_url);
    let to_url = to.as_deref().filter(is_url);
    let from_service = from.as_deref().filter(|from| !is_url(from)).and_then(service::address);
    let to_service = to.as_deref().filter(|to| !is_url(to)).and_then(service::address);
    let from_cache = from.as_deref().filter(|_| from_url.or(from_service).is_none());
    // No error repeats the argument, which may contain a password.
    let forms = "a URL with its scheme, such as redis://HOST:6379, or service/NAME";
    let may_be_cache = |name: &str| to.is_none() && !arguments.check && !name.contains([':', '@', '.']);
    ensure!(from_cache.is_none_or(may_be_cache), "--from must be {forms}");
    ensure!(to.is_none() || to_url.or(to_service).is_some(), "--to must be {forms}");
    ensure!(
        from_url.is_none() || flags.are_unset(),
        "--from-namespace, --from-context and --from-user are not for a URL; put the user into the URL"
    );
    let name = arguments.cache.name.as_deref();
    let names_cache = name.is_some() || login.cache_user.is_some() || login.cache_certificate.is_some();
    ensure!(
        from.is_none() || to.is_none() || !names_cache,
        "--from and --to name both sides: remove the cache's name and its --cache- flags"
    );
    let url = |url: Option<&str>, role| url.map(|url| Server::from_url(url, role, tls)).transpose();
    let mut source = url(from_url, Role::Source).context("--from")?;
    let mut target = url(to_url, Role::Target).context("--to")?;
    if let Some(source) = source.take_if(|_| target.is_some() || arguments.check) {
        return Ok((source, target));
    }
    let kubernetes = connect().await?;
    if let Some(address) = from_service {
        let service = ForwardedService::find(flags.kubernetes(&kubernetes).await?, address).await.context("--from")?;
        source = Some(Server::from_service(service, flags.user.as_deref(), Role::Source)?);
    }
    if let Some(address) = to_service {
        let service = ForwardedService::find(kubernetes.clone(), address).await.context("--to")?;
        target = Some(Server::from_service(service, None, Role::Target)?);
    }
    if let Some(source) = source.take_if(|_| target.is_some() || arguments.check) {
        return Ok((source, target));
    }
    let cache = Cache::find(&kubernetes, name).await?.with_login(login);
    let boxed = |cache| Server::Cache(Box::new(cache));
    if let Some(from) = from_cache {
        let found = flags.find(from, &cache, login).await;
        source = Some(boxed(found.with_context(|| format!("--from (for a Service, write service/{from})"))?));
    }
    Ok(if let Some(source) = source { (source, Some(boxed(cache))) } else { (boxed(cache), target) })
}

/// Chooses one database on each side, or `None` for all. A side without a number of its own uses the other side's.
fn databases(
    in_source_url: Option<u32>,
    in_target_url: Option<u32>,
    flag: Option<u32>,
) -> Result<Option<DatabasePair>> {
    ensure!(in_source_url.and(in_target_url).and(flag).is_none(), "both URLs name a database: remove --database");
    let source = in_source_url.or(flag).or(in_target_url);
    let target = in_target_url.or(flag).or(in_source_url);
    Ok(source.zip(target).map(|(source, target)| DatabasePair { source, target }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_the_database_of_its_side_and_the_flag_that_of_the_other() {
        let pair = |source, target| Some(DatabasePair { source, target });
        assert_eq!(databases(None, None, None).unwrap(), None);
        assert_eq!(databases(Some(1), None, None).unwrap(), pair(1, 1));
        assert_eq!(databases(None, None, Some(2)).unwrap(), pair(2, 2));
        assert_eq!(databases(Some(20), None, Some(3)).unwrap(), pair(20, 3));
        assert_eq!(databases(None, Some(20), Some(3)).unwrap(), pair(3, 20));
        assert!(databases(Some(1), Some(2), Some(3)).is_err());
    }
}
