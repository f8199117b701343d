//! Parses user-provided Secrets identically in the operator and the nodes (rule O25, secrets of users): logins,
//! snapshot keys, and the fingerprint that shows whether a node has the current version.

use std::collections::{BTreeMap, BTreeSet};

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
const FILE_ENDINGS: [&str; 14] = [
    ".acl",
    ".conf",
    ".crt",
    ".env",
    ".ini",
    ".json",
    ".key",
    ".md",
    ".pem",
    ".properties",
    ".txt",
    ".yaml",
    ".yml",
    "readme",
];
/// The extensions by which editors, package managers and people mark a file's copy, which has the former passwords.
const BACKUP_EXTENSIONS: [&str; 11] =
    ["backup", "bak", "dpkg-dist", "dpkg-old", "old", "orig", "rpmsave", "save", "swo", "swp", "tmp"];
/// Windows notes the origin of a download in a stream of this name, which WSL turns into a file.
const ORIGIN_NOTE: &str = ":zone.identifier";
/// Marks a PEM certificate or private key.
const PEM: &str = "-----BEGIN ";

/// Normalizes a key, so that `REDIS_PASSWORD`, `redis-password` and `redisPassword` are equal.
fn plain(key: &str) -> String {
    key.replace(['-', '_', '.'], "").to_ascii_lowercase()
}

/// Returns the files of a Secret or folder without the backups among them.
pub fn without_backups(files: &Files) -> impl Iterator<Item = (&str, &[u8])> {
    let files = files.iter().map(|(name, content)| (name.as_str(), content.as_slice()));
    files.filter(|(name, _)| !is_backup(name))
}

/// A number or a date may follow the extension, as in `shop.bak2` and `shop.bak.20260105`.
fn is_backup(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let unnumbered = name.trim_end_matches(|last: char| last.is_ascii_digit() || ".-_".contains(last));
    name.ends_with(['~', '#'])
        || name.ends_with(ORIGIN_NOTE)
        || unnumbered.rsplit_once('.').is_some_and(|(_, extension)| BACKUP_EXTENSIONS.contains(&extension))
}

fn text_of(key: &str, content: &[u8]) -> Result<String, String> {
    let text = mizuya_text::decode(content).map_err(|error| format!("has the key {key}, which is {error}"))?;
    // Files that were appended to each other have a byte order mark in the middle.
    Ok(text.replace('\u{feff}', ""))
}

/// Returns the passwords in a file's text, one per line. Refuses the lines that are not meant as one, because a
/// stranger could guess them, or their owner could not type them.
fn passwords_in(key: &str, text: &str) -> Result<String, String> {
    let lines = text.lines().map(|line| line.trim_end_matches('\r')).filter(|line| !line.trim().is_empty());
    let passwords = lines.map(|line| {
        let lowercase = line.to_ascii_lowercase();
        if line.contains(['\0', '\r']) {
            Err(format!(
                "has a NUL or a carriage return within a password of {key}; save it as UTF-8 with Unix line ends"
            ))
        } else if line.starts_with("# ") {
            Err(format!("has a comment in {key}, but every line is a password; remove it"))
        } else if hash_in_acl(lowercase.as_bytes()).is_some() {
            Ok(lowercase)
        } else {
            Ok(line.to_owned())
        }
    });
    Ok(passwords.collect::<Result<Vec<_>, _>>()?.join("\n"))
}

/// Reads each file as one user. Fails if a file shows that the Secret has another purpose.
fn users(files: &Files) -> Result<BTreeMap<String, String>, String> {
    const FIX: &str =
        "write the name of each user as a key and its password as the value, or use the keys username and password";
    let mut users = BTreeMap::new();
    for (key, content) in without_backups(files) {
        let name = plain(key);
        let content = text_of(key, content)?;
        if name == NAMES[0] {
            return Err("has a username but no password: add the key password".to_owned());
        }
        if content.contains(PEM) {
            return Err(format!("has a certificate or private key in {key}, not a password: {FIX}"));
        }
        // File managers name a copy with a space, which no user of Redis has.
        if FILE_ENDINGS.iter().any(|ending| key.to_ascii_lowercase().ends_with(ending))
            || key.contains(char::is_whitespace)
        {
            return Err(format!("has the key {key}, which is a file and not a user: {FIX}"));
        }
        if CONNECTION.contains(&name.as_str()) || name.ends_with("password") || name.ends_with("username") {
            return Err(format!("has the key {key}, which is a connection parameter and not a user name: {FIX}"));
        }
        users.insert(key.to_owned(), passwords_in(key, &content)?);
    }
    if users.is_empty() { Err(format!("has no users: {FIX}")) } else { Ok(users) }
}

