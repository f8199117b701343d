//! Chooses the user of `spec.auth` that the plugin logs in as.

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use mizuya_api::Auth;
use mizuya_settings::credentials::{DEFAULT_USER, Files, logins};

/// Environment variable with the password, for users who may not read the Secret.
pub(crate) const PASSWORD_VARIABLE: &str = "MIZUYA_PASSWORD";

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct LoginFlags {
    /// User of spec.auth to log in as. The password is read from the Secret, or from `MIZUYA_PASSWORD`
    #[arg(long, value_name = "USER")]
    pub(crate) cache_user: Option<String>,
    /// Secret with tls.crt and tls.key, for a cache that requires a client certificate
    #[arg(long, value_name = "SECRET")]
    pub(crate) cache_certificate: Option<String>,
}

/// What a connection is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionUse {
    Commands,
    /// The command `ACTIVITY`, which needs admin permissions.
    Activity,
}

impl LoginFlags {
    /// Returns the user that the flag names, or that the ACL rules suggest. Returns `None` if there is no preference.
    pub(crate) fn user<'a>(&'a self, auth: &'a Auth, purpose: ConnectionUse) -> Option<&'a str> {
        let admins =
            auth.permissions.iter().filter(|(_, rules)| purpose == ConnectionUse::Activity && allows_activity(rules));
        let admin = admins.map(|(user, _)| user.as_str()).min_by_key(|user| *user != DEFAULT_USER);
        self.cache_user.as_deref().or(admin)
    }
}

/// Guesses whether ACL rules allow `ACTIVITY`, to avoid rejected attempts in the node's log.
fn allows_activity(rules: &str) -> bool {
    let last_mention = rules.split_whitespace().rev().find_map(|rule| match rule {
        "+@all" | "allcommands" | "+@admin" | "+activity" => Some(true),
        "-@all" | "nocommands" | "-@admin" | "-@dangerous" | "-activity" => Some(false),
        _ => None,
    });
    last_mention == Some(true)
        && rules.split_whitespace().any(|rule| ["~*", "allkeys", "%R~*", "%RW~*"].contains(&rule))
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) user: String,
    pub(crate) password: String,
}

/// Parses a Secret as the nodes do. Error messages are meant to follow the Secret's name.
pub(crate) fn credentials(secret: &Files, user: Option<&str>, purpose: ConnectionUse) -> Result<Credentials> {
    let mut logins = logins(secret).map_err(|problem| anyhow!(problem))?;
    logins.retain(|user, _| !user.starts_with('.'));
    let users: Vec<&str> = logins.keys().map(String::as_str).collect();
    let user = match (user, &users[..]) {
        (Some(user), _) => user,
        _ if users.contains(&DEFAULT_USER) => DEFAULT_USER,
        (None, []) => bail!("has no users"),
        (None, [only]) => only,
        // Any user will do, because `ACTIVITY` changes nothing.
        (None, [first, ..]) if purpose == ConnectionUse::Activity => first,
        (None, _) => bail!("has the users {}: choose one with --cache-user", users.join(", ")),
    };
    let passwords = logins.get(user).with_context(|| format!("has no user {user}, only {}", users.join(", ")))?;
    let password = passwords.lines().find(|line| !line.is_empty()).unwrap_or_default();
    Ok(Credentials { user: user.to_owned(), password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_secret_that_nodes_accept_gives_a_login() {
        for (secret, user, expected) in [
            ("default=new\nold app=a", None, "default new"),
            ("redis-password=p", None, "default p"),
            ("username=app password=p host=h", None, "app p"),
            ("app=a", None, "app a"),
            ("app=\u{feff}a\r\n app~=old", None, "app a"),
            ("app=a ops=o", Some("ops"), "ops o"),
            ("app=a ops=o", None, "has the users app, ops: choose one with --cache-user"),
            ("app=a", Some("ops"), "has no user ops, only app"),
        ] {
            let files = secret.split(' ').filter_map(|file| file.split_once('='));
            let files = files.map(|(name, content)| (name.to_owned(), content.into())).collect();
            let found = credentials(&files, user, ConnectionUse::Commands);
            let found =
                found.map_or_else(|error| error.to_string(), |login| format!("{} {}", login.user, login.password));
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn only_activity_chooses_an_admin() {
        let rules = [("app", "~app:* +@all"), ("default", "~* +@all -@admin"), ("ops", "%R~* +activity")];
        let permissions = rules.map(|(user, rules)| (user.to_owned(), rules.to_owned())).into();
        let auth = Auth { permissions, ..Auth::default() };
        assert_eq!(LoginFlags::default().user(&auth, ConnectionUse::Activity), Some("ops"));
        assert_eq!(LoginFlags::default().user(&auth, ConnectionUse::Commands), None);
    }
}
