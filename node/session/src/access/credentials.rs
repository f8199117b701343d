//! Stores passwords as hashes: the node never needs the plaintext.

use mizuya_settings::credentials::hash_in_acl;
use sha2::{Digest, Sha256};

type Hash = [u8; 32];

/// The valid passwords of one user. There are two during a rotation.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Passwords(Vec<Hash>);

fn hash(password: &[u8]) -> Hash {
    Sha256::digest(password).into()
}

/// Returns the password hash for one line of a password file. The line is either the password, or `#` and its hash, as
/// in Redis' `ACL LIST`.
fn hash_of_line(line: &[u8]) -> Hash {
    hash_in_acl(line).unwrap_or_else(|| hash(line))
}

impl Passwords {
    /// Parses a password file: each line is a password, or `#` and its SHA-256 hash. Spaces are part of the password.
    pub(super) fn read(text: &str) -> Self {
        let lines = text.lines().map(|line| line.trim_end_matches('\r')).filter(|line| !line.is_empty());
        Self(lines.map(|line| hash_of_line(line.as_bytes())).collect())
    }

    /// Ignores a byte order mark and line endings, as in the file. An application that reads the Secret sends them.
    pub(super) fn contain(&self, password: &[u8]) -> bool {
        let text = mizuya_text::decode(password).unwrap_or_default();
        let line = text.trim_end_matches(['\r', '\n']);
        // The comparison's timing can leak only the hash, which reveals nothing about the password.
        self.0.contains(&hash(password)) || !line.is_empty() && self.0.contains(&hash(line.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_be_given_as_redis_shows_it() {
        let hash = "#16367aacb67a4a017c8da8ab95682ccb390863780f7114dda0a0e0c55644c7c4";
        let passwords = Passwords::read(&format!("{hash}\r\n#first\n"));
        for (password, is_right) in [
            ("second", true),
            ("second\n", true),
            ("second\r\n", true),
            ("\u{feff}second\r\n", true),
            ("second ", false),
            ("\n", false),
            ("#first", true),
            ("first", false),
            (hash, false),
        ] {
            assert_eq!(passwords.contain(password.as_bytes()), is_right, "{password}");
        }
    }
}
