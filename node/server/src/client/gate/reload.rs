//! Reads users, passwords, certificates and limits at the start, and again when the files have changed.
//!
//! Kubernetes updates mounted Secrets and the settings file some time after their change. A new version that can't be
//! used is reported, and the previous version stays in use, but without the passwords that the new one lacks. Users and
//! certificates change independently, so that no fault keeps a revoked login alive.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mizuya_session::access::{Users, UsersError};
use mizuya_settings::{
    Auth, ClientLimits, Settings, Tls,
    credentials::{Files, fingerprint},
};

use super::{Gate, tls};
use crate::open_files;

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
    /// The users or their permissions are invalid.
    #[error(transparent)]
    Users(#[from] UsersError),
    /// The certificate or its key can't be used.
    #[error("tls.dir: {dir}: {source}")]
    Tls {
        /// As in the settings.
        dir: PathBuf,
        /// Names the file.
        source: mizuya_pki::Error,
    },
}

/// The inputs from which the users are built.
#[derive(PartialEq, Eq)]
struct UserSources {
    auth: Auth,
    /// The files of `auth.dir`, one for each user.
    files: Option<Files>,
    limits: ClientLimits,
}

#[derive(PartialEq, Eq)]
struct TlsSources {
    settings: Tls,
    files: Option<Files>,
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

impl UserSources {
    fn read(settings: &Settings) -> Result<Self, AccessError> {
        let files = settings.auth.dir.as_ref().map(read).transpose()?;
        Ok(Self { auth: settings.auth.clone(), files, limits: settings.clients.clone() })
    }

    /// As [`Self::read`], but the folder of the `former` users counts as empty once it is removed, which revokes them.
    fn read_again(settings: &Settings, former: Option<&Self>) -> Result<Self, AccessError> {
        let dir =
            former.and_then(|former| former.auth.dir.as_ref()).filter(|dir| settings.auth.dir.as_ref() == Some(dir));
        if dir.is_some_and(|dir| matches!(fs::exists(dir), Ok(false))) {
            return Ok(Self {
                auth: settings.auth.clone(),
                files: Some(Files::new()),
                limits: settings.clients.clone(),
            });
        }
        Self::read(settings)
    }

    fn build(&self) -> Result<Users, UsersError> {
        Users::new(&self.auth, self.files.as_ref(), &self.limits)
    }
}

impl TlsSources {
    fn read(settings: &Settings) -> Result<Self, AccessError> {
        Ok(Self { settings: settings.tls.clone(), files: settings.tls.dir.as_ref().map(read).transpose()? })
    }

    fn build(&self) -> Result<Option<tls::Tls>, AccessError> {
        let Some((dir, files)) = self.settings.dir.as_ref().zip(self.files.as_ref()) else { return Ok(None) };
        tls::Tls::load(files, &self.settings).map(Some).map_err(|source| AccessError::Tls { dir: dir.into(), source })
    }
}

/// The versions of the files that a [`Gate`] uses.
#[derive(Default)]
pub(super) struct Loaded {
    /// The last valid version.
    users: Option<UserSources>,
    /// A later version, which has only revoked logins.
    refused_users: Option<UserSources>,
    tls: Option<TlsSources>,
}

impl Gate {
    /// Reads the directories that the settings name. In Kubernetes a Secret may be invalid just when a pod restarts.
    /// The node starts anyway, because its peers need its copies, and accepts clients once the Secret is fixed.
    pub(crate) fn load(settings: &Settings) -> Result<Self, AccessError> {
        let gate = Self::default();
        match gate.reload(settings, || {}) {
            Err(error) if settings.is_from_operator() => {
                tracing::error!(%error, "no client can connect until this error is fixed");
                gate.closed.store(Some(Arc::new(error.to_string())));
            }
            result => drop(result?),
        }
        gate.revision.store(Arc::new(settings.revision.clone()));
        Ok(gate)
    }

    /// Applies what has changed, and calls `on_users` if the users have. Returns whether anything was new.
    fn reload(&self, settings: &Settings, on_users: impl FnOnce()) -> Result<bool, AccessError> {
        let loaded = &mut *self.loaded.lock();
        let sources = UserSources::read_again(settings, loaded.users.as_ref());
        let users = sources.and_then(|sources| self.reload_users(sources, loaded, on_users));
        let tls = TlsSources::read(settings).and_then(|sources| self.reload_tls(sources, loaded));
        let is_new = users? | tls?;
        let users = loaded.users.as_ref().and_then(|it| it.files.as_ref());
        let tls = loaded.tls.as_ref().and_then(|it| it.files.as_ref());
        self.fingerprint.store(Arc::new(fingerprint([users, tls])));
        self.closed.store(None);
        self.revision.store(Arc::new(settings.revision.clone()));
        Ok(is_new)
    }

