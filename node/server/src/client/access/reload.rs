//! Reads users, passwords, certificates and limits at the start, and again when the files have changed.
//!
//! Kubernetes updates mounted Secrets and the settings file some time after their change. A new version that can't be
//! used is reported, and the previous version stays in use.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mizuya_settings::{
    Auth, ClientLimits, Settings, Tls,
    credentials::{Files, fingerprint, logins},
    permissions::NOTHING,
};

use super::{
    Access, DEFAULT_USER, User, Users, credentials::Passwords, limits::CommandRate, permissions::Permissions, tls,
};

/// Why the client port can't be opened with these settings.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// A file is missing or can't be read.
    #[error(
        "{path}: {source}; auth.dir needs a file with the passwords of each user, and tls.dir the files tls.crt and tls.key"
    )]
    File {
        /// In `auth.dir` or `tls.dir`.
        path: PathBuf,
        /// From the file system.
        source: io::Error,
    },
    /// No user is configured, so no client could log in.
    #[error("auth.dir: {0} has no users; add a file that is named after a user and contains the password")]
    NoUsers(PathBuf),
    /// This user could never log in.
    #[error("auth.dir: {dir} has no password for {user}; write one password per line")]
    NoPassword {
        /// As in the settings.
        dir: PathBuf,
        /// The user's name.
        user: String,
    },
    /// The files match neither the layout for several users nor the layout for a single login.
    #[error("auth.dir: {dir} {problem}")]
    Users {
        /// As in the settings.
        dir: PathBuf,
        /// Describes the fault.
        problem: String,
    },
    /// A user's rules are not valid Redis ACL rules.
    #[error("auth.permissions: {0}")]
    Permissions(String),
    /// The certificate or its key can't be used.
    #[error("tls.dir: {dir}: {source}")]
    Tls {
        /// As in the settings.
        dir: PathBuf,
        /// Names the file.
        source: mizuya_pki::Error,
    },
}

/// The inputs from which the port's access rules are built.
#[derive(PartialEq, Eq)]
struct Sources {
    auth: Auth,
    /// The files of `auth.dir`, one for each user.
    users: Option<Files>,
    tls: Tls,
    tls_files: Option<Files>,
    limits: ClientLimits,
}

/// Reads all files of a folder, except hidden ones.
fn read(folder: &String) -> Result<Files, AccessError> {
    let mut files = Files::new();
    let error = |path: &Path| {
        let path = path.to_owned();
        |source| AccessError::File { path, source }
    };
    for entry in fs::read_dir(folder).map_err(error(folder.as_ref()))? {
        let path = entry.map_err(error(folder.as_ref()))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Kubernetes keeps the versions of a mounted Secret in folders that begin with a dot.
        if !name.starts_with('.') && path.is_file() {
            files.insert(name, fs::read(&path).map_err(error(&path))?);
        }
    }
    Ok(files)
}

impl Sources {
    fn read(settings: &Settings) -> Result<Self, AccessError> {
        let Settings { auth, tls, clients: limits, .. } = settings;
        let users = auth.dir.as_ref().map(read).transpose()?;
        let tls_files = tls.dir.as_ref().map(read).transpose()?;
        Ok(Self { auth: auth.clone(), users, tls: tls.clone(), tls_files, limits: limits.clone() })
    }

    fn fingerprint(&self) -> Vec<u8> {
        fingerprint([self.users.as_ref(), self.tls_files.as_ref()])
    }

    fn rate(&self, user: &str) -> Option<Arc<CommandRate>> {
        self.limits.commands_per_second.get(user).map(|rate| Arc::new(CommandRate::new(*rate)))
    }

    fn users(&self) -> Result<Users, AccessError> {
        let Some((dir, files)) = self.auth.dir.as_ref().zip(self.users.as_ref()) else {
            return Ok(Users::everybody(self.rate(DEFAULT_USER)));
        };
        if files.is_empty() {
            return Err(AccessError::NoUsers(dir.into()));
        }
        let logins = logins(files).map_err(|problem| AccessError::Users { dir: dir.into(), problem })?;
        let permissions = |name: &str| {
            let all = &self.auth.permissions;
            // A mistyped name in the rules must not give the user full access.
            let rules = all.get(name).map_or(NOTHING, String::as_str);
            let parsed = (!all.is_empty()).then(|| Permissions::parse(name, rules)).transpose();
            parsed.map_err(|error| AccessError::Permissions(format!("{name}: {error}")))
        };
        let user = |name: &str, passwords| -> Result<Arc<User>, AccessError> {
            let permissions = permissions(name)?;
            let rate = self.rate(name);
            Ok(Arc::new(User { name: name.to_owned(), passwords: Some(passwords), permissions, rate }))
        };
        let mut by_name = BTreeMap::new();
        for (name, content) in logins {
            let passwords = Passwords::read(content);
            if passwords.is_empty() {
                return Err(AccessError::NoPassword { dir: dir.into(), user: name.to_owned() });
            }
            by_name.insert(name.to_owned(), user(name, passwords)?);
        }
        let anonymous = match (self.auth.anonymous, by_name.get(DEFAULT_USER)) {
            (false, _) => None,
            (true, Some(user)) => Some(user.clone()),
            (true, None) => Some(user(DEFAULT_USER, Passwords::default())?),
        };
        Ok(Users { by_name, anonymous, are_configured: true })
    }

