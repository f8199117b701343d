//! Finds out which of the Secrets for clients have to be written: the password of `auth: {}`, the CA and certificate of
//! `tls: {}`, and the connection Secret (rule O40, Secrets for clients).

use std::{cmp::Ordering, collections::BTreeMap, net::IpAddr, sync::Arc};

use mizuya_pki::{
    Authority, CA_CERTIFICATE, CA_KEY, CERTIFICATE, Certificate, Files, file,
    tls::{self, ClientCertificates},
};
use mizuya_settings::credentials::{DEFAULT_USER, hash_in_acl, logins};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{credentials::NamedSecret, secrets::HiddenFiles};
use crate::{
    crd::CacheCluster,
    logic::{
        children::secrets::{RENEW_BEFORE_SECONDS, client_port_subject},
        names::{Child, Identity},
    },
};

/// The entries of the connection Secret that only some caches have.
pub const OPTIONAL_ENTRIES: [&str; 3] = ["username", "password", CA_CERTIFICATE];

/// A Secret that is missing or outdated.
#[derive(Clone, Debug, Default)]
pub struct DueSecret {
    /// `None` if the Secret does not exist.
    pub resource_version: Option<String>,
    /// What the new content is made from: the CA for the certificate, and all entries for the connection Secret.
    pub inputs: HiddenFiles,
    /// Whether the connection Secret loses TLS or its password, and gains neither.
    pub asks_less: bool,
}

/// The Secrets of one cluster, as far as they exist.
#[derive(Clone, Copy, Debug)]
pub struct ClientSecrets<'a> {
    pub cluster: &'a CacheCluster,
    /// The children for which [`Child::is_for_clients`] holds.
    pub own: &'a BTreeMap<Child, NamedSecret>,
    /// The Secrets of `auth` and `tls`, whether generated or named in the spec.
    pub users: Option<&'a NamedSecret>,
    pub tls: Option<&'a NamedSecret>,
}

impl ClientSecrets<'_> {
    /// Returns the Secrets that can and must be written now. `now` is Unix time in seconds.
    pub fn due(self, now: i64) -> BTreeMap<Child, DueSecret> {
        let files = |child| self.own.get(&child).map(|secret| &secret.files);
        let authority = files(Child::ClientAuthority).filter(|files| can_issue(files, now));
        let lacks_password = files(Child::Password).is_none_or(Files::is_empty);
        let inputs = [
            (Child::Password, lacks_password.then(Files::new)),
            (Child::ClientAuthority, authority.is_none().then(Files::new)),
            (Child::ClientCertificate, authority.filter(|authority| !self.has_certificate(authority, now)).cloned()),
            (Child::Connection, self.connection().filter(|wanted| files(Child::Connection) != Some(wanted))),
        ];
        let due = |(child, inputs): (Child, Option<Files>)| {
            let inputs = HiddenFiles(Arc::new(inputs.filter(|_| child.is_part_of(&self.cluster.spec))?));
            let resource_version = self.own.get(&child).map(|secret| secret.resource_version().to_owned());
            let asks_less = child == Child::Connection && files(child).is_some_and(|old| asks_less(old, &inputs.0));
            Some((child, DueSecret { resource_version, inputs, asks_less }))
        };
        inputs.into_iter().filter_map(due).collect()
    }

    fn has_certificate(self, authority: &Files, now: i64) -> bool {
        let Some(NamedSecret { files, .. }) = self.own.get(&Child::ClientCertificate) else { return false };
        let Some(certificate) = lasting(files, CERTIFICATE, now) else { return false };
        let names = client_port_subject(&Identity::of(self.cluster), &self.cluster.spec).names;
        files.get(CA_CERTIFICATE) == authority.get(CA_CERTIFICATE)
            && tls::server(files, ClientCertificates::Ignored).is_ok()
            && names.iter().all(|name| name.parse::<IpAddr>().is_ok() || certificate.names.contains(name))
    }

    /// Returns the entries of the connection Secret, as the Service Binding specification names them. `None` while a
    /// Secret that they depend on is missing.
    fn connection(self) -> Option<Files> {
        let spec = &self.cluster.spec;
        let endpoint = Identity::of(self.cluster).endpoint(spec);
        let (host, port) = endpoint.rsplit_once(':')?;
        let login = if spec.auth.is_some() { login(&self.users?.files) } else { None };
        let login = login.as_ref().map(|(user, password)| (user.as_str(), password.as_str()));
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let user_info = login.map(|(user, password)| format!("{}:{}@", encode(user), encode(password)));
        let scheme = if spec.tls.is_some() { "rediss" } else { "redis" };
        let uri = format!("{scheme}://{}{endpoint}", user_info.unwrap_or_default());
        let ssl = spec.tls.is_some().to_string();
        let entries =
            [("type", "redis"), ("provider", "mizuya"), ("host", host), ("port", port), ("ssl", &ssl), ("uri", &uri)];
        let login = login.into_iter().flat_map(|(user, password)| [("username", user), ("password", password)]);
        let mut files: Files = entries.into_iter().chain(login).map(|(key, text)| (key.into(), text.into())).collect();
        // With client certificates, `ca.crt` is the CA of the clients, which need not have issued the server's.
        if spec.tls.as_ref().is_some_and(|tls| !tls.require_client_certificate) {
            files.extend(self.tls?.files.get(CA_CERTIFICATE).map(|pem| (CA_CERTIFICATE.to_owned(), pem.clone())));
        }
        Some(files)
    }
}

fn asks_less(old: &Files, new: &Files) -> bool {
    let has_tls = |files: &Files| files.get("ssl").is_some_and(|ssl| ssl == b"true");
    let changes = [has_tls(new).cmp(&has_tls(old)), new.contains_key("password").cmp(&old.contains_key("password"))];
    changes.contains(&Ordering::Less) && !changes.contains(&Ordering::Greater)
}

/// Returns the user `default` or the only user, with the newest password. `None` if only the password's hash is known.
fn login(files: &Files) -> Option<(String, String)> {
    let logins = logins(files).ok()?;
    let only = logins.first_key_value().filter(|_| logins.len() == 1);
    let (user, passwords) = logins.get_key_value(DEFAULT_USER).or(only)?;
    let newest = passwords.lines().rfind(|line| !line.is_empty())?;
    hash_in_acl(newest.as_bytes()).is_none().then(|| (user.clone(), newest.to_owned()))
}

fn can_issue(files: &Files, now: i64) -> bool {
    let content = |name| file(files, name).unwrap_or_default();
    lasting(files, CA_CERTIFICATE, now).is_some() && Authority::load(content(CA_KEY), content(CA_CERTIFICATE)).is_ok()
}

/// Returns the certificate in a file, unless it is due for renewal.
fn lasting(files: &Files, name: &'static str, now: i64) -> Option<Certificate> {
    Certificate::first(file(files, name).ok()?, name).ok().filter(|it| it.expires_at - now >= RENEW_BEFORE_SECONDS)
}
