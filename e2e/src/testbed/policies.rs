//! Admission policies for one test's namespace. They stand in for platforms such as OpenShift, and for Gatekeeper.

use super::Scenario;
use anyhow::Result;
use serde_json::{Value, json};

/// The requests that a policy applies to: creations and updates of some resources.
#[derive(Clone, Copy)]
pub struct Policy<'a> {
    /// Distinguishes the policies of one test.
    pub name: &'a str,
    pub resources: &'a [&'a str],
    /// A CEL expression that limits the requests further, or `true`.
    pub only: &'a str,
}

impl Policy<'_> {
    /// Denies the requests for which the CEL expression is false.
    pub async fn demand(self, scenario: &Scenario, expression: &str, message: &str) -> Result<()> {
        let policy = json!({ "validations": [{ "expression": expression, "message": message }] });
        self.install(scenario, "v1", "ValidatingAdmissionPolicy", policy, json!({ "validationActions": ["Deny"] }))
            .await
    }

    /// Sets the field at a JSON pointer to the value of a CEL expression.
    pub async fn set(self, scenario: &Scenario, pointer: &str, value: &str) -> Result<()> {
        let patch = json!({ "expression": format!("[JSONPatch{{op: 'add', path: '{pointer}', value: {value}}}]") });
        let policy =
            json!({ "reinvocationPolicy": "Never", "mutations": [{ "patchType": "JSONPatch", "jsonPatch": patch }] });
        self.install(scenario, "v1beta1", "MutatingAdmissionPolicy", policy, json!({})).await
    }

    /// Ends a policy that [`Policy::demand`] has installed.
    pub async fn lift(self, scenario: &Scenario) -> Result<()> {
        scenario.kubectl(&["delete", "validatingadmissionpolicybinding", &self.full_name(scenario)]).await.map(drop)
    }

    fn full_name(self, scenario: &Scenario) -> String {
        format!("{}-{}", scenario.namespace, self.name)
    }

    /// Creates the policy and its binding. The test's namespace owns both.
    async fn install(
        self,
        scenario: &Scenario,
        version: &str,
        kind: &str,
        mut policy: Value,
        mut binding: Value,
    ) -> Result<()> {
        let namespace = &scenario.namespace;
        let uid = scenario.kubectl(&["get", "namespace", namespace, "-o", "jsonpath={.metadata.uid}"]).await?;
        let owner = json!({ "apiVersion": "v1", "kind": "Namespace", "name": namespace, "uid": uid.trim() });
        let name = self.full_name(scenario);
        policy["matchConditions"] = json!([{ "name": "only", "expression": self.only }]);
        policy["matchConstraints"] = json!({
            "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": namespace } },
            "resourceRules": [{
                "apiGroups": ["*"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": self.resources,
            }],
        });
        binding["policyName"] = json!(name);
        for (kind, spec) in [(kind.to_owned(), policy), (format!("{kind}Binding"), binding)] {
            let object = json!({
                "apiVersion": format!("admissionregistration.k8s.io/{version}"), "kind": kind,
                "metadata": { "name": name, "ownerReferences": [owner] }, "spec": spec,
            });
            scenario.apply(&object.to_string()).await?;
        }
        // The API server compiles new policies once a second, and reports that nowhere.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        Ok(())
    }
}
