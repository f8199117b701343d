//! Reads users, passwords, certificates and limits at the start, and again when the files have changed.
//!
//! Kubernetes updates mounted Secrets and the settings file some time after their change. A new version that can't be
//! used is reported, and the previous version stays in use.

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

    fn users(&self) -> Result<Users, UsersError> {
        Users::new(&self.auth, self.users.as_ref(), &self.limits)
    }

    fn tls(&self) -> Result<Option<tls::Tls>, AccessError> {
        let Some((dir, files)) = self.tls.dir.as_ref().zip(self.tls_files.as_ref()) else { return Ok(None) };
        tls::Tls::load(files, &self.tls).map(Some).map_err(|source| AccessError::Tls { dir: dir.into(), source })
    }
}

impl Gate {
    /// Reads the directories that the settings name. In Kubernetes a Secret may be invalid just when a pod restarts.
    /// The node starts anyway, because its peers need its copies, and accepts clients once the Secret is fixed.
    pub(crate) fn load(settings: &Settings) -> Result<Self, AccessError> {
        let gate = Self::default();
        let sources = Sources::read(settings);
        match sources.and_then(|sources| gate.apply(&sources)) {
            Err(error) if settings.is_from_operator() => {
                tracing::error!(%error, "no client can connect until this error is fixed");
                gate.closed.store(Some(Arc::new(error.to_string())));
            }
            result => result?,
        }
        gate.revision.store(Arc::new(settings.revision.clone()));
        Ok(gate)
    }

    fn apply(&self, sources: &Sources) -> Result<(), AccessError> {
        let users = sources.users()?;
        let tls = sources.tls()?;
        self.access.configure(users, &sources.limits, open_files::for_clients());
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
    gate: Arc<Gate>,
    used: Option<Sources>,
    /// The last error, so that it is logged once.
    reported: String,
}

impl AccessFiles {
    pub(crate) fn new(gate: Arc<Gate>, settings: &Settings) -> Self {
        // The files may have changed since `Gate::load`, while the node waited for its volume.
        let is_applied = |sources: &Sources| gate.ready().is_ok() && **gate.fingerprint.load() == sources.fingerprint();
        let used = Sources::read(settings).ok().filter(is_applied);
        Self { gate, used, reported: String::new() }
    }

    /// Applies the settings and their files if either has changed, and then calls `on_users`.
    pub(crate) fn poll(&mut self, settings: &Settings, on_users: impl FnOnce()) {
        let result = Sources::read(settings).and_then(|sources| {
            if self.used.as_ref() != Some(&sources) {
                self.gate.apply(&sources)?;
                on_users();
                tracing::info!("reloaded the client port's users, passwords, certificates and limits");
                self.used = Some(sources);
            }
            if **self.gate.revision.load() != settings.revision {
                self.gate.revision.store(Arc::new(settings.revision.clone()));
            }
            Ok(())
        });
        let error = result.err().map_or_default(|error| error.to_string());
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
        let gate = Arc::new(Gate::load(&settings).unwrap());
        fs::write(dir.path().join("web"), "two").unwrap();
        AccessFiles::new(gate.clone(), &settings).poll(&settings, || {});
        assert!(gate.access.has_user("web"));
    }
}
