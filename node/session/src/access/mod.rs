//! Authentication and authorization on the client port.
//!
//! The users change while the node runs. Connections compare a version number before each batch of commands, so
//! changes also apply to open connections.

pub(crate) mod addresses;
mod credentials;
mod denials;
mod limits;
mod permissions;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use mizuya_cluster::protocol::event::{Interest, InterestKind};
pub(crate) use mizuya_settings::credentials::DEFAULT_USER;
use mizuya_settings::{
    Auth, ClientLimits,
    credentials::{Files, logins, remaining_logins},
    permissions::NOTHING,
};
use mizuya_store::{
    commands::{Args, Database, command_table::Command},
    resp::Reply,
};

pub use self::permissions::authorize_script;
use self::{credentials::Passwords, permissions::Permissions};
pub(crate) use self::{
    denials::Denials,
    limits::{CommandRate, ConnectionLimits},
    permissions::Refusal,
};

/// Why the files of `auth.dir` or the permissions can't be used.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// No user is configured, so no client could log in.
    #[error("auth.dir: {0} has no users; add a file that is named after a user and contains the password")]
    NoUsers(String),
    /// This user could never log in.
    #[error("auth.dir: {dir} has no password for {user}; write one password per line")]
    NoPassword { dir: String, user: String },
    /// The files match neither the layout for several users nor the layout for a single login.
    #[error("auth.dir: {dir} {problem}")]
    Layout { dir: String, problem: String },
    /// A user's rules are not valid Redis ACL rules.
    #[error("auth.permissions: {0}")]
    Permissions(String),
}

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
pub struct Users {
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
    /// Builds the users from the `files` of `auth.dir`. Without that folder, everybody may do everything.
    pub fn new(auth: &Auth, files: Option<&Files>, limits: &ClientLimits) -> Result<Self, UsersError> {
        let Some((dir, files)) = auth.dir.as_ref().zip(files) else {
            return Ok(Self::everybody(rate_of(DEFAULT_USER, limits)));
        };
        if files.is_empty() {
            return Err(UsersError::NoUsers(dir.into()));
        }
        let logins = logins(files).map_err(|problem| UsersError::Layout { dir: dir.into(), problem })?;
        if let Some((user, _)) = logins.iter().find(|(_, passwords)| passwords.is_empty()) {
            return Err(UsersError::NoPassword { dir: dir.into(), user: user.clone() });
        }
        Self::with_logins(auth, logins, limits)
    }

    /// Builds the users for `files` that [`Users::new`] has refused: those of the `former` files that remain in them.
    pub fn remaining(auth: &Auth, former: &Files, files: &Files, limits: &ClientLimits) -> Result<Self, UsersError> {
        Self::with_logins(auth, remaining_logins(former, files), limits)
    }

    fn with_logins(auth: &Auth, logins: BTreeMap<String, String>, limits: &ClientLimits) -> Result<Self, UsersError> {
        let permissions = |name: &str| {
            let all = &auth.permissions;
            // A mistyped name in the rules must not give the user full access.
            let rules = all.get(name).map_or(NOTHING, String::as_str);
            let parsed = (!all.is_empty()).then(|| Permissions::parse(name, rules)).transpose();
            parsed.map_err(|error| UsersError::Permissions(format!("{name}: {error}")))
        };
        let user = |name: &str, passwords| -> Result<Arc<User>, UsersError> {
            let permissions = permissions(name)?;
            Ok(Arc::new(User {
                name: name.to_owned(),
                passwords: Some(passwords),
                permissions,
                rate: rate_of(name, limits),
            }))
        };
        let mut by_name = BTreeMap::new();
        for (name, content) in logins {
            by_name.insert(name.clone(), user(&name, Passwords::read(&content))?);
        }
        let anonymous = match (auth.anonymous, by_name.get(DEFAULT_USER)) {
            (false, _) => None,
            (true, Some(user)) => Some(user.clone()),
            (true, None) => Some(user(DEFAULT_USER, Passwords::default())?),
        };
        Ok(Self { by_name, anonymous, are_configured: true })
    }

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

fn rate_of(user: &str, limits: &ClientLimits) -> Option<Arc<CommandRate>> {
    limits.commands_per_second.get(user).map(|rate| Arc::new(CommandRate::new(*rate)))
}

/// The users and limits of the client port, shared by all its connections.
#[derive(Default)]
pub struct Access {
    users: ArcSwap<Users>,
    /// Increases when the users change.
    version: AtomicU64,
    pub(super) denials: Denials,
    pub(super) connections: ConnectionLimits,
    limited_reads: AtomicU64,
}

impl Access {
    pub(super) fn users(&self) -> Arc<Users> {
        self.users.load_full()
    }

    /// How many logins and commands were refused.
    pub fn denials(&self) -> u64 {
        self.denials.count()
    }

    /// Returns how often a user's rate limit has made a connection wait.
    pub fn limited_reads(&self) -> u64 {
        self.limited_reads.load(Ordering::Relaxed)
    }

    pub(super) fn count_limited_read(&self) {
        self.limited_reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether a client can log in with this name.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.load().find(name.as_bytes()).is_some()
    }

    /// Whether clients must authenticate.
    pub fn needs_password(&self) -> bool {
        self.users.load().anonymous.is_none()
    }

    /// Returns the configured maximum of connections, or less if the process may not open that many files.
    pub fn max_connections(&self) -> usize {
        self.connections.limit()
    }

    /// Replaces the users and the limits. The process can keep at most `max_sockets` connections open.
    pub fn configure(&self, users: Users, limits: &ClientLimits, max_sockets: usize) {
        self.connections.set(limits, max_sockets);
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
    /// The node is closing the connection, and can't wait for its user's rate.
    pub(super) ignores_rate: bool,
}

impl Login {
    pub(super) fn new(access: &Access) -> Self {
        let version = access.version.load(Ordering::Acquire);
        Self { version, user: access.users().anonymous.clone(), is_anonymous: true, ignores_rate: false }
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
        let name = self.user.as_ref().map_or_default(|user| user.name.clone());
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
        self.user.as_ref()?.rate.as_ref().filter(|_| !self.ignores_rate)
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
