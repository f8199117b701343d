//! `status` shows the peers and quorums that the operator has given to the nodes.

use serde_json::{Value, json};

use crate::mock::{Mock, kubeconfig, succeeds};

#[test]
fn status_shows_the_applied_peers_and_quorums_and_not_those_of_the_spec() {
    let mock = Mock::start();
    let status = |line| succeeds(&mut mock.plugin(&kubeconfig(&mock.server), line));
    let text = status("status shop");
    let expected = "\
Quorums  read 1, write 2, member count 3
Peers    shop-0.shop-peers.web.svc:7002
         shop-1.shop-peers.web.svc:7002
";
    assert!(text.contains(expected), "{text}");
    let json: Value = serde_json::from_str(&status("status shop -o json")).unwrap();
    assert_eq!(json["peers"], json!(["shop-0.shop-peers.web.svc:7002", "shop-1.shop-peers.web.svc:7002"]));
    let quorum = json!({ "read": 1, "write": 2, "members": 3, "copies": 3, "consistency": "read-after-write" });
    assert_eq!(json["quorum"], quorum);
}

#[test]
fn status_works_without_permission_to_read_the_settings() {
    let mock = Mock::start();
    let text = succeeds(&mut mock.plugin(&kubeconfig(&mock.server), "status hidden"));
    assert!(text.contains("Quorums  read -, write -, member count 3\n"), "{text}");
    assert!(text.contains("Peers    unknown: cannot read the ConfigMap hidden"), "{text}");
}
