//! Authentication and authorization on the client port.
//!
//! Users, passwords and the port's certificate are read from directories, because Kubernetes mounts Secrets that way
//! and updates them while the node runs. [`reload`] detects changes. Connections compare a version number before each
//! batch of commands, so changes also apply to open connections.

pub(super) mod addresses;
mod credentials;
mod denials;
mod limits;
mod permissions;
mod protected_mode;
pub(crate) mod reload;
pub(super) mod tls;

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use mizuya_cluster::protocol::event::{Interest, InterestKind};
use mizuya_store::{
    commands::{Args, Database, command_table::Command},
    resp::Reply,
};
use mizuya_wire::{admin::StatusReply, stats::Stats};
use tokio::net::TcpStream;

use mizuya_settings::DataPort;
pub(super) use mizuya_settings::credentials::DEFAULT_USER;

pub(crate) use self::protected_mode::{deny, is_denied};
pub use self::reload::AccessError;
use self::{credentials::Passwords, permissions::Permissions};
pub(super) use self::{
    denials::Denials,
    limits::{CommandRate, ConnectionLimits},
    permissions::{Refusal, authorize_script},
};
use super::stream::Stream;

#[derive(Debug)]
pub(super) struct User {
    pub(super) name: String,
    /// `None`: any password is accepted.
    passwords: Option<Passwords>,
    /// `None`: everything is allowed.
    pub(super) permissions: Option<Permissions>,
    /// `None`: no rate limit.
    rate: Option<Arc<CommandRate>>,
}

/// A snapshot of the configured users.
#[derive(Debug)]
pub(super) struct Users {
    by_name: BTreeMap<String, Arc<User>>,
    /// The user of a client that has not authenticated. `None` if clients must authenticate.
    anonymous: Option<Arc<User>>,
    /// Whether there are passwords at all.
    are_configured: bool,
}

impl Default for Users {
    fn default() -> Self {
        Self::everybody(None)
    }
}

impl Users {
    /// Returns a configuration without authentication or restrictions.
    fn everybody(rate: Option<Arc<CommandRate>>) -> Self {
        let user = Arc::new(User { name: DEFAULT_USER.to_owned(), passwords: None, permissions: None, rate });
        let by_name = BTreeMap::from([(user.name.clone(), user.clone())]);
        Self { by_name, anonymous: Some(user), are_configured: false }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &User> {
        self.by_name.values().map(AsRef::as_ref)
    }

    pub(super) fn find(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(std::str::from_utf8(name).ok()?)
    }
}

/// The users, TLS configuration and limits of the client port, shared by all its connections.
#[derive(Default)]
pub(crate) struct Access {
    users: ArcSwap<Users>,
    tls: ArcSwap<Option<tls::Tls>>,
    /// Fingerprint of the loaded password and TLS files, as defined in [`mizuya_settings::credentials`].
    fingerprint: ArcSwap<Vec<u8>>,
    /// Revision of the settings file that the rules were loaded from.
    revision: ArcSwap<String>,
    /// Why no client may connect yet: the files were unusable when the node started.
    closed: ArcSwapOption<String>,
    /// Increases when the users change.
    version: AtomicU64,
    tls_failures: tls::TlsFailures,
    pub(super) denials: Denials,
    pub(super) connections: ConnectionLimits,
    limited_reads: AtomicU64,
}

impl Access {
    /// Describes the client port for protected mode.
    pub(super) fn data_port(&self) -> DataPort {
        DataPort::Client { needs_password: self.users.load().anonymous.is_none() }
    }

    /// Whether a new connection must go through `accept`: TLS is configured, or the port refuses all clients.
    pub(super) fn needs_accept(&self) -> bool {
        self.tls.load().is_some() || self.closed.load().is_some()
    }

    /// Starts TLS if the client asks for it. If TLS is required, plaintext clients get `refusal`.
    pub(crate) async fn accept(&self, stream: TcpStream, refusal: &[u8]) -> io::Result<Stream> {
        self.ready().map_err(io::Error::other)?;
        match &*self.tls.load_full() {
            Some(tls) => tls.accept(stream, refusal, &self.tls_failures).await,
            None => Ok(Stream::Plain(stream)),
        }
    }

    pub(super) fn users(&self) -> Arc<Users> {
        self.users.load_full()
    }

    /// Returns `Ok` if clients can connect, or else the reason why they can't.
    pub(crate) fn ready(&self) -> Result<(), String> {
        match &*self.closed.load() {
            Some(reason) => Err(format!("clients can't connect: {reason}")),
            None => Ok(()),
        }
    }

    /// Adds the client port's fields to the node's status.
    pub(crate) fn complete(&self, mut status: StatusReply) -> StatusReply {
        status.credentials = self.fingerprint.load().to_vec().into();
        status.settings_revision.clone_from(&self.revision.load());
        if let Err(reason) = self.ready() {
            status.ready = false;
            status.not_ready_because = reason;
        }
        status
    }

    /// Adds the certificate's names and the failed TLS connections.
    pub(crate) fn complete_stats(&self, stats: &mut Stats) {
        stats.certificate_names = self.tls.load().as_ref().as_ref().map(|tls| tls.names.clone());
        stats.traffic.failed_handshakes = self.tls_failures.handshakes.load(Ordering::Relaxed);
        stats.traffic.refused_plaintext = self.tls_failures.plaintext.load(Ordering::Relaxed);
    }

