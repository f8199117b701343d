//! Parses user-provided Secrets identically in the operator and the nodes (rule O25, secrets of users): logins,
//! snapshot keys, and the fingerprint that shows whether a node has the current version.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

/// Content of the files of a Secret, by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The user of clients that give only a password.
pub const DEFAULT_USER: &str = "default";

/// Hashes the files of all folders. Empty if there are no files. Only nodes and the operator may see the result,
/// because it allows offline password guessing.
pub fn fingerprint<'a>(folders: impl IntoIterator<Item = Option<&'a Files>>) -> Vec<u8> {
    let mut hash = Sha256::new();
    let mut has_files = false;
    for (index, files) in folders.into_iter().enumerate() {
        for (name, content) in files.into_iter().flatten() {
            has_files = true;
            for part in [&[index as u8], name.as_bytes(), content] {
                hash.update((part.len() as u64).to_le_bytes());
                hash.update(part);
            }
        }
    }
    if !has_files {
        return Vec::new();
    }
    hash.finalize().to_vec()
}

/// Keys that hold the password in a single-login Secret, as other tools write them. This list and the next two are
/// matched after normalization by [`plain`].
const PASSWORDS: [&str; 6] = ["password", "redispassword", "valkeypassword", "pass", "passwd", "pwd"];
/// Keys that hold the user name in a single-login Secret. Without one, the user is `default`.
const NAMES: [&str; 6] = ["username", "user", "redisusername", "redisuser", "valkeyusername", "valkeyuser"];
/// Keys that hold other connection details. Read as user names, most would get a guessable password.
const CONNECTION: [&str; 8] = ["endpoint", "host", "hostname", "port", "secret", "token", "uri", "url"];
/// A Redis ACL file. Read as a user, each of its lines would become a valid password.
const ACL_FILE: &str = "users.acl";
/// Extensions of other configuration files whose lines must not become passwords.
const FILE_ENDINGS: [&str; 10] =
    [".acl", ".conf", ".crt", ".env", ".json", ".key", ".pem", ".properties", ".yaml", ".yml"];
/// Marks a PEM certificate or private key.
const PEM: &[u8] = b"-----BEGIN ";

/// Normalizes a key, so that `REDIS_PASSWORD`, `redis-password` and `redisPassword` are equal.
fn plain(key: &str) -> String {
    key.replace(['-', '_', '.'], "").to_ascii_lowercase()
}

/// Reads each file as one user. Fails if a file shows that the Secret has another purpose.
fn users(files: &Files) -> Result<BTreeMap<&str, &[u8]>, String> {
    const FIX: &str =
        "write the name of each user as a key and its password as the value, or use the keys username and password";
    for (key, content) in files {
        let name = plain(key);
        if name == NAMES[0] {
            return Err("has a username but no password: add the key password".to_owned());
        }
        if content.windows(PEM.len()).any(|text| text == PEM) {
            return Err(format!("has a certificate or private key in {key}, not a password: {FIX}"));
        }
        if FILE_ENDINGS.iter().any(|ending| key.ends_with(ending)) {
            return Err(format!("has the key {key}, which is a file and not a user: {FIX}"));
        }
        if CONNECTION.contains(&name.as_str()) || name.ends_with("password") || name.ends_with("username") {
            return Err(format!("has the key {key}, which is a connection parameter and not a user name: {FIX}"));
        }
    }
    Ok(files.iter().map(|(name, passwords)| (name.as_str(), passwords.as_slice())).collect())
}

/// Returns each user's passwords, one per line. Usually each file is named after a user. A `kubernetes.io/basic-auth`
/// Secret, or one made for Redis, holds a single login instead; reading it file by file would create a user `username`
/// with a well-known password. The error message is meant to follow the name of the Secret or folder.
pub fn logins(files: &Files) -> Result<BTreeMap<&str, &[u8]>, String> {
    if files.contains_key(ACL_FILE) {
        return Err(format!(
            "has a Redis ACL file {ACL_FILE}: write the name of each user as a key instead, and its password as the \
             value"
        ));
    }
    let file = |name: &&str| files.iter().find(|(key, _)| plain(key) == *name).map(|(_, content)| content);
    let Some(password) = PASSWORDS.iter().find_map(file) else { return users(files) };
    let name = NAMES.iter().find_map(file);
    let name = name.map_or(Ok(DEFAULT_USER), |name| std::str::from_utf8(name).map(str::trim));
    match name {
        Ok(name) if !name.is_empty() && !name.contains(char::is_whitespace) => Ok([(name, password.as_slice())].into()),
        _ => Err("has no valid user name in username: correct it, or remove the key for the user default".to_owned()),
    }
}

