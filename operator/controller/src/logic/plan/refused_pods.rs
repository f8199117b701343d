//! Maps Kubernetes' messages about rejected pod creations to remedies.

/// The part of a message that tells a full quota from other refusals.
pub const QUOTA_EXCEEDED: &str = "exceeded quota";
/// Pairs of a message substring and its remedy.
const KNOWN: [(&str, &str); 9] = [
    ("must specify", "the ResourceQuota requires requests and limits: set them in spec.resources"),
    (QUOTA_EXCEEDED, "raise this ResourceQuota, or lower spec.resources or the number of nodes"),
    (" usage per ", "change spec.resources or the namespace's LimitRange"),
    ("limit to request ratio", "change spec.resources or the namespace's LimitRange"),
    ("no PriorityClass", "create the PriorityClass, or correct spec.placement.priorityClassName"),
    ("violates PodSecurity", "change the label pod-security.kubernetes.io/enforce of the namespace"),
    ("ValidatingAdmissionPolicy", "ask the owner of this policy to allow the cache's pods"),
    ("admission webhook", "ask the owner of this webhook to allow the cache's pods"),
    ("serviceaccount", "wait for the operator to recreate the ServiceAccount"),
];

pub fn remedy(message: &str) -> &'static str {
    let known = KNOWN.iter().find(|(part, _)| message.contains(part));
    known.map_or("change the quota or policy that rejects the pod", |(_, remedy)| remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_of_kubernetes_has_its_own_remedy() {
        let cases = [
            ("exceeded quota: few, requested: pods=1, used: pods=3, limited: pods=3", "raise this ResourceQuota"),
            ("failed quota: cpu: must specify limits.cpu for: node", "set them in spec.resources"),
            ("maximum memory usage per Container is 128Mi, but limit is 256Mi", "LimitRange"),
            ("cpu max limit to request ratio per Container is 2, but provided ratio is 4", "LimitRange"),
            ("no PriorityClass with name urgent was found", "spec.placement.priorityClassName"),
            ("ValidatingAdmissionPolicy 'team' with binding 'team' denied request: no label team", "this policy"),
            ("admission webhook \"a.example.com\" denied the request: no", "this webhook"),
            ("something else", "the quota or policy"),
        ];
        for (message, expected) in cases {
            assert!(remedy(message).contains(expected), "{message}: {}", remedy(message));
        }
    }
}
