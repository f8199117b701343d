//! What an edit of `auth` changes although the file or spec that has it is refused.
//!
//! No mistake elsewhere may keep a revoked user at work. So each user's rules take effect by themselves.

use crate::{
    Auth, document,
    permissions::{self, EVERYTHING, NOTHING},
};

impl Auth {
    /// Reads only this section of a settings file, without its unknown settings.
    pub fn in_file(text: &str) -> Option<Self> {
        let mut section = document::parse(text).ok()?.get("auth")?.clone();
        let fields = section.as_mapping_mut()?;
        fields.retain(|name, _| matches!(name.as_str(), Some("dir" | "anonymous" | "permissions")));
        serde_yaml_ng::from_value(section).ok()
    }

    /// Returns these settings with the valid rules of a refused `edit`. A user with invalid rules keeps the former
    /// ones, unless the new ones say `off`. The edit neither admits anonymous clients, nor lifts all rules.
    #[must_use]
    pub fn with_refused(&self, edit: &Self) -> Self {
        let mut auth = self.clone();
        if self.dir.is_none() || edit.dir != self.dir {
            return auth;
        }
        if !edit.permissions.is_empty() {
            let rules = |(user, rules): (&String, &String)| (user.clone(), self.usable_rules(user, rules));
            auth.permissions = edit.permissions.iter().map(rules).collect();
        }
        auth.anonymous &= edit.anonymous && auth.check().is_ok();
        auth
    }

    fn usable_rules(&self, user: &str, edited: &str) -> String {
        let is_off = || edited.split_whitespace().any(|word| word.eq_ignore_ascii_case("off"));
        match permissions::parse(user, edited) {
            Ok(rules) => permissions::to_text(&rules),
            Err(_) if is_off() => NOTHING.to_owned(),
            Err(_) if self.permissions.is_empty() => EVERYTHING.to_owned(),
            Err(_) => self.permissions.get(user).map_or(NOTHING, String::as_str).to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_rules_and_revocations_take_effect_and_invalid_rules_do_not() {
        let auth = |fields: &str| Auth::in_file(&format!("typo: 1\nauth: {{dir: /users, {fields}}}")).unwrap();
        let both = "permissions: {app: '+get', bob: '+set'}";
        for (former, edit, expected) in [
            (both, "permissions: {app: '-dell', bob: 'off'}", "permissions: {app: '+get', bob: '-@all'}"),
            (both, "permissions: {app: '+ping', bob: 'off -dell'}", "permissions: {app: '+ping', bob: '-@all'}"),
            (both, "permissions: {new: '+@all -dell'}", "permissions: {new: '-@all'}"),
            (both, "permisions: {}, anonymous: true", both),
            ("", "permissions: {app: '-dell', bob: 'off'}", "permissions: {app: '~* &* +@all', bob: '-@all'}"),
            ("anonymous: true", "anonymus: true", ""),
            ("anonymous: true", "anonymous: true, permissions: {default: 'off'}", "permissions: {default: '-@all'}"),
        ] {
            assert_eq!(auth(former).with_refused(&auth(edit)), auth(expected), "{edit}");
        }
    }
}
