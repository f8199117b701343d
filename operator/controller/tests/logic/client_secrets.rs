//! The generated password and certificate, and the connection Secret (rule O40, Secrets for clients).

use std::collections::BTreeMap;

use mizuya_operator::{
    crd::CacheCluster,
    io::certificates::for_clients,
    logic::{
        names::Child,
        observed::{client_secrets::ClientSecrets, credentials::NamedSecret},
    },
};
use serde_json::{Value, json};

const DAY: i64 = 24 * 3600;

struct Namespace {
    cluster: CacheCluster,
    own: BTreeMap<Child, NamedSecret>,
    users: Option<NamedSecret>,
}

impl Namespace {
    fn new(spec: &Value) -> Self {
        let manifest = json!({ "metadata": { "name": "shop", "namespace": "web" }, "spec": spec });
        Self { cluster: serde_json::from_value(manifest).unwrap(), own: BTreeMap::new(), users: None }
    }

    /// Writes Secrets until none is due, and returns them in that order.
    fn settle(&mut self, day: i64) -> Vec<Child> {
        let now = 1_800_000_000 + day * DAY;
        let mut written = Vec::new();
        loop {
            let users = self.users.as_ref().or(self.own.get(&Child::Password));
            let tls = self.own.get(&Child::ClientCertificate);
            let mut due = ClientSecrets { cluster: &self.cluster, own: &self.own, users, tls }.due(now);
            let Some((child, secret)) = due.pop_first() else { return written };
            let files = for_clients(child, &secret.inputs.0, &self.cluster, now).unwrap();
            self.own.insert(child, NamedSecret::new("name 1".to_owned(), files));
            written.push(child);
            assert!(written.len() < 9, "{written:?}");
        }
    }

    fn connection(&self, key: &str) -> Option<&str> {
        self.own[&Child::Connection].files.get(key).map(|text| str::from_utf8(text).unwrap())
    }
}

#[test]
fn the_certificate_is_renewed_and_follows_the_names_while_password_and_ca_stay() {
    let mut namespace = Namespace::new(&json!({ "auth": {}, "tls": {} }));
    assert_eq!(namespace.settle(0), Child::ALL.into_iter().filter(|it| it.is_for_clients()).collect::<Vec<_>>());
    let password = namespace.connection("password").unwrap();
    assert_eq!(namespace.connection("uri").unwrap(), format!("rediss://default:{password}@shop.web.svc:3320"));
    assert!(password.len() >= 32 && namespace.connection("ca.crt").is_some());
    assert!(!namespace.own[&Child::ClientCertificate].files.contains_key("ca.key"));
    assert_eq!(namespace.settle(59), []);
    assert_eq!(namespace.settle(61), [Child::ClientCertificate]);
    namespace.cluster.spec.service.announce = Some("cache.example.com:6379".to_owned());
    assert_eq!(namespace.settle(61), [Child::ClientCertificate]);
    namespace.own.remove(&Child::ClientAuthority);
    assert_eq!(namespace.settle(61), [Child::ClientAuthority, Child::ClientCertificate, Child::Connection]);
}

#[test]
fn the_connection_secret_has_the_newest_password_of_the_obvious_user() {
    let hash = format!("#{}", "0".repeat(64));
    for (users, user_info) in [
        (vec![("default", "old\nn@w/\n"), ("shop", "x")], "default:n%40w%2F@"),
        (vec![("username", "shop"), ("password", "x")], "shop:x@"),
        (vec![("shop", "x"), ("web", "y")], ""),
        (vec![("default", &hash)], ""),
    ] {
        let mut namespace = Namespace::new(&json!({ "auth": { "secretName": "users" }, "service": { "port": 6379 } }));
        assert_eq!(namespace.settle(0), [], "the user's Secret is missing");
        let files = users.into_iter().map(|(user, password)| (user.to_owned(), password.into())).collect();
        namespace.users = Some(NamedSecret::new("users 1".to_owned(), files));
        assert_eq!(namespace.settle(0), [Child::Connection]);
        assert_eq!(namespace.connection("uri").unwrap(), format!("redis://{user_info}shop.web.svc:6379"));
    }
}

#[test]
fn the_connection_secret_asks_less_only_if_it_gains_no_credential() {
    let both = json!({ "auth": {}, "tls": {} });
    for (before, after, asks_less) in [
        (&both, json!({}), true),
        (&both, json!({ "auth": {} }), true),
        (&both, json!({ "auth": {}, "tls": {}, "service": { "port": 6379 } }), false),
        (&json!({ "auth": {} }), json!({ "tls": {} }), false),
    ] {
        let mut namespace = Namespace::new(&both);
        namespace.settle(0);
        namespace.cluster = Namespace::new(before).cluster;
        namespace.settle(0);
        let Namespace { own, .. } = &namespace;
        let cluster = &Namespace::new(&after).cluster;
        let secrets =
            ClientSecrets { cluster, own, users: own.get(&Child::Password), tls: own.get(&Child::ClientCertificate) };
        assert_eq!(secrets.due(1_800_000_000)[&Child::Connection].asks_less, asks_less, "{before} to {after}");
    }
}