/// Parses a password hash as `ACL LIST` shows it: `#` and 64 hex digits.
pub fn hash_in_acl(text: &[u8]) -> Option<[u8; 32]> {
    let digits = text.strip_prefix(b"#").filter(|digits| digits.len() == 64)?;
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    let mut hash = [0; 32];
    for (byte, pair) in hash.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(hash)
}

/// Minimum length of a snapshot encryption key, in bytes.
pub const SHORTEST_KEY: usize = 16;

/// Parses the snapshot keys, one per line and newest first. Returns `None` if there is no key, or a key is too short.
pub fn snapshot_keys(text: &[u8]) -> Option<Vec<&[u8]>> {
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let keys: Vec<&[u8]> = lines.collect();
    (!keys.is_empty() && keys.iter().all(|key| key.len() >= SHORTEST_KEY)).then_some(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_difference_changes_the_fingerprint() {
        let files = |text: &str| Files::from([("app".to_owned(), text.as_bytes().to_vec())]);
        let one = files("one");
        let two = files("two");
        let all =
            [[Some(&one), None], [Some(&two), None], [None, Some(&one)], [Some(&one), Some(&two)]].map(fingerprint);
        assert_eq!(all.iter().collect::<std::collections::BTreeSet<_>>().len(), 4);
        assert_eq!(fingerprint([Some(&one)]), all[0]);
        assert!(fingerprint([None, None]).is_empty());
    }

    #[test]
    fn a_secret_with_one_login_has_one_user() {
        for (files, expected) in [
            (&[("default", "a"), ("shop", "b")][..], Ok(&[("default", "a"), ("shop", "b")][..])),
            // A kubernetes.io/basic-auth Secret, and the layout of database operators and service bindings.
            (&[("username", "shop\n"), ("password", "b")], Ok(&[("shop", "b")])),
            (&[("host", "a"), ("password", "b"), ("uri", "c"), ("user", "shop")], Ok(&[("shop", "b")])),
            // The layouts of Redis charts and operators.
            (&[("password", "b")], Ok(&[("default", "b")])),
            (&[("redis-password", "b")], Ok(&[("default", "b")])),
            (&[("user", "b"), ("shop", "c")], Ok(&[("shop", "c"), ("user", "b")])),
            // Other ways to write one login.
            (&[("user", "shop"), ("pass", "b")], Ok(&[("shop", "b")])),
            (&[("USERNAME", "shop"), ("PASSWORD", "b")], Ok(&[("shop", "b")])),
            (&[("REDIS_HOST", "a"), ("REDIS_USER", "shop"), ("REDIS_PASSWORD", "b")], Ok(&[("shop", "b")])),
            // Secrets that were made for something else.
            (&[("tls.crt", "-----BEGIN CERTIFICATE-----\na")], Err("has a certificate or private key in tls.crt")),
            (&[("redis.conf", "port 6379")], Err("has the key redis.conf, which is a file")),
            (
                &[("DB_USER", "shop"), ("DB_PASSWORD", "b")],
                Err("has the key DB_PASSWORD, which is a connection parameter"),
            ),
            (&[("auth", "b"), ("port", "6379")], Err("has the key port, which is a connection parameter")),
            (&[("jane.doe", "a"), ("passport", "b")], Ok(&[("jane.doe", "a"), ("passport", "b")])),
            (&[("username", "shop")], Err("has a username but no password")),
            (&[("username", " "), ("password", "b")], Err("has no valid user name in username")),
            (&[("users.acl", "user default on nopass ~* +@all")], Err("has a Redis ACL file users.acl")),
        ] {
            let files: Files =
                files.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect();
            match (logins(&files), expected) {
                (Ok(found), Ok(expected)) => {
                    let expected = expected.iter().map(|(name, text)| (*name, text.as_bytes()));
                    assert_eq!(found, expected.collect::<BTreeMap<_, _>>());
                }
                (Err(found), Err(expected)) => assert!(found.starts_with(expected), "{found}"),
                (found, _) => panic!("{files:?}: {found:?}"),
            }
        }
    }
}