/// Returns each user's passwords, one per line. Usually each file is named after a user. A `kubernetes.io/basic-auth`
/// Secret, or one made for Redis, holds a single login instead; reading it file by file would create a user `username`
/// with a well-known password. The error message is meant to follow the name of the Secret or folder.
pub fn logins(files: &Files) -> Result<BTreeMap<String, String>, String> {
    if files.contains_key(ACL_FILE) {
        return Err(format!(
            "has a Redis ACL file {ACL_FILE}: write the name of each user as a key instead, and its password as the \
             value"
        ));
    }
    let Some((name, text)) = single_login(files)? else { return users(files) };
    let passwords = passwords_in(&name, &text)?;
    Ok([(name, passwords)].into())
}

/// Returns the user's name and the text of its passwords, if the files hold a single login.
fn single_login(files: &Files) -> Result<Option<(String, String)>, String> {
    let text = |name: &&str| {
        without_backups(files).find(|(key, _)| plain(key) == *name).map(|(key, content)| text_of(key, content))
    };
    let Some(password) = PASSWORDS.iter().find_map(text).transpose()? else { return Ok(None) };
    let name = NAMES.iter().find_map(text).transpose()?;
    let name = name.as_deref().map_or(DEFAULT_USER, str::trim);
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("has no valid user name in username: correct it, or remove the key for the user default".to_owned());
    }
    Ok(Some((name.to_owned(), password)))
}

/// Returns those [`logins`] of `former` that `files` still have. So files that are refused grant nothing, but revoke.
pub fn remaining_logins(former: &Files, files: &Files) -> BTreeMap<String, String> {
    let remaining = |(name, passwords): (String, String)| {
        let text = match single_login(files) {
            Ok(Some((single, text))) if single == name => text,
            _ => text_of(&name, files.get(&name)?).ok()?,
        };
        let lines: BTreeSet<String> = text.lines().filter_map(|line| passwords_in(&name, line).ok()).collect();
        let kept: Vec<&str> = passwords.lines().filter(|password| lines.contains(*password)).collect();
        (!kept.is_empty()).then(|| (name, kept.join("\n")))
    };
    logins(former).unwrap_or_default().into_iter().filter_map(remaining).collect()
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
    for (byte, [high, low]) in hash.iter_mut().zip(digits.as_chunks().0) {
        *byte = digit(*high)? << 4 | digit(*low)?;
    }
    Some(hash)
}

/// Minimum length of a snapshot encryption key, in bytes.
pub const SHORTEST_KEY: usize = 16;

