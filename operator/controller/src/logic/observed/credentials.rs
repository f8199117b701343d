//! Validates the user-provided Secrets named in `auth`, `tls`, `storage` and `loads` (rule O25, secrets of users).

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use mizuya_pki::{
    CA_CERTIFICATE, CERTIFICATE, Certificate, file,
    tls::{self, ClientCertificates},
};
use mizuya_settings::credentials::{
    DEFAULT_USER, Files, SHORTEST_KEY, fingerprint, logins, snapshot_keys, without_backups,
};

use crate::{
    crd::{CacheCluster, CacheClusterSpec, Loads},
    logic::children::config_map::DATA_KEY,
};

/// Type of the condition that reports whether all nodes use the newest version of the Secrets.
pub const CONDITION: &str = "CredentialsInSync";

/// A user-provided Secret.
#[derive(Clone, Debug, Default)]
pub struct NamedSecret {
    /// The Secret's name and resource version.
    pub version: String,
    pub files: Files,
}

impl NamedSecret {
    /// Omits keys that begin with a dot. Nodes skip such files, because Kubernetes uses those names in Secret volumes.
    pub fn new(version: String, mut files: Files) -> Self {
        files.retain(|name, _| !name.starts_with('.'));
        Self { version, files }
    }

    pub fn resource_version(&self) -> &str {
        self.version.rsplit(' ').next().unwrap_or_default()
    }
}

/// Facts derived from a cluster's user-provided Secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// Why nodes could not use the Secrets, and how to fix that.
    pub problem: Option<String>,
    /// The fingerprint that up-to-date nodes report. Empty without `auth` and `tls`.
    pub fingerprint: Vec<u8>,
    /// Names and resource versions of the Secrets, for messages.
    pub versions: String,
    /// Names of all users that can log in.
    pub users: BTreeSet<String>,
    /// Expiry of the client port's certificate.
    pub certificate_expiry: Option<Timestamp>,
    /// `host:port` of the database and of the other caches that `spec.postgres.loads` connects to.
    pub load_servers: BTreeSet<String>,
}

/// The Secrets that `spec.postgres.loads` names. `None` if a Secret doesn't exist.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadSecrets<'a> {
    pub database: Option<&'a NamedSecret>,
    pub warm_caches: Option<&'a NamedSecret>,
}

impl Credentials {
    /// Validates the Secrets. Each argument is `None` if its Secret doesn't exist.
    pub fn new(
        spec: &CacheClusterSpec,
        users: Option<&NamedSecret>,
        tls: Option<&NamedSecret>,
        storage: Option<&NamedSecret>,
    ) -> Self {
        let versions: Vec<&str> = [users, tls].into_iter().flatten().map(|secret| secret.version.as_str()).collect();
        let files = [users, tls].map(|secret| secret.map(|secret| &secret.files));
        let problem = auth_problem(spec, users);
        let problem = problem.or_else(|| tls_problem(spec, tls)).or_else(|| storage_problem(spec, storage));
        let names = users.and_then(|secret| logins(&secret.files).ok()).into_iter().flatten().map(|(name, _)| name);
        let has_anonymous = spec.auth.as_ref().is_none_or(|auth| auth.allow_anonymous);
        let users = names.chain(has_anonymous.then(|| DEFAULT_USER.to_owned())).collect();
        let certificate_expiry = tls.and_then(|secret| expiry(&secret.files));
        Self {
            problem,
            fingerprint: fingerprint(files),
            versions: versions.join(", "),
            users,
            certificate_expiry,
            load_servers: BTreeSet::new(),
        }
    }

    /// Adds the servers that the nodes' network policy must allow, or the reason why nodes couldn't use these Secrets.
    #[must_use]
    pub fn with_loads(self, spec: &Loads, secrets: LoadSecrets<'_>) -> Self {
        match load_servers(spec, secrets) {
            Ok(load_servers) => Self { load_servers, ..self },
            Err(problem) => Self { problem: self.problem.or(Some(problem)), ..self },
        }
    }

    /// Whether the status already confirms that all nodes use this version, so that polling one node is enough.
    pub fn are_confirmed(&self, cluster: &CacheCluster) -> bool {
        let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
        let confirms = |message: &str| message.ends_with(&self.versions);
        self.fingerprint.is_empty()
            || conditions.any(|old| old.type_ == CONDITION && old.status == "True" && confirms(&old.message))
    }
}

/// Whether `name` is a valid Secret name. Other strings must not end up in a request path.
pub fn is_secret_name(name: &str) -> bool {
    let is_inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_inner)
}

