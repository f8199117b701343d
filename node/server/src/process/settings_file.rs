//! Follows the settings file of a running node (rule O1, live settings).
//!
//! While a version of the file can't be used, the node keeps the last good one and reports the problem
//! `SettingsInvalid`. Only [revocations](Auth::with_revocations) take effect anyway.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use mizuya_settings::{Auth, Settings};
use mizuya_wire::{Reason, admin::Problem};

use super::arguments::Run;
use crate::client::gate::reload;

/// A settings file, and the flags that override it.
#[derive(Clone, Debug)]
pub struct SettingsFile {
    path: PathBuf,
    flags: Run,
}

impl SettingsFile {
    /// Returns `None` if the flags name no file.
    pub(super) fn of(flags: &Run) -> Option<Self> {
        Some(Self { path: flags.config.clone()?, flags: flags.clone() })
    }
}

/// Remembers the last good version of the file.
pub(super) struct Reloader {
    file: SettingsFile,
    running: Settings,
    /// `None` until the first poll, because the file may have changed since the node read it.
    accepted_text: Option<String>,
    error: Option<String>,
    /// Whether two polls in a row have failed. One may have met an editor or a kubelet in the middle of a write.
    is_error_lasting: bool,
}

impl Reloader {
    pub(super) fn new(file: SettingsFile, running: Settings) -> Self {
        Self { file, running, accepted_text: None, error: None, is_error_lasting: false }
    }

    /// Reads the file. Returns the settings to run with, if they have changed.
    pub(super) fn poll(&mut self) -> Option<&Settings> {
        let result = self.reload();
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        self.is_error_lasting = error.is_some() && self.error.is_some();
        self.error = error;
        if let Ok(settings) = result {
            self.running = settings?;
        } else {
            self.running.auth = self.auth_of_refused_file()?;
            // The former text must take effect again if the edit is reverted.
            self.accepted_text = None;
        }
        Some(&self.running)
    }

    /// Returns `None` if the refused file changes nothing.
    fn auth_of_refused_file(&self) -> Option<Auth> {
        let text = mizuya_text::read(&self.file.path).ok().filter(|_| self.is_error_lasting)?;
        Some(self.running.auth.with_revocations(&Auth::permissions_in(&text))).filter(|auth| *auth != self.running.auth)
    }

    pub(super) fn problem(&self, member: &str) -> Option<Problem> {
        let error = self.error.as_ref().filter(|_| self.is_error_lasting)?;
        let fix = if self.running.is_from_operator() {
            "update the nodes' image to the operator's version, or revert the last change of the spec"
        } else {
            "correct the file"
        };
        let message = format!(
            "{}: {error}. The last good settings stay in use, except for users that are off; {fix}",
            self.file.path.display()
        );
        Some(Problem::new(Reason::SettingsInvalid, member, message))
    }

    fn reload(&mut self) -> anyhow::Result<Option<Settings>> {
        let text = mizuya_text::read(&self.file.path).context("cannot read the file")?;
        if self.accepted_text.as_ref() == Some(&text) {
            return Ok(None);
        }
        let checked = self.file.flags.settings_from(&text)?;
        let new = checked.settings;
        let needing_restart = self.running.needing_restart(&new);
        // The rest of these sections describes the new folder. Alone, it could drop the permissions of the old users,
        // or require TLS that is being turned off.
        let Settings { auth, tls, .. } = &self.running;
        let auth =
            if new.auth.dir == auth.dir { new.auth.clone() } else { auth.with_revocations(&new.auth.permissions) };
        let tls = if new.tls.dir == tls.dir { &new.tls } else { tls }.clone();
        let reloaded = self.running.clone().with_live(Settings { auth, tls, ..new });
        // A file that was cut off would reset every rule and permission.
        ensure!(
            !text.trim().is_empty() || reloaded == self.running,
            "the file is empty; write {{}} to return to the defaults"
        );
        // The operator checks the Secrets, and replaces the pods for the other settings.
        if !self.running.is_from_operator() {
            // `former_size` counts the peers of the start.
            Settings { former_size: None, ..reloaded.clone() }.check().context("before a restart")?;
            reload::check(&reloaded)?;
            if !needing_restart.is_empty() {
                tracing::warn!("changes of {} take effect only after a restart", needing_restart.join(", "));
            }
        }
        if self.accepted_text.replace(text).is_some() {
            for warning in checked.unknown {
                tracing::warn!("{warning}");
            }
        }
        Ok(Some(reloaded))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::NamedTempFile;

    use super::*;

    const GOOD: &str = "mode: single\nisolation: strict\n";

    fn started(flags: Run) -> (NamedTempFile, Reloader) {
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, GOOD).unwrap();
        let flags = Run { config: Some(file.path().to_owned()), ..flags };
        let reloader = Reloader::new(SettingsFile::of(&flags).unwrap(), flags.settings().unwrap().settings);
        (file, reloader)
    }

