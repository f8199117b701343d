//! The two Secrets that the operator makes for a cache.

use super::Cache;
use anyhow::{Context, Result};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use mizuya_pki::{Authority, CA_CERTIFICATE, CA_KEY, CERTIFICATE, Certificate, Files, Subject, file};
use std::time::Duration;

/// Returns the content of a Secret.
pub fn files_of(secret: &Secret) -> Files {
    secret.data.iter().flatten().map(|(name, bytes)| (name.clone(), bytes.0.clone())).collect()
}

/// Returns the first certificate in one of these files.
pub fn certificate_in(files: &Files, name: &'static str) -> Result<Certificate> {
    Ok(Certificate::first(file(files, name)?, name)?)
}

impl Cache {
    /// Returns the name of the Secret that has the CA's key.
    pub fn operator_secret(&self) -> String {
        format!("{}-operator", self.name)
    }

    /// Returns the name of the Secret that the pods mount.
    pub fn nodes_secret(&self) -> String {
        format!("{}-security", self.name)
    }

    /// Reads a Secret in the cache's namespace.
    pub async fn secret_files(&self, name: &str) -> Result<Files> {
        let secret = self.api::<Secret>().get(name).await.with_context(|| format!("can't read Secret {name}"))?;
        Ok(files_of(&secret))
    }

    /// Returns both Secrets as they would be if their certificates had been issued `age` earlier.
    pub async fn aged_secrets(&self, age: Duration) -> Result<Vec<Secret>> {
        let operator = self.secret_files(&self.operator_secret()).await?;
        let authority = Authority::load(file(&operator, CA_KEY)?, file(&operator, CA_CERTIFICATE)?)?;
        let mut secrets = Vec::new();
        for (name, common_name) in [(self.operator_secret(), "operator"), (self.nodes_secret(), "node")] {
            let mut secret = self.api::<Secret>().get(&name).await?;
            let present = certificate_in(&files_of(&secret), CERTIFICATE)?;
            let lifetime = Duration::from_secs((present.expires_at - present.issued_at).try_into()?);
            let issued_at = present.issued_at - i64::try_from(age.as_secs())?;
            let aged = authority.issue(&Subject { common_name, names: present.names }, issued_at, lifetime)?;
            secret.data.get_or_insert_default().extend(aged.into_iter().map(|(name, bytes)| (name, ByteString(bytes))));
            secrets.push(secret);
        }
        Ok(secrets)
    }

    /// Returns the expiry of `ca`, `peer` or `client` in a pod's metrics, in seconds since 1970.
    pub async fn expiry_metric(&self, pod: &str, certificate: &str) -> Result<i64> {
        let series = format!("mizuya_certificate_expiry_timestamp_seconds{{certificate=\"{certificate}\"}}");
        self.metric(pod, &series).await
    }
}
