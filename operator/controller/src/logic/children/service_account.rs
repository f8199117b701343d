//! The `ServiceAccount`s of the nodes and of the invalidation pod. They have no rights, and their tokens are not
//! mounted by default.

use k8s_openapi::api::core::v1::ServiceAccount;

use super::DesiredState;
use crate::logic::names::Child;

pub fn render(desired: &DesiredState<'_>, account: Child) -> ServiceAccount {
    ServiceAccount {
        metadata: desired.id.metadata(account),
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    }
}
