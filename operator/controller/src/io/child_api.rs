//! Access to children of any kind.

use kube::{Api, Client, api::DynamicObject, core::GroupVersionKind, discovery::ApiResource};

use super::bounded::Bounded;
use crate::logic::names::Child;

/// Returns an untyped API for a child, so that one function can write all kinds.
pub fn child_api(client: &Client, child: Child, namespace: &str) -> Api<Bounded<DynamicObject>> {
    Api::namespaced_with(client.clone(), namespace, &child_resource(child))
}

/// Returns the group, version and kind of a child.
pub fn child_resource(child: Child) -> ApiResource {
    let kind = child.api_kind();
    let kind_of_object = GroupVersionKind::gvk(kind.group, kind.version, kind.kind);
    ApiResource::from_gvk_with_plural(&kind_of_object, kind.plural)
}