    fn reload_users(
        &self,
        sources: UserSources,
        loaded: &mut Loaded,
        on_users: impl FnOnce(),
    ) -> Result<bool, AccessError> {
        if loaded.refused_users.is_none() && loaded.users.as_ref() == Some(&sources) {
            return Ok(false);
        }
        let configure = |users| {
            self.access.configure(users, &sources.limits, open_files::for_clients());
            on_users();
        };
        match sources.build() {
            Ok(users) => {
                configure(users);
                loaded.refused_users = None;
                loaded.users = Some(sources);
                Ok(true)
            }
            Err(error) => {
                if loaded.refused_users.as_ref() != Some(&sources)
                    && let Some(former) = loaded.users.as_ref().and_then(|it| it.files.as_ref())
                    && let Some(files) = &sources.files
                {
                    configure(Users::remaining(&sources.auth, former, files, &sources.limits)?);
                    loaded.refused_users = Some(sources);
                }
                Err(error.into())
            }
        }
    }

    fn reload_tls(&self, sources: TlsSources, loaded: &mut Loaded) -> Result<bool, AccessError> {
        if loaded.tls.as_ref() == Some(&sources) {
            return Ok(false);
        }
        self.tls.store(Arc::new(sources.build()?));
        loaded.tls = Some(sources);
        Ok(true)
    }
}

/// Checks that the client port could be opened with these settings and their files.
pub(crate) fn check(settings: &Settings) -> Result<(), AccessError> {
    UserSources::read(settings)?.build()?;
    TlsSources::read(settings)?.build().map(drop)
}

/// Follows the directories that the settings name.
pub(crate) struct AccessFiles {
    gate: Arc<Gate>,
    /// The last error, so that it is logged once.
    reported: String,
}

impl AccessFiles {
    pub(crate) fn new(gate: Arc<Gate>) -> Self {
        Self { gate, reported: String::new() }
    }

    /// Applies the settings and their files if either has changed, and calls `on_users` if the users have.
    pub(crate) fn poll(&mut self, settings: &Settings, on_users: impl FnOnce()) {
        let result = self.gate.reload(settings, on_users);
        if matches!(result, Ok(true)) {
            tracing::info!("reloaded the client port's users, passwords, certificates and limits");
        }
        let error = result.err().map_or_default(|error| error.to_string());
        if error != self.reported && !error.is_empty() {
            tracing::warn!(
                error,
                "the new users or certificates cannot be used; keeping the previous ones, except for removed passwords"
            );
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
        let gate = Arc::new(Gate::load(&settings).unwrap());
        fs::write(dir.path().join("web"), "two").unwrap();
        AccessFiles::new(gate.clone()).poll(&settings, || {});
        assert!(gate.access.has_user("web"));
    }

    #[test]
    fn a_user_is_removed_although_the_rest_of_the_update_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let write = |user: &str, password: &str| fs::write(dir.path().join(user), password).unwrap();
        let mut settings = Settings::default();
        settings.auth.dir = Some(dir.path().display().to_string());
        for user in ["shop", "web"] {
            write(user, "password");
        }
        let gate = Gate::load(&settings).unwrap();
        let reload = |settings: &Settings| {
            let is_valid = gate.reload(settings, || {}).is_ok();
            (is_valid, ["shop", "web", "new"].map(|user| gate.access.has_user(user)))
        };
        fs::remove_file(dir.path().join("web")).unwrap();
        write("new", "");
        assert_eq!(reload(&settings), (false, [true, false, false]));
        fs::remove_file(dir.path().join("new")).unwrap();
        write("web", "password");
        assert_eq!(reload(&settings), (true, [true, true, false]));
        fs::remove_file(dir.path().join("shop")).unwrap();
        settings.tls.dir = Some(dir.path().join("missing").display().to_string());
        assert_eq!(reload(&settings), (false, [false, true, false]));
        fs::remove_dir_all(dir.path()).unwrap();
        assert_eq!(reload(&settings), (false, [false; 3]));
    }
}
