//! The pods' `ServiceAccount`. It has no rights, and its token is not mounted.

use k8s_openapi::api::core::v1::ServiceAccount;

use super::DesiredState;
use crate::logic::names::Child;

pub fn render(desired: &DesiredState<'_>) -> ServiceAccount {
    ServiceAccount {
        metadata: desired.id.metadata(Child::ServiceAccount),
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    }
}
