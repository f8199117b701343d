//! Derives the [`OperatorFacts`](crate::crd::OperatorFacts) that come from the operator's own image and from the
//! version of Kubernetes.

/// Oldest supported minor version of Kubernetes 1: the first with validating admission policies enabled by default.
pub const OLDEST_KUBERNETES: i32 = 30;

/// Derives the node image from the operator's image: same registry, path and tag (rule O26, image names). The error
/// names the fix.
pub fn node_image_of(operator: &str) -> Result<String, String> {
    let (folder, name) = operator.rsplit_once('/').unwrap_or(("", operator));
    let explain = |why: &str| {
        format!(
            "the image of the nodes can't be derived from the operator's image {operator}, {why}: set --node-image (MIZUYA_NODE_IMAGE, in Helm nodeImage)"
        )
    };
    if name.contains('@') {
        return Err(explain("because it is pinned by digest"));
    }
    let (name, tag) = name.split_once(':').map_or((name, String::new()), |(name, tag)| (name, format!(":{tag}")));
    let prefix = name.strip_suffix("operator").ok_or_else(|| explain("whose name does not end with 'operator'"))?;
    let slash = if folder.is_empty() { "" } else { "/" };
    Ok(format!("{folder}{slash}{prefix}node{tag}"))
}

/// Checks that the Kubernetes version is supported, and returns its minor version. The arguments are as the API server
/// reports them: `1` and `34`, or `30+`.
pub fn check_kubernetes(major: &str, minor: &str) -> Result<Option<i32>, String> {
    let digits = minor.trim_end_matches(|c: char| !c.is_ascii_digit());
    match (major, digits.parse::<i32>()) {
        ("1", Ok(minor)) if minor < OLDEST_KUBERNETES => Err(format!(
            "this is Kubernetes 1.{minor}, and Mizuya needs 1.{OLDEST_KUBERNETES} or newer: update Kubernetes first"
        )),
        ("1", Ok(minor)) => Ok(Some(minor)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_of_the_nodes_follows_the_operators_image() {
        let node = |operator| node_image_of(operator).unwrap();
        assert_eq!(
            node("registry.example.com:5000/tools/mizuya/operator:1.2"),
            "registry.example.com:5000/tools/mizuya/node:1.2"
        );
        assert_eq!(node("registry.example.com/mizuya-operator:1.2"), "registry.example.com/mizuya-node:1.2");
        assert_eq!(node("operator"), "node");
    }

    #[test]
    fn an_image_that_nothing_follows_from_is_refused_with_the_setting_that_is_needed() {
        for image in ["example.com/operator@sha256:12", "example.com/operator:1.2@sha256:12", "example.com/cache:1"] {
            let error = node_image_of(image).unwrap_err();
            assert!(error.contains(image) && error.contains("--node-image"), "{error}");
        }
    }

    #[test]
    fn an_old_kubernetes_is_refused() {
        assert_eq!(check_kubernetes("1", "30"), Ok(Some(30)));
        assert_eq!(check_kubernetes("1", "31+"), Ok(Some(31)));
        assert!(check_kubernetes("1", "29+").unwrap_err().contains("1.30 or newer"));
    }
}