    /// Returns the expiry of the client port's certificate in Unix seconds, or `None` without TLS.
    pub(crate) fn certificate_expiry(&self) -> Option<i64> {
        self.tls.load().as_ref().as_ref().map(|tls| tls.expires_at)
    }

    /// How many logins and commands were refused.
    pub(crate) fn denials(&self) -> u64 {
        self.denials.count()
    }

    /// Returns the number of socket reads that a user's rate limit delayed.
    pub(crate) fn limited_reads(&self) -> u64 {
        self.limited_reads.load(Ordering::Relaxed)
    }

    pub(super) fn count_limited_read(&self) {
        self.limited_reads.fetch_add(1, Ordering::Relaxed);
    }

    fn set_users(&self, users: Users) {
        self.users.store(Arc::new(users));
        self.version.fetch_add(1, Ordering::Release);
    }
}

/// The authentication state of a connection.
pub(super) struct Login {
    /// The `Access::version` at which `user` was looked up.
    version: u64,
    /// `None`: the client must authenticate.
    user: Option<Arc<User>>,
    /// The client uses the anonymous user because it has not authenticated.
    is_anonymous: bool,
}

impl Login {
    pub(super) fn new(access: &Access) -> Self {
        let version = access.version.load(Ordering::Acquire);
        Self { version, user: access.users().anonymous.clone(), is_anonymous: true }
    }

    /// Picks up changed users. Returns false, once, if the connection's user no longer exists. The login then keeps the
    /// user's last permissions, for the rest of a transaction that has begun.
    #[inline]
    pub(super) fn refresh(&mut self, access: &Access) -> bool {
        self.version == access.version.load(Ordering::Acquire) || self.refresh_slow(access)
    }

    #[cold]
    fn refresh_slow(&mut self, access: &Access) -> bool {
        if self.is_anonymous {
            *self = Self::new(access);
            return true;
        }
        self.version = access.version.load(Ordering::Acquire);
        let name = self.user.as_ref().map(|user| user.name.clone()).unwrap_or_default();
        let Some(user) = access.users().find(name.as_bytes()).cloned() else { return false };
        self.user = Some(user);
        true
    }

    /// Returns the name under which the client has authenticated.
    pub(super) fn authenticated_as(&self) -> Option<&str> {
        (!self.is_anonymous).then(|| self.user_name())
    }

    /// Whether every command is allowed.
    #[inline]
    pub(super) fn is_unrestricted(&self) -> bool {
        matches!(&self.user, Some(user) if user.permissions.is_none())
    }

    /// Returns the user's ACL rules, or `None` if everything is allowed.
    pub(super) fn permissions(&self) -> Option<Bytes> {
        let permissions = self.user.as_ref()?.permissions.as_ref()?;
        Some(Bytes::copy_from_slice(permissions.text.as_bytes()))
    }

    /// Returns the user's rate limiter, or `None` if there is no limit.
    #[inline]
    pub(super) fn rate(&self) -> Option<&Arc<CommandRate>> {
        self.user.as_ref()?.rate.as_ref()
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    pub(super) fn user_name(&self) -> &str {
        self.user.as_ref().map_or(DEFAULT_USER, |user| &user.name)
    }

    /// Checks a request against the user's ACL. Returns the error if it is denied.
    pub(super) fn check_acl(
        &self,
        command: &Command,
        args: &Args<'_>,
        database: Database,
        default_map: &[u8],
    ) -> Option<Refusal> {
        match &self.user {
            _ if command.is_for_login() => None,
            None => Some(Refusal::NotAuthenticated),
            Some(user) => user.permissions.as_ref()?.refuse(command, args, database, default_map),
        }
    }

    fn allows(&self, check: impl FnOnce(&Permissions) -> bool) -> bool {
        self.user.as_ref().is_some_and(|user| user.permissions.as_ref().is_none_or(check))
    }

    pub(super) fn may_subscribe(&self, interest: &Interest) -> bool {
        self.allows(|permissions| match interest.kind {
            InterestKind::Pattern => permissions.allows_channel_pattern(&interest.name),
            _ => permissions.allows_channel(&interest.name),
        })
    }

    pub(super) fn may_read(&self, database: Database, key: &[u8]) -> bool {
        self.allows(|permissions| permissions.allows_reading(database, key))
    }

    /// Changes the user if the password is right.
    pub(super) fn authenticate(&mut self, access: &Access, name: &[u8], password: &[u8]) -> Result<(), Reply> {
        let users = access.users();
        let user = users.find(name).filter(|user| user.passwords.as_ref().is_none_or(|all| all.contain(password)));
        let Some(user) = user else {
            return Err(Reply::error("WRONGPASS invalid username-password pair or user is disabled."));
        };
        self.user = Some(user.clone());
        self.is_anonymous = false;
        Ok(())
    }

    /// Handles `AUTH password`, which logs in as the default user.
    pub(super) fn authenticate_default(&mut self, access: &Access, password: &[u8]) -> Result<(), Reply> {
        if !access.users().are_configured {
            return Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        self.authenticate(access, DEFAULT_USER.as_bytes(), password)
    }
}
