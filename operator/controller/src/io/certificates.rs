//! Computes the content of a cluster's Secrets (rule O20, certificates; rule O40, Secrets for clients). Its only side
//! effect is drawing random numbers for keys and passwords.

use mizuya_pki::{
    Authority, CA_CERTIFICATE, CA_KEY, CERTIFICATE, Certificate, Error, Files, GOSSIP_KEY, KEY, NODE_FILES, file,
    gossip,
};
use mizuya_settings::credentials::DEFAULT_USER;
use rand::distr::{Alphanumeric, SampleString};

use crate::{
    crd::CacheCluster,
    logic::{
        children::secrets::{CERTIFICATE_LIFETIME, NEXT_CA_KEY, client_port_subject, node_subject, operator_subject},
        names::{Child, Identity},
        plan::step::SecretChange,
    },
};

/// 190 random bits.
const PASSWORD_LENGTH: usize = 32;

/// The current content of both Secrets. A missing Secret is empty.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub operator: Files,
    pub nodes: Files,
}

/// Returns the new content of [`SecretChange::target`]. `now` is Unix time in seconds.
pub fn changed(change: SecretChange, present: &Contents, id: &Identity, now: i64) -> Result<Files, Error> {
    let operator = &present.operator;
    let with_new_certificate = |mut files: Files| {
        files.extend(issuer(&files)?.issue(&operator_subject(id), now, CERTIFICATE_LIFETIME)?);
        Ok(files)
    };
    match change {
        SecretChange::Generate => {
            let authority = Authority::generate(now)?;
            let files = Files::from([(CA_KEY.to_owned(), authority.key_pem().into_bytes())]);
            let trust = Trust { authorities: vec![authority.certificate().clone()], keys: vec![gossip::generate()] };
            with_new_certificate(trust.added_to(files))
        }
        SecretChange::Recover => select(&present.nodes, &NODE_FILES),
        SecretChange::Renew => with_new_certificate(operator.clone()),
        SecretChange::Trust => {
            let authority = Authority::generate(now)?;
            let mut files = operator.clone();
            files.insert(NEXT_CA_KEY.to_owned(), authority.key_pem().into_bytes());
            let mut trust = Trust::read(operator)?;
            trust.authorities.push(authority.certificate().clone());
            trust.keys.push(gossip::generate());
            Ok(trust.added_to(files))
        }
        SecretChange::Switch => {
            let files = Files::from([(CA_KEY.to_owned(), file(operator, NEXT_CA_KEY)?.to_vec())]);
            let mut trust = Trust::read(operator)?;
            trust.authorities.rotate_right(1);
            trust.keys.rotate_right(1);
            with_new_certificate(trust.added_to(files))
        }
        SecretChange::Retire => {
            let mut trust = Trust::read(operator)?;
            trust.authorities.truncate(1);
            trust.keys.truncate(1);
            Ok(trust.added_to(operator.clone()))
        }
        SecretChange::Derive => {
            let mut files = select(operator, &[CA_CERTIFICATE, GOSSIP_KEY])?;
            files.extend(match issuer(operator) {
                Ok(authority) => authority.issue(&node_subject(id), now, CERTIFICATE_LIFETIME)?,
                // The CA's key was lost, and a rotation is about to replace it.
                Err(_) => select(&present.nodes, &[CERTIFICATE, KEY])?,
            });
            Ok(files)
        }
    }
}

/// Returns the new content of a Secret for clients, from the
/// [inputs](crate::logic::observed::client_secrets::DueSecret) that were observed.
pub fn for_clients(child: Child, inputs: &Files, cluster: &CacheCluster, now: i64) -> Result<Files, Error> {
    Ok(match child {
        Child::Password => {
            let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_LENGTH);
            Files::from([(DEFAULT_USER.to_owned(), password.into_bytes())])
        }
        Child::ClientAuthority => {
            let authority = Authority::generate(now)?;
            Files::from([
                (CA_CERTIFICATE.to_owned(), authority.certificate().pem.clone().into_bytes()),
                (CA_KEY.to_owned(), authority.key_pem().into_bytes()),
            ])
        }
        Child::ClientCertificate => {
            let subject = client_port_subject(&Identity::of(cluster), &cluster.spec);
            let mut files = select(inputs, &[CA_CERTIFICATE])?;
            files.extend(issuer(inputs)?.issue(&subject, now, CERTIFICATE_LIFETIME)?);
            files
        }
        _ => inputs.clone(),
    })
}

/// The CAs and gossip keys that nodes trust. Nodes use the first of each; a rotation appends the new one.
struct Trust {
    authorities: Vec<Certificate>,
    keys: Vec<gossip::Key>,
}

impl Trust {
    fn read(files: &Files) -> Result<Self, Error> {
        let authorities = Certificate::all(file(files, CA_CERTIFICATE)?, CA_CERTIFICATE)?;
        Ok(Self { authorities, keys: gossip::parse(file(files, GOSSIP_KEY)?)? })
    }

    fn added_to(self, mut files: Files) -> Files {
        let authorities = self.authorities.into_iter().flat_map(|it| it.pem.into_bytes());
        files.insert(CA_CERTIFICATE.to_owned(), authorities.collect());
        files.insert(GOSSIP_KEY.to_owned(), gossip::encode(&self.keys));
        files
    }
}

fn issuer(files: &Files) -> Result<Authority, Error> {
    Authority::load(file(files, CA_KEY)?, file(files, CA_CERTIFICATE)?)
}

fn select(files: &Files, names: &[&'static str]) -> Result<Files, Error> {
    names.iter().map(|name| Ok(((*name).to_owned(), file(files, name)?.to_vec()))).collect()
}
