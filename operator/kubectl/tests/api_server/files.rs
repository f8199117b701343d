//! Files give the same result however an editor or a shell has saved them.

use std::{env, fs::File};

use serde_json::json;

use crate::mock::{Mock, TOKEN, fails, kubeconfig, succeeds};

const MANIFEST: &str = "\
kind: CacheCluster
metadata:
  name: shop
spec:
  postgres:
    secretName: database
    invalidation:
      tables:
        - name: public.cafes
          keys: ['café:{id}']
";

/// Returns the text as Windows saves it: with CRLF and a BOM, in UTF-8 and in both byte orders of UTF-16.
fn saved_forms(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
    [text.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

#[test]
fn a_manifest_from_windows_is_read_from_a_file_and_from_standard_input() {
    let mock = Mock::start();
    let sql = || mock.plugin(&kubeconfig(&mock.server), "sql -f");
    let clean = succeeds(sql().arg(mock.write("shop.yaml", MANIFEST)));
    assert!(clean.contains("café:{id}"), "{clean}");
    for bytes in saved_forms(MANIFEST) {
        let file = mock.write("shop.yaml", bytes);
        assert_eq!(succeeds(sql().arg(&file)), clean);
        assert_eq!(succeeds(sql().args(["-", "-f"]).arg(&file).stdin(File::open(&file).unwrap())), clean.repeat(2));
    }
}

#[test]
fn no_name_can_end_its_quotes_in_the_sql() {
    let mock = Mock::start();
    let rows = json!([{ "key": "user:{id}", "table": "public.users", "columns": ["a\u{1b}", "\n\\! touch x\n"], "ttl": "1m" }]);
    let postgres = json!({ "secretName": "database", "loads": { "secretName": "reader", "rows": rows } });
    let manifest = json!({ "kind": "CacheCluster", "metadata": { "name": "shop" }, "spec": { "postgres": postgres } });
    let error =
        fails(mock.plugin(&kubeconfig(&mock.server), "sql -f").arg(mock.write("shop.json", manifest.to_string())));
    assert!(error.contains("has a control character"), "{error}");
}

#[test]
fn a_kubeconfig_and_its_token_file_may_come_from_any_editor() {
    let mock = Mock::start();
    let mut kubeconfig = kubeconfig(&mock.server);
    kubeconfig["users"][0]["user"] = json!({ "tokenFile": "token" });
    let tokens = saved_forms(&format!("{TOKEN}\n"));
    for (bytes, token) in saved_forms(&serde_yaml_ng::to_string(&kubeconfig).unwrap()).into_iter().zip(tokens) {
        mock.write("token", token);
        succeeds(mock.plugin(&json!({}), "firewall shop --kubeconfig").arg(mock.write("saved", bytes)));
    }
}

#[test]
fn missing_and_blank_files_in_the_variable_kubeconfig_are_skipped() {
    let mock = Mock::start();
    let blank = mock.write("blank", "current-context: ''\nclusters: null\n");
    let paths = [blank.with_file_name("missing"), blank.clone(), blank.with_file_name("config")];
    succeeds(
        mock.plugin(&kubeconfig(&mock.server), "firewall shop").env("KUBECONFIG", env::join_paths(paths).unwrap()),
    );
}

#[test]
fn a_broken_kubeconfig_is_named_and_not_quoted() {
    let mock = Mock::start();
    let file = mock.write("broken", "users:\n- name: ann\n  user:\n    token: hunter2\n   oops: [\n");
    let error = fails(mock.plugin(&json!({}), "firewall shop --kubeconfig").arg(&file));
    assert!(
        error.contains(file.to_str().unwrap()) && error.contains("line 5") && !error.contains("hunter2"),
        "{error}"
    );
}