    fn tls(&self) -> Result<Option<tls::Tls>, AccessError> {
        let Some((dir, files)) = self.tls.dir.as_ref().zip(self.tls_files.as_ref()) else { return Ok(None) };
        tls::Tls::load(files, &self.tls).map(Some).map_err(|source| AccessError::Tls { dir: dir.into(), source })
    }
}

impl Access {
    /// Reads the directories that the settings name. In Kubernetes a Secret may be invalid just when a pod restarts.
    /// The node starts anyway, because its peers need its copies, and accepts clients once the Secret is fixed.
    pub(crate) fn load(settings: &Settings) -> Result<Self, AccessError> {
        let access = Self::default();
        let sources = Sources::read(settings);
        match sources.and_then(|sources| access.apply(&sources)) {
            Err(error) if settings.is_from_operator() => {
                tracing::error!(%error, "no client can connect until this error is fixed");
                access.closed.store(Some(Arc::new(error.to_string())));
            }
            result => result?,
        }
        access.revision.store(Arc::new(settings.revision.clone()));
        Ok(access)
    }

    fn apply(&self, sources: &Sources) -> Result<(), AccessError> {
        let users = sources.users()?;
        let tls = sources.tls()?;
        self.connections.set(&sources.limits);
        self.set_users(users);
        self.tls.store(Arc::new(tls));
        self.fingerprint.store(Arc::new(sources.fingerprint()));
        self.closed.store(None);
        Ok(())
    }
}

/// Checks that the client port could be opened with these settings and their files.
pub(crate) fn check(settings: &Settings) -> Result<(), AccessError> {
    let sources = Sources::read(settings)?;
    sources.users()?;
    sources.tls().map(drop)
}

/// Follows the directories that the settings name.
pub(crate) struct AccessFiles {
    access: Arc<Access>,
    used: Option<Sources>,
    /// The last error, so that it is logged once.
    reported: String,
}

impl AccessFiles {
    pub(crate) fn new(access: Arc<Access>, settings: &Settings) -> Self {
        // The files may have changed since `Access::load`, while the node waited for its volume.
        let is_applied =
            |sources: &Sources| access.ready().is_ok() && **access.fingerprint.load() == sources.fingerprint();
        let used = Sources::read(settings).ok().filter(is_applied);
        Self { access, used, reported: String::new() }
    }

    /// Applies the settings and their files if either has changed, and then calls `on_users`.
    pub(crate) fn poll(&mut self, settings: &Settings, on_users: impl FnOnce()) {
        let result = Sources::read(settings).and_then(|sources| {
            if self.used.as_ref() != Some(&sources) {
                self.access.apply(&sources)?;
                on_users();
                tracing::info!("reloaded the client port's users, passwords, certificates and limits");
                self.used = Some(sources);
            }
            if **self.access.revision.load() != settings.revision {
                self.access.revision.store(Arc::new(settings.revision.clone()));
            }
            Ok(())
        });
        let error = result.err().map(|error| error.to_string()).unwrap_or_default();
        if error != self.reported && !error.is_empty() {
            tracing::warn!(error, "the new users, passwords or certificates cannot be used; keeping the previous ones");
        }
        self.reported = error;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_who_is_added_while_the_node_starts_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::default();
        settings.auth.dir = Some(dir.path().display().to_string());
        fs::write(dir.path().join("shop"), "one").unwrap();
        let access = Arc::new(Access::load(&settings).unwrap());
        fs::write(dir.path().join("web"), "two").unwrap();
        AccessFiles::new(access.clone(), &settings).poll(&settings, || {});
        assert!(access.users().find(b"web").is_some());
    }
}