/// Parses the snapshot keys, one per line and newest first. Returns `None` if there is no key, or a key is too short.
///
/// The lines of the undecoded file follow those of its text. A key need not be text, and stored snapshots may be
/// encrypted with a line that includes a byte order mark.
pub fn snapshot_keys(file: &[u8]) -> Option<Vec<Vec<u8>>> {
    let lines = |bytes: &[u8]| {
        let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
        let keys: Vec<Vec<u8>> = lines.map(<[u8]>::to_vec).collect();
        if keys.iter().all(|key| key.len() >= SHORTEST_KEY) { keys } else { Vec::new() }
    };
    let mut keys = lines(text_of("", file).unwrap_or_default().as_bytes());
    for key in lines(file) {
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    (!keys.is_empty()).then_some(keys)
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
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 4);
        assert_eq!(fingerprint([Some(&one)]), all[0]);
        assert!(fingerprint([None, None]).is_empty());
    }

    #[test]
    fn a_password_in_a_legacy_encoding_is_refused() {
        let error = logins(&Files::from([("shop".to_owned(), b"gr\xfcn".to_vec())])).unwrap_err();
        assert_eq!(error, "has the key shop, which is not UTF-8 text; save it as UTF-8");
    }

    #[test]
    fn a_hash_in_capitals_is_no_password() {
        let logins = logins(&Files::from([("shop".to_owned(), format!("#{}", "AB".repeat(32)).into_bytes())])).unwrap();
        assert_eq!(hash_in_acl(logins["shop"].as_bytes()), Some([0xab; 32]));
    }

    #[test]
    fn a_snapshot_key_is_the_same_in_every_encoding_and_former_readings_still_decrypt() {
        const KEY: &str = "the first random text";
        let marked = format!("\u{feff}{KEY}");
        assert_eq!(snapshot_keys(format!("{marked}\r\n").as_bytes()).unwrap(), [KEY.as_bytes(), marked.as_bytes()]);
        let utf16: Vec<u8> = format!("{marked}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(snapshot_keys(&utf16).unwrap(), [KEY.as_bytes()]);
        assert_eq!(snapshot_keys(format!("a newer random text\n{marked}").as_bytes()).unwrap()[1], KEY.as_bytes());
        assert_eq!(snapshot_keys(&[0x80; 32]).unwrap(), [[0x80; 32]]);
        assert_eq!(snapshot_keys(format!("{KEY}\nshort").as_bytes()), None);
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
            // Files as editors leave them.
            (&[("username", "\u{feff}shop\r\n"), ("password", "\u{feff}b")], Ok(&[("shop", "b")])),
            (&[("shop", "\u{feff}new"), ("shop~", "old"), ("#shop#", "ne"), ("left.bak", "a")], Ok(&[("shop", "new")])),
            (&[("a", "new"), ("a.BAK", "1"), ("a.save.1", "2"), ("a:Zone.Identifier", "3")], Ok(&[("a", "new")])),
            (&[("a.bakery", "1"), ("bak2", "2")], Ok(&[("a.bakery", "1"), ("bak2", "2")])),
            (&[("shop", "\u{feff}old\r\n\u{feff}new \r\n \r\n")], Ok(&[("shop", "old\nnew ")])),
            (&[("shop", "# production\nnew")], Err("has a comment in shop")),
            (&[("password", "n\0e\0w\0")], Err("has a NUL or a carriage return within a password of default")),
            (&[("shop", "new"), ("Readme", "text")], Err("has the key Readme, which is a file")),
            (&[("default~", "old")], Err("has no users")),
            (&[("default", "new"), ("default - Copy", "old")], Err("has the key default - Copy, which is a file")),
            (&[("default.txt", "a")], Err("has the key default.txt, which is a file")),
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
                    let expected = expected.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
                    assert_eq!(found, expected.collect::<BTreeMap<_, _>>());
                }
                (Err(found), Err(expected)) => assert!(found.starts_with(expected), "{found}"),
                (found, _) => panic!("{files:?}: {found:?}"),
            }
        }
    }

    #[test]
    fn refused_files_revoke_logins_and_add_none() {
        let files = |all: &[(&str, &str)]| {
            all.iter().map(|(name, text)| (name.to_string(), text.as_bytes().to_vec())).collect()
        };
        let remaining = |former, new| {
            let (former, new): (Files, Files) = (files(former), files(new));
            Vec::from_iter(remaining_logins(&former, &new).into_iter().map(|(name, text)| format!("{name} {text}")))
        };
        let users = &[("app", "one\ntwo"), ("gone", "one"), ("web", "three")][..];
        let refused = &[("app", "# new\r\ntwo\r\nfour"), ("new", "five"), ("redis.conf", "one"), ("web", "")][..];
        assert_eq!(remaining(users, refused), ["app two"]);
        let single = &[("username", "app"), ("password", "one\ntwo")][..];
        assert_eq!(remaining(single, &[("username", "app"), ("password", "# old\none")]), ["app one"]);
        assert!(remaining(single, &[("username", "other"), ("password", "# old\none")]).is_empty());
    }
}
