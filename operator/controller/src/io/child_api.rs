//! Access to children of any kind.

use kube::{Api, Client, api::DynamicObject};

use super::bounded::Bounded;
use crate::logic::names::Child;

/// Returns an untyped API for a child, so that one function can write all kinds.
pub fn child_api(client: &Client, child: Child, namespace: &str) -> Api<Bounded<DynamicObject>> {
    Api::namespaced_with(client.clone(), namespace, &child.resource())
}