/// Builds the message for a Secret that does not exist.
pub fn missing(field: &str, name: &str, content: &str) -> String {
    if !is_secret_name(name) {
        return format!(
            "{field}: '{name}' is not the name of a Secret: name one in the namespace of the cache, with {content}"
        );
    }
    format!("{field}: the Secret {name} does not exist: create it with {content}")
}

fn auth_problem(spec: &CacheClusterSpec, secret: Option<&NamedSecret>) -> Option<String> {
    const CONTENT: &str = "the name of each user as a key, and the user's password as its value";
    const FIELD: &str = "auth.secretName";
    let given = spec.auth.as_ref()?.secret_name.as_deref();
    let Some(secret) = secret else {
        return Some(
            given.map_or("the password is not generated yet".to_owned(), |name| missing(FIELD, name, CONTENT)),
        );
    };
    let name = given.unwrap_or("with the generated password");
    if secret.files.is_empty() {
        return Some(format!("{FIELD}: the Secret {name} is empty, or all its keys begin with a dot: add {CONTENT}"));
    }
    let logins = match logins(&secret.files) {
        Ok(logins) => logins,
        Err(problem) => return Some(format!("{FIELD}: the Secret {name} {problem}")),
    };
    let is_empty = |password: &str| password.chars().all(|c| c.is_ascii_control());
    let (user, _) = logins.into_iter().find(|(_, password)| is_empty(password))?;
    Some(format!("{FIELD}: the Secret {name} has no password for {user}: add one, or remove the key"))
}

fn tls_problem(spec: &CacheClusterSpec, secret: Option<&NamedSecret>) -> Option<String> {
    const FIELD: &str = "tls.secretName";
    let spec = spec.tls.as_ref()?;
    let given = spec.secret_name.as_deref();
    let Some(secret) = secret else {
        let missing = |name| missing(FIELD, name, "tls.crt and tls.key, for example by cert-manager");
        return Some(given.map_or("the certificate is not issued yet".to_owned(), missing));
    };
    let name = given.unwrap_or("with the issued certificate");
    let clients =
        if spec.require_client_certificate { ClientCertificates::Required } else { ClientCertificates::Ignored };
    let problem = tls::server(&secret.files, clients).err()?;
    let authority = if spec.require_client_certificate { ", and the CA of your clients" } else { "" };
    Some(format!(
        "{FIELD}: in the Secret {name}, {problem}: write a certificate and its key into it{authority}. Until then, \
         running nodes keep the previous certificate"
    ))
}

fn expiry(files: &Files) -> Option<Timestamp> {
    Timestamp::from_second(Certificate::first(file(files, CERTIFICATE).ok()?, CERTIFICATE).ok()?.expires_at).ok()
}

fn storage_problem(spec: &CacheClusterSpec, secret: Option<&NamedSecret>) -> Option<String> {
    const FIELD: &str = "storage.encryptionSecretName";
    let name = spec.storage.as_ref()?.encryption_secret_name.as_ref()?;
    let Some(secret) = secret else { return Some(missing(FIELD, name, "a random string in the entry 'key'")) };
    let has_keys = secret.files.get(DATA_KEY.1).is_some_and(|text| snapshot_keys(text).is_some());
    (!has_keys).then(|| {
        format!(
            "{FIELD}: the Secret {name} has no usable {}: write a random string of at least {SHORTEST_KEY} characters \
             into it",
            DATA_KEY.1
        )
    })
}

fn load_servers(spec: &Loads, secrets: LoadSecrets<'_>) -> Result<BTreeSet<String>, String> {
    const DATABASE: &str = "an address such as postgresql://reader:password@host:5432/database in uri";
    const CACHES: &str = "an address such as rediss://user:password@host:3320 in each key except ca.crt";
    let field = "postgres.loads.secretName";
    let name = &spec.secret_name;
    let files = &secrets.database.ok_or_else(|| missing(field, name, DATABASE))?.files;
    let database = files.get("uri").and_then(|uri| server_in(uri, &["postgresql", "postgres"], 5432));
    let mut servers = BTreeSet::from([database.ok_or_else(|| format!("{field}: the Secret {name} needs {DATABASE}"))?]);
    if let Some(name) = &spec.warm_caches_secret_name {
        let field = "postgres.loads.warmCachesSecretName";
        let files = &secrets.warm_caches.ok_or_else(|| missing(field, name, CACHES))?.files;
        for (key, address) in without_backups(files).filter(|(key, _)| *key != CA_CERTIFICATE) {
            let server = server_in(address, &["redis", "rediss"], 6379);
            servers.insert(server.ok_or_else(|| format!("{field}: the Secret {name} needs {CACHES}; {key} has none"))?);
        }
    }
    Ok(servers)
}

