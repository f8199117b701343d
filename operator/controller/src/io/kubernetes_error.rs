//! The error type for API server calls.

use kube::core::response::StatusCause;

/// A failed API server call together with its purpose, which the API server's own message often omits.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action}: {}", explain(source))]
pub struct KubernetesError {
    action: String,
    source: Box<kube::Error>,
}

/// Adds the purpose of an API server call to its error.
pub trait During<T> {
    /// `action` completes "cannot …", such as `evict pod quickstart-2`.
    fn during(self, action: impl Into<String>) -> Result<T, KubernetesError>;
}

impl<T> During<T> for kube::Result<T> {
    fn during(self, action: impl Into<String>) -> Result<T, KubernetesError> {
        self.map_err(|error| KubernetesError { action: action.into(), source: Box::new(error) })
    }
}

impl KubernetesError {
    /// Whether the object is gone (404) or has changed (409) since it was observed, or the API server is throttling
    /// (429). This is harmless: the next reconcile observes again.
    pub fn is_conflict(&self) -> bool {
        self.has_code(&[404, 409, 429])
    }

    /// Returns the API server's message that names the disruption budget that blocked an eviction. `None` for other
    /// errors.
    pub fn refusing_budget(&self) -> Option<&str> {
        self.causes().iter().find(|cause| cause.reason == "DisruptionBudget").map(|cause| cause.message.as_str())
    }

    /// Whether the API server rejected the object as invalid. Retrying does not help.
    pub fn is_invalid(&self) -> bool {
        self.has_code(&[400, 422])
    }

    /// Whether the response could not be parsed. Retrying does not help.
    pub fn is_unreadable(&self) -> bool {
        matches!(*self.source, kube::Error::SerdeError(_))
    }

    /// Whether the API server lacks this subresource, or the object is gone.
    pub fn is_unsupported(&self) -> bool {
        self.has_code(&[404, 405])
    }

    /// Whether RBAC, a quota or an admission policy denied the request. Retrying does not help.
    pub fn is_forbidden(&self) -> bool {
        self.has_code(&[401, 403]) && !self.is_namespace_terminating()
    }

    /// Whether the namespace is being deleted, which leaves nothing to reconcile.
    pub fn is_namespace_terminating(&self) -> bool {
        self.causes().iter().any(|cause| cause.reason == "NamespaceTerminating")
    }

    fn causes(&self) -> &[StatusCause] {
        let kube::Error::Api(status) = &*self.source else { return &[] };
        status.details.as_ref().map_or_default(|details| details.causes.as_slice())
    }

    fn has_code(&self, codes: &[u16]) -> bool {
        matches!(&*self.source, kube::Error::Api(status) if codes.contains(&status.code))
    }
}

/// Extracts the API server's message, without the status codes.
fn explain(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if !status.message.is_empty() => status.message.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[test]
    fn the_message_of_the_api_server_is_repeated_as_it_is() {
        let refused = Status::failure("secrets \"users\" is forbidden", "Forbidden").with_code(403).boxed();
        let error = Err::<(), _>(kube::Error::Api(refused)).during("read Secret users").unwrap_err();
        assert!(error.is_forbidden());
        assert_eq!(error.to_string(), "cannot read Secret users: secrets \"users\" is forbidden");
    }
}
