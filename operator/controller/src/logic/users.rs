//! Cross-checks the user names in the spec with the users in the Secret, to catch typos.

use std::collections::BTreeSet;

use crate::crd::CacheClusterSpec;

/// Describes each mismatch with its fix.
pub fn differences(spec: &CacheClusterSpec, users: &BTreeSet<String>) -> Vec<String> {
    let with_rules: Vec<&str> = spec.auth.iter().flat_map(|auth| auth.permissions.keys()).map(String::as_str).collect();
    let with_limits = spec.client_limits.commands_per_second.keys().map(String::as_str).collect();
    let mut texts = Vec::new();
    // A user is locked out if the spec has ACL rules, but none for that user.
    let locked_out: Vec<&str> = users.iter().map(String::as_str).filter(|user| !with_rules.contains(user)).collect();
    if !with_rules.is_empty() && !locked_out.is_empty() {
        texts.push(format!(
            "these users have no permissions, because auth.permissions has no rules for them: {}. Add rules, such as \
             '~* &* +@all' for everything",
            locked_out.join(", ")
        ));
    }
    let known = match spec.auth.as_ref().map(|auth| &auth.secret_name) {
        None => "without auth there is only the user default".to_owned(),
        Some(Some(name)) => format!("the Secret {name} has no such user"),
        Some(None) => "the Secret with the generated password has no such user".to_owned(),
    };
    for (field, mut names) in [("auth.permissions", with_rules), ("clientLimits.commandsPerSecond", with_limits)] {
        names.retain(|name| !users.contains(*name));
        if !names.is_empty() {
            texts.push(format!("{field} names {}, but {known}: correct or remove it", names.join(", ")));
        }
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::Auth;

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
