//! The cluster's two Secrets with real certificates, and the copies of them that pods have mounted.

use std::{collections::BTreeMap, sync::Arc};

use mizuya_operator::{
    io::certificates::{Contents, changed},
    logic::{
        names::{Child, Identity},
        observed::secrets::OwnSecret,
        plan::step::SecretChange,
    },
};
use mizuya_pki::{CA_CERTIFICATE, CERTIFICATE, Certificate, Files, GOSSIP_KEY, NODE_FILES, fingerprint, gossip};

/// One version of a Secret, as a node or the operator uses it.
#[derive(Debug)]
pub struct Holder {
    pub fingerprint: Vec<u8>,
    pub certificate: Certificate,
    /// The trusted CAs, as PEM. The first has issued the holder's certificate.
    pub authorities: Vec<String>,
    /// The first key encrypts, and all keys decrypt.
    pub gossip_keys: Vec<gossip::Key>,
}

impl Holder {
    fn new(files: &Files) -> Self {
        let authorities = Certificate::all(&files[CA_CERTIFICATE], CA_CERTIFICATE).unwrap();
        let certificate = Certificate::first(&files[CERTIFICATE], CERTIFICATE).unwrap();
        assert!(certificate.is_issued_by(&authorities[0]));
        Self {
            fingerprint: fingerprint(files, &NODE_FILES),
            certificate,
            authorities: authorities.into_iter().map(|authority| authority.pem).collect(),
            gossip_keys: gossip::parse(&files[GOSSIP_KEY]).unwrap(),
        }
    }

    /// Whether the two can open a connection and read each other's gossip.
    pub fn can_talk_to(&self, other: &Self, now: i64) -> bool {
        let accepts = |one: &Self, other: &Self| {
            now < other.certificate.expires_at
                && one.authorities.contains(&other.authorities[0])
                && one.gossip_keys.contains(&other.gossip_keys[0])
        };
        accepts(self, other) && accepts(other, self)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Secrets {
    files: BTreeMap<Child, Files>,
    pub observed: BTreeMap<Child, OwnSecret>,
    pub holders: BTreeMap<Child, Arc<Holder>>,
    version: u64,
}

impl Secrets {
    /// Carries out a `WriteSecret`. `request` is the annotation that asks for a rotation.
    pub fn write(&mut self, change: SecretChange, id: &Identity, request: Option<&String>, now: i64) {
        let content = |child| self.files.get(&child).cloned().unwrap_or_default();
        let present = Contents { operator: content(Child::OperatorSecret), nodes: content(Child::SecuritySecret) };
        let files = changed(change, &present, id, now).unwrap();
        let child = change.target();
        let former = self.observed.get(&child).and_then(|secret| secret.rotated_at.as_ref());
        let rotated_at = request.filter(|_| change.fulfills_rotation_request()).or(former).cloned();
        self.version += 1;
        self.observed.insert(child, OwnSecret::new(id, &files, self.version.to_string(), rotated_at));
        self.holders.insert(child, Arc::new(Holder::new(&files)));
        self.files.insert(child, files);
    }

    pub fn delete(&mut self, child: Child) {
        self.files.remove(&child);
        self.observed.remove(&child);
        self.holders.remove(&child);
    }

    /// The same Secrets, as the cache with this identity reads them.
    pub fn copied_to(&self, id: &Identity) -> Self {
        let read = |(child, files): (&Child, &Files)| (*child, OwnSecret::new(id, files, "0".into(), None));
        Self { observed: self.files.iter().map(read).collect(), ..self.clone() }
    }
}
