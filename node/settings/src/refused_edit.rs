//! Revokes users even if the settings file or spec that revokes them is refused.
//!
//! No mistake elsewhere may keep a revoked user at work, so `off` always takes effect. Nothing else does: the rest may
//! be meant for other users, or be the reason for the refusal.

use std::collections::BTreeMap;

use serde_yaml_ng::Value;

use crate::{
    Auth,
    credentials::DEFAULT_USER,
    document,
    permissions::{EVERYTHING, NOTHING, is_off},
};

impl Auth {
    /// Reads those entries of `auth.permissions` in a settings file that are text.
    pub fn permissions_in(file: &str) -> BTreeMap<String, String> {
        let text = |value: &Value| value.as_str().map(str::to_owned).or_else(|| Some(value.as_u64()?.to_string()));
        let yaml = document::parse(file).unwrap_or_default();
        let entries = yaml["auth"]["permissions"].as_mapping().into_iter().flatten();
        entries.filter_map(|(user, rules)| Some((text(user)?, text(rules)?))).collect()
    }

    /// Returns these settings without the users that are `off` in the `edited` permissions.
    #[must_use]
    pub fn with_revocations(&self, edited: &BTreeMap<String, String>) -> Self {
        let mut auth = self.clone();
        if self.dir.is_none() || !edited.values().any(|rules| is_off(rules)) {
            return auth;
        }
        if self.permissions.is_empty() {
            // From the first entry on, users without one may do nothing.
            let users = edited.keys().map(String::as_str).chain([DEFAULT_USER]);
            auth.permissions = users.map(|user| (user.to_owned(), EVERYTHING.to_owned())).collect();
        }
        for (user, rules) in &mut auth.permissions {
            if edited.get(user).is_some_and(|rules| is_off(rules)) {
                NOTHING.clone_into(rules);
            }
        }
        auth.anonymous &= auth.check().is_ok();
        auth
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn off_takes_effect_and_nothing_else_does() {
        let auth = |fields: &str| serde_yaml_ng::from_str::<Auth>(&format!("{{dir: /users, {fields}}}")).unwrap();
        let both = "permissions: {app: '+get', bob: '+set'}";
        let only_app = "permissions: {app: '+get', bob: '-@all'}";
        for (former, edit, expected) in [
            (both, "permissions: {app: '-dell', bob: off}", only_app),
            (both, "permissions: {app: '+@all', bob: 'OFF -dell', new: '+@all'}", only_app),
            (both, "dri: /other, anonymous: no, permissions: {x: , y: [+get], 12: +get, bob: off}", only_app),
            (both, "anonymous: true, permissions: {bob: 'off on +@all'}", both),
            (both, "permisions: {}", both),
            ("anonymous: true", "anonymus: true, permissions: {bob: '+get'}", "anonymous: true"),
            ("", "permissions: {a: -x, b: off}", "permissions: {a: '~* &* +@all', b: -@all, default: '~* &* +@all'}"),
            ("anonymous: true", "permissions: {default: off}", "permissions: {default: '-@all'}"),
        ] {
            let edited = Auth::permissions_in(&format!("auth: {{{edit}}}"));
            assert_eq!(auth(former).with_revocations(&edited), auth(expected), "{edit}");
        }
    }
}
