//! Maps Kubernetes' messages about rejected pod creations to remedies.

/// Pairs of a message substring and its remedy.
const KNOWN: [(&str, &str); 9] = [
    ("must specify", "the quota wants requests and limits: set them in spec.resources"),
    ("exceeded quota", "raise this ResourceQuota, or lower spec.resources or replicas"),
    (" usage per ", "a LimitRange of the namespace says so: change it, or spec.resources"),
    ("limit to request ratio", "a LimitRange of the namespace says so: change it, or spec.resources"),
    ("no PriorityClass", "create it, or correct spec.placement.priorityClassName"),
    ("violates PodSecurity", "change the label pod-security.kubernetes.io/enforce of the namespace"),
    ("ValidatingAdmissionPolicy", "ask who has set this policy, or let it accept the pods of caches"),
    ("admission webhook", "ask who runs this webhook, or let it accept the pods of caches"),
    ("serviceaccount", "the operator creates it again"),
];

/// Returns the remedy for a message.
pub fn way_out(message: &str) -> &'static str {
    let known = KNOWN.iter().find(|(part, _)| message.contains(part));
    known.map_or("change what refuses it", |(_, way_out)| way_out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_of_kubernetes_has_its_own_way_out() {
        let cases = [
            ("exceeded quota: few, requested: pods=1, used: pods=3, limited: pods=3", "raise this ResourceQuota"),
            ("failed quota: cpu: must specify limits.cpu for: node", "set them in spec.resources"),
            ("maximum memory usage per Container is 128Mi, but limit is 256Mi", "LimitRange"),
            ("cpu max limit to request ratio per Container is 2, but provided ratio is 4", "LimitRange"),
            ("no PriorityClass with name urgent was found", "spec.placement.priorityClassName"),
            ("ValidatingAdmissionPolicy 'team' with binding 'team' denied request: no label team", "this policy"),
            ("admission webhook \"a.example.com\" denied the request: no", "this webhook"),
            ("something else", "what refuses it"),
        ];
        for (message, expected) in cases {
            assert!(way_out(message).contains(expected), "{message}: {}", way_out(message));
        }
    }
}
