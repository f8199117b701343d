//! The program reads its files as people save and type them.

use std::{fs, process::Command};

use mizuya_testkit::{Network, Process, node_program, wait_until};

/// Encodes text as `>` does in Windows PowerShell.
fn as_powershell(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn files_from_windows_and_an_editors_backup_act_like_clean_files() {
    let network = Network::default();
    let users = tempfile::tempdir().unwrap();
    fs::write(users.path().join("default"), "\u{feff}new\r\n").unwrap();
    fs::write(users.path().join("default~"), "old\n").unwrap();
    fs::write(users.path().join("shop"), as_powershell("other\n")).unwrap();
    let file = network.folder().join("node.yaml");
    fs::write(&file, as_powershell("mode: single\nmax_memory: 64MiB\nlog: notice\n")).unwrap();
    let mut command = Command::new(node_program());
    command.arg("--config").arg(&file).arg("--auth-dir").arg(users.path());
    command.args(["--bind-addr", &network.client_address(1).to_string()]);
    let node = Process::spawn(command.args(["--http-addr", &network.http_address(1).to_string()]));
    network.until_ready(1);
    network.client(1).expect(&[
        ("AUTH default~ old", "-WRONGPASS"),
        ("AUTH shop other", "+OK"),
        ("AUTH new", "+OK"),
        ("CONFIG GET maxmemory", "*2 $9 maxmemory $8 67108864"),
    ]);
    wait_until("the start is logged", || node.log(), |log| log.contains("started"));

    fs::write(&file, "\u{feff}mode: single\nmax_memory: 32 mb\n").unwrap();
    let mut client = network.client(1);
    client.expect(&[("AUTH new", "+OK")]);
    client.ask_until("CONFIG GET maxmemory", |reply| reply.contains("33554432"));
}

#[test]
fn check_config_names_the_cause_of_a_file_that_it_cannot_use() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.yaml");
    for (content, cause) in [
        (&b"cluster_name: caf\xe9"[..], "not UTF-8 text; save it as UTF-8"),
        (b"log: loud", "log: 'loud' is not a valid filter"),
        (b"peers: ['a:3322, b:3322']", "must be host:port"),
        (b"maxmemory 1gb\n", "expected YAML"),
    ] {
        fs::write(&file, content).unwrap();
        let output = Command::new(node_program()).arg("check-config").arg(&file).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("node.yaml") && error.contains(cause), "{error}");
    }
}
