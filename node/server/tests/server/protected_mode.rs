//! A node without a password or a bind address serves only its own machine.

/// The default ports and a second address need a network namespace.
mod as_root {
    use std::{fs, process::Command};

    use mizuya_testkit::{Process, node_program, wait_until};

    /// An address of the namespace that is not a loopback address. Connections to it also come from it.
    const REMOTE: &str = "10.77.0.1";
    const SETTINGS: &str =
        "mode: single\nmax_memory: 64Mi\norigins: [{name: a, port: 8090, url: 'http://127.0.0.1:8080'}]\n";

    fn spawn(settings: &str, change: impl FnOnce(&mut Command) -> &mut Command) -> Process {
        let script = format!("ip link set lo up && ip address add {REMOTE}/32 dev lo && exec \"$0\" \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &script]).arg(node_program());
        Process::start_with_file(change(&mut command), settings)
    }

    fn start(settings: &str, change: impl FnOnce(&mut Command) -> &mut Command) -> Process {
        let node = spawn(settings, change);
        wait_until("the node serves the origin", || node.log(), |log| log.contains("caching an HTTP service"));
        wait_until("the node is ready", || get(&node, "127.0.0.1:8080/readyz"), |body| body == "ready");
        node
    }

    fn run(node: &Process, command: &[&str]) -> String {
        let target = node.id().to_string();
        let output = Command::new("nsenter").args(["--net", "--target", &target]).args(command).output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    }

    fn get(node: &Process, url: &str) -> String {
        run(node, &["curl", "--silent", "--noproxy", "*", url])
    }

    fn ping(node: &Process, host: &str) -> String {
        run(node, &["redis-cli", "-h", host, "-p", "3320", "PING"])
    }

    fn has_peer_port(node: &Process, host: &str) -> bool {
        run(node, &["bash", "-c", &format!("true </dev/tcp/{host}/3322")]).is_empty()
    }

    #[test]
    #[ignore = "needs root"]
    fn every_port_with_keys_or_admin_calls_refuses_other_machines_and_names_the_fix() {
        let node = start(SETTINGS, |command| command.arg("--insecure"));
        assert_eq!(ping(&node, "127.0.0.1"), "PONG");
        assert_eq!(get(&node, "127.0.0.1:8090/healthz"), "healthy");
        for refusal in [ping(&node, REMOTE), get(&node, &format!("{REMOTE}:8090/healthz"))] {
            assert!(refusal.contains("DENIED") && refusal.contains("--bind-addr 0.0.0.0:3320"), "{refusal}");
        }
        assert!(has_peer_port(&node, "127.0.0.1") && !has_peer_port(&node, REMOTE));
        assert_eq!(get(&node, &format!("{REMOTE}:8080/healthz")), "healthy");

        let member = spawn("peers: ['10.77.0.2:3322', '10.77.0.3:3322']", |command| command.arg("--insecure"));
        wait_until("the member refuses to start", || member.log(), |log| log.contains("peers: without certificates"));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_bind_address_the_image_and_the_operator_open_all_ports_and_a_password_opens_its_own() {
        let dockerfile = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../Dockerfile")).unwrap();
        let (name, value) = dockerfile.lines().find_map(|line| line.strip_prefix("ENV ")?.split_once('=')).unwrap();
        for node in [
            start(SETTINGS, |command| command.args(["--insecure", "--bind-addr", "0.0.0.0:3320"])),
            start(&format!("{SETTINGS}bind_addr: 0.0.0.0:3320"), |command| command.arg("--insecure")),
            start(SETTINGS, |command| command.arg("--insecure").env(name, value)),
            start(&format!("{SETTINGS}generated_by: operator"), |command| command.arg("--insecure")),
        ] {
            assert_eq!(ping(&node, REMOTE), "PONG");
            assert_eq!(get(&node, &format!("{REMOTE}:8090/healthz")), "healthy");
            assert!(has_peer_port(&node, REMOTE));
        }

        let users = tempfile::tempdir().unwrap();
        fs::write(users.path().join("default"), "secret").unwrap();
        let node = start(SETTINGS, |command| command.arg("--auth-dir").arg(users.path()));
        assert!(ping(&node, REMOTE).contains("NOAUTH"));
        assert!(get(&node, &format!("{REMOTE}:8090/healthz")).contains("DENIED"));
        let anonymous = format!("{SETTINGS}auth: {{anonymous: true}}");
        let node = start(&anonymous, |command| command.arg("--auth-dir").arg(users.path()));
        assert!(ping(&node, REMOTE).contains("DENIED"));

        // Compose runs this subcommand in the image.
        let secrets = Command::new(node_program()).env(name, value).arg("init-secrets").arg(users.path()).output();
        assert!(secrets.unwrap().status.success());
    }
}