/// Extracts `host:port` from an address. Everything up to the last `@` is dropped first, so that no part of a password
/// remains.
fn server_in(address: &[u8], schemes: &[&str], default_port: u16) -> Option<String> {
    let address = mizuya_text::decode(address).ok()?;
    let (scheme, rest) = address.trim().split_once("://")?;
    let server = rest.rsplit('@').next()?.split(['/', '?']).next()?;
    let (host, port) = match server.rsplit_once(':').filter(|_| !server.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (server, default_port),
    };
    (schemes.contains(&scheme) && !host.is_empty() && port > 0).then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::{Auth, Storage, Tls};

    fn secret(files: &[(&str, &str)]) -> NamedSecret {
        let files = files.iter().map(|(name, content)| ((*name).to_owned(), content.as_bytes().to_vec())).collect();
        NamedSecret::new("s 1".to_owned(), files)
    }

    #[test]
    fn a_secret_that_nodes_could_not_use_is_named_with_what_it_lacks() {
        let auth = Some(Auth { secret_name: Some("users".to_owned()), ..Auth::default() });
        let tls =
            Some(Tls { secret_name: Some("cert".to_owned()), require_client_certificate: true, ..Tls::default() });
        let spec = CacheClusterSpec { auth, tls, ..CacheClusterSpec::default() };
        let signed = rcgen::generate_simple_self_signed(["cache".to_owned()]).unwrap();
        let certificate = signed.cert.pem();
        let key = signed.signing_key.serialize_pem();
        let with_authority = |text: &str| secret(&[("tls.crt", &certificate), ("tls.key", &key), ("ca.crt", text)]);
        let good = (secret(&[("app", "x")]), with_authority(&certificate));
        let wrong_authority = with_authority("a");
        let problem = |users, tls| Credentials::new(&spec, users, tls, None).problem.unwrap_or_default();
        assert_eq!(problem(Some(&good.0), Some(&good.1)), "");
        assert!(problem(None, Some(&good.1)).contains("the Secret users does not exist: create it with the name"));
        let empty = secret(&[]);
        let no_password = secret(&[("app", "\n")]);
        assert!(problem(Some(&empty), Some(&good.1)).contains("is empty"));
        assert!(problem(Some(&no_password), Some(&good.1)).contains("no password for app"));
        let half_a_login = secret(&[("username", "app")]);
        assert!(
            problem(Some(&half_a_login), Some(&good.1)).contains("the Secret users has a username but no password")
        );
        assert!(problem(Some(&good.0), None).contains("the Secret cert does not exist"));
        let storage = Storage { encryption_secret_name: Some("key".to_owned()), ..Storage::default() };
        let stored = CacheClusterSpec { storage: Some(storage), ..CacheClusterSpec::default() };
        let problem_of_key = |key: Option<&NamedSecret>| Credentials::new(&stored, None, None, key).problem;
        assert_eq!(problem_of_key(Some(&secret(&[("key", "sixteen letters or\nmore, on each line\n")]))), None);
        assert!(problem_of_key(None).unwrap().contains("does not exist"));
        assert!(problem_of_key(Some(&empty)).unwrap().contains("has no usable key"));
        assert!(problem_of_key(Some(&secret(&[("key", "short")]))).is_some());
        let no_authority = secret(&[("tls.crt", "c"), ("tls.key", "k")]);
        assert!(problem(Some(&good.0), Some(&no_authority)).contains("ca.crt is missing"));
        assert!(problem(Some(&good.0), Some(&wrong_authority)).contains("ca.crt has no certificate"));
    }

    #[test]
    fn only_host_and_port_are_taken_from_an_address() {
        for (address, expected) in [
            ("postgresql://app:p@ss/1@db.shop:6432/shop?sslmode=require\n", Some("db.shop:6432")),
            ("postgres://db", Some("db:5432")),
            ("postgres://app@[2001:db8::1]/shop", Some("[2001:db8::1]:5432")),
            ("postgres://app:secret", None),
            ("mysql://db", None),
            ("host=db", None),
        ] {
            assert_eq!(server_in(address.as_bytes(), &["postgresql", "postgres"], 5432).as_deref(), expected);
        }
    }

    #[test]
    fn keys_that_nodes_skip_change_nothing() {
        let auth = Some(Auth { secret_name: Some("users".to_owned()), ..Auth::default() });
        let spec = CacheClusterSpec { auth, ..CacheClusterSpec::default() };
        let credentials = |files| Credentials::new(&spec, Some(&secret(files)), None, None);
        assert_eq!(credentials(&[("app", "x"), (".metadata", "y")]), credentials(&[("app", "x")]));
        assert!(credentials(&[(".dockerconfigjson", "{}")]).problem.unwrap().contains("begin with a dot"));
    }
}
