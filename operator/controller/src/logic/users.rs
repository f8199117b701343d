//! Cross-checks the user names in the spec with the users in the Secret, to catch typos.

use std::collections::BTreeSet;

use crate::crd::{Auth, CacheClusterSpec};

/// Returns the users that are locked out, because the spec has ACL rules but none for them.
fn without_permissions<'a>(auth: &Auth, users: &'a BTreeSet<String>) -> Vec<&'a String> {
    let has_rules = |user: &&String| auth.permissions.is_empty() || auth.permissions.contains_key(*user);
    users.iter().filter(|user| !has_rules(user)).collect()
}

/// Describes each mismatch with its fix.
pub fn differences(spec: &CacheClusterSpec, users: &BTreeSet<String>) -> Vec<String> {
    let permissions = spec.auth.iter().flat_map(|auth| auth.permissions.keys());
    let limits = spec.client_limits.commands_per_second.keys();
    let named =
        [("auth.permissions", permissions.collect::<Vec<_>>()), ("clientLimits.commandsPerSecond", limits.collect())];
    let mut texts = Vec::new();
    let stopped = spec.auth.as_ref().map(|auth| without_permissions(auth, users)).unwrap_or_default();
    if !stopped.is_empty() {
        texts.push(format!(
            "these users have no permissions, because auth.permissions has no rules for them: {}. Add rules, such as \
             '~* &* +@all' for everything",
            list(&stopped)
        ));
    }
    let known = spec.auth.as_ref().map_or_else(
        || "without auth there is only the user default".to_owned(),
        |auth| match &auth.secret_name {
            Some(name) => format!("the Secret {name} has no such user"),
            None => "the Secret with the generated password has no such user".to_owned(),
        },
    );
    for (field, names) in named {
        let unknown: Vec<&String> = names.into_iter().filter(|name| !users.contains(*name)).collect();
        if !unknown.is_empty() {
            texts.push(format!("{field} names {}, but {known}: correct or remove it", list(&unknown)));
        }
    }
    texts
}

fn list(names: &[&String]) -> String {
    names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_user_and_one_without_permissions_are_named() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let spec = |permissions: &[&str], limits: &[&str]| {
            let permissions = permissions.iter().map(|user| ((*user).to_owned(), "~* +@all".to_owned())).collect();
            let auth = Auth { secret_name: Some("users".to_owned()), permissions, ..Auth::default() };
            let mut spec = CacheClusterSpec { auth: Some(auth), ..CacheClusterSpec::default() };
            spec.client_limits.commands_per_second = limits.iter().map(|user| ((*user).to_owned(), 1)).collect();
            spec
        };
        let users = names(&["shop", "web"]);
        assert_eq!(differences(&spec(&[], &[]), &users), Vec::<String>::new());
        assert_eq!(differences(&spec(&["shop", "web"], &["web"]), &users), Vec::<String>::new());
        assert_eq!(differences(&spec(&[], &["web"]), &users), Vec::<String>::new());
        let found = differences(&spec(&["shopp", "web"], &["webb"]), &users);
        let expected = [
            "these users have no permissions, because auth.permissions has no rules for them: shop. Add rules, such as \
             '~* &* +@all' for everything",
            "auth.permissions names shopp, but the Secret users has no such user: correct or remove it",
            "clientLimits.commandsPerSecond names webb, but the Secret users has no such user: correct or remove it",
        ];
        assert_eq!(found, expected);
        let open = CacheClusterSpec { auth: None, ..spec(&[], &["shop"]) };
        let found = differences(&open, &names(&["default"]));
        assert!(found[0].contains("names shop, but without auth there is only the user default"), "{found:?}");
    }
}
