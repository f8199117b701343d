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
    pub(super) fn read(text: &[u8]) -> Self {
        let lines = text.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
        Self(lines.filter(|line| !line.is_empty()).map(hash_of_line).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Ignores line endings after the password, as in the file. An application that reads the same Secret sends them.
    pub(super) fn contain(&self, password: &[u8]) -> bool {
        let length = password.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        // The comparison's timing can leak only the hash, which reveals nothing about the password.
        self.0.contains(&hash(password)) || length > 0 && self.0.contains(&hash(&password[..length]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_be_given_as_redis_shows_it() {
        let hash = "#16367aacb67a4a017c8da8ab95682ccb390863780f7114dda0a0e0c55644c7c4";
        let passwords = Passwords::read(format!("{hash}\r\n#first\n").as_bytes());
        for (password, is_right) in [
            ("second", true),
            ("second\n", true),
            ("second\r\n", true),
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
