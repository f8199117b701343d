//! Schemas of fields whose Rust type does not describe what the API server should accept.

use schemars::{Schema, SchemaGenerator, json_schema};

/// The pattern that the API server's own quantity parser uses.
const QUANTITY: &str = r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))))?$";

/// The API server's error for a value that is not a size.
pub const NOT_A_SIZE: &str = "must be a size with its unit, such as 64Mi or 1.5Gi";

/// `auto` or a number.
pub(super) fn member_quorum(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "x-kubernetes-int-or-string": true })
}

/// A free-form object. The operator validates the content.
pub(super) fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

/// A quantity of bytes. Without a unit it must be large, because `64` is rarely meant as bytes, nor `64m` as 0.064.
///
/// Only a string: Kubernetes 1.30 ignores the length limit of an integer-or-string, and finds the rule too expensive.
pub(super) fn size(_: &mut SchemaGenerator) -> Schema {
    let rule = "isQuantity(self) && \
                !quantity(self).isLessThan(quantity(self.endsWith('k') || self.endsWith('Ki') ? '1k' : '1M'))";
    json_schema!({
        "type": "string",
        "maxLength": 32,
        "x-kubernetes-validations": [{ "rule": rule, "message": NOT_A_SIZE }],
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
