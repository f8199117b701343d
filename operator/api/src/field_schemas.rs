//! Schemas of fields whose Rust type does not describe what the API server should accept.

use schemars::{Schema, SchemaGenerator, json_schema};

/// The pattern that the API server's own quantity parser uses.
const QUANTITY: &str = r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))))?$";

/// `auto` or a number.
pub(super) fn member_quorum(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "x-kubernetes-int-or-string": true })
}

/// A free-form object. The operator validates the content.
pub(super) fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

/// A duration string. The low length limit keeps the CEL rules on durations within the API server's cost budget.
pub(super) fn duration(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "maxLength": 16 })
}

/// A PEM bundle, large enough for all CA certificates of a company.
pub(super) fn certificates(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "maxLength": 65_536 })
}

/// Names of HTTP headers, each of which may end with `*`.
pub(super) fn header_names(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "maxItems": 64,
        "items": { "type": "string", "maxLength": 128, "pattern": r"^[A-Za-z0-9._-]+\*?$" },
    })
}

/// A map from names to positive integers.
pub(super) fn rates(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 1000,
        "additionalProperties": { "type": "integer", "format": "int32", "minimum": 1 },
    })
}

/// Quantities by resource name, as in `resources.limits` of a container.
pub(super) fn quantities(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 16,
        "additionalProperties": {
            "x-kubernetes-int-or-string": true,
            "pattern": QUANTITY,
            "maxLength": 32,
        },
    })
}