    #[test]
    fn a_bad_file_is_a_problem_until_it_is_corrected_and_changes_nothing() {
        let loads = "auth: {dir: /users}\n\
                     loads: {database_dir: /db, rows: [{key: 'u:{id}', table: s.t, columns: [c], ttl: 1h}]}";
        for (text, expected) in [
            (Some("isolaton: auto"), "did you mean 'isolation'?"),
            (Some("isolation: none"), "unknown variant"),
            (Some("clients: {max_connections: 0}"), "would refuse every client"),
            (Some("max_memory: 512"), "add a unit"),
            (Some("auth: {anonymous: true, permissions: {default: '+get off'}}"), "may run no command"),
            (Some("mode: ["), "cannot parse"),
            (Some("log: mizuya=loud"), "not a valid filter"),
            (Some("addresses: ['a:1']"), "only for programs that embed"),
            (Some(loads), "before a restart: loads: every client could read"),
            (Some("\n"), "the file is empty"),
            (None, "cannot read the file"),
        ] {
            let (file, mut reloader) = started(Run::default());
            let good = reloader.poll().unwrap().clone();
            text.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text)).unwrap();
            assert!(reloader.poll().is_none() && reloader.problem("a").is_none(), "{text:?}");
            assert!(reloader.poll().is_none() && reloader.running == good, "{text:?}");
            let message = reloader.problem("a").unwrap().message;
            assert!(message.contains(expected), "{message}");
            fs::write(&file, GOOD).unwrap();
            reloader.poll();
            assert_eq!(reloader.problem("a"), None);
        }
    }

    #[test]
    fn permissions_stay_as_long_as_their_users() {
        let (file, mut reloader) = started(Run::default());
        let users = tempfile::tempdir().unwrap();
        fs::write(users.path().join("reader"), "secret").unwrap();
        reloader.running.auth.dir = Some(users.path().display().to_string());
        reloader.running.auth.permissions.insert("reader".to_owned(), "~* +@read".to_owned());
        let before = reloader.running.auth.clone();
        fs::write(&file, "mode: single").unwrap();
        assert_eq!(reloader.poll().unwrap().auth, before);
    }

    #[test]
    fn a_user_is_revoked_although_the_rest_of_the_file_is_refused() {
        let (file, mut reloader) = started(Run::default());
        let users = tempfile::tempdir().unwrap();
        fs::write(users.path().join("bob"), "secret").unwrap();
        let dir = users.path().display().to_string();
        reloader.running.auth.dir = Some(dir.clone());
        let mut rules_of_bob = |app: &str, bob: &str| {
            let auth = format!("{{dir: '{dir}', permissions: {{app: '{app}', bob: '{bob}'}}}}");
            fs::write(&file, format!("mode: single\nauth: {auth}")).unwrap();
            reloader.poll();
            reloader.poll();
            (reloader.running.auth.permissions["bob"].clone(), reloader.problem("a").is_some())
        };
        assert_eq!(rules_of_bob("+get", "+set"), ("+set".to_owned(), false));
        assert_eq!(rules_of_bob("-dell", "off"), ("-@all".to_owned(), true));
        assert_eq!(rules_of_bob("+get", "+set"), ("+set".to_owned(), false));
    }

    #[test]
    fn a_reload_keeps_the_flags_and_the_startup_settings() {
        let (file, mut reloader) = started(Run { max_memory: Some(1 << 20), ..Run::default() });
        fs::write(&file, "{mode: single, max_memory: 1Gi, partitions: 7, log: warn}").unwrap();
        let reloaded = reloader.poll().unwrap();
        assert_eq!((reloaded.max_memory, reloaded.partitions, reloaded.log.as_str()), (Some(1 << 20), 256, "warn"));
    }
}
