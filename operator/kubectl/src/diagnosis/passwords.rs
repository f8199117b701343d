//! Notes a cache that clients can use without a password.

use mizuya_api::TlsMode;

use super::finding::{Finding, Severity};
use crate::snapshot::Snapshot;

pub(super) fn finding(snapshot: &Snapshot) -> Option<Finding> {
    let spec = &snapshot.cache.spec;
    let fix = match &spec.auth {
        None => "set auth.allowAnonymous, give the clients the password from NAME-connection, and then set it to false",
        Some(auth) if auth.allow_anonymous => "give the clients a password, and then set auth.allowAnonymous to false",
        Some(_) => return None,
    };
    let needs_certificate =
        spec.tls.as_ref().is_some_and(|tls| tls.require_client_certificate && tls.mode == TlsMode::Required);
    let cause = "every pod that can reach the cache can use it without a password";
    (!needs_certificate).then(|| Finding::new(Severity::Note, "NoPassword", cause).fix(fix))
}
