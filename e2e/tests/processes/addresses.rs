//! Runs the programs in the target folder with a pod's settings, each node in its own IPv4-only or IPv6-only network
//! namespace. Needs root.

use anyhow::{Result, ensure};
use mizuya_testkit::{Process, node_program, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;

const NODES: [u8; 3] = [0, 1, 2];
/// The health check ports of a node and of the change stream reader.
const HEALTH_PORTS: [u16; 2] = [8080, 8099];
/// Arguments: a folder, the program, and the address prefix and its length. All processes exit with the shell.
const SCRIPT: &str = "
set -e
folder=$0 program=$1 prefix=$2 length=$3
mount -t tmpfs none /run
mkdir /run/netns
mount --bind $folder/hosts /etc/hosts
# Until duplicate address detection ends, a client would connect from a link-local address, and get no answer.
case $prefix in *:*) nodad=nodad ;; esac
ip link add bridge type bridge
ip addr add ${prefix}9/$length dev bridge $nodad
ip link set bridge up
for node in 0 1 2; do
    ip netns add $node
    ip link add port$node type veth peer name eth0 netns $node
    ip link set port$node master bridge up
    [ $nodad ] || ip netns exec $node sysctl -qw net.ipv6.conf.all.disable_ipv6=1
    ip -n $node addr add ${prefix}1$node/$length dev eth0 $nodad
    ip -n $node link set eth0 up
    ip netns exec $node $program --config $folder/$node.yaml &
done
ip netns exec 0 $program invalidate --config none --http-addr 0.0.0.0:8099 &
echo namespaces exist
wait
";

/// Three nodes, which are stopped on drop.
struct Network {
    shell: Process,
    prefix: &'static str,
}

impl Network {
    fn start(folder: &Path, prefix: &'static str, length: &str) -> Result<Self> {
        let hosts = NODES.map(|node| format!("{prefix}1{node} node-{node}"));
        fs::write(folder.join("hosts"), hosts.join("\n"))?;
        for node in NODES {
            let settings = format!(
                "generated_by: test\nmode: ha\nname: node-{node}\npeers: ['node-0:3322', 'node-1:3322', 'node-2:3322']\n\
                 max_memory: 67108864\nsecurity: {{insecure: true}}\n"
            );
            fs::write(folder.join(format!("{node}.yaml")), settings)?;
        }
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", SCRIPT]);
        command.args([folder, &node_program()]).args([prefix, length]);
        let shell = Process::spawn(&mut command);
        // Until then, `run` would use the network of this machine.
        wait_until("the namespaces exist", || shell.log(), |log| log.contains("namespaces exist"));
        Ok(Self { shell, prefix })
    }

    fn address(&self, node: u8) -> String {
        format!("{}1{node}", self.prefix)
    }

    /// Runs a command in the network namespace of the shell that started the nodes.
    fn run(&self, command: &[&str]) -> Result<String> {
        let process = self.shell.id().to_string();
        let output = Command::new("nsenter").args(["--net", "--target", &process]).args(command).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn redis(&self, node: u8, command: &[&str]) -> Result<String> {
        self.run(&[&["redis-cli", "-h", &self.address(node), "-p", "3320"], command].concat())
    }
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn nodes_form_a_cluster_and_serve_where_only_one_family_of_addresses_exists() -> Result<()> {
        for (prefix, length) in [("fd00:77::", "64"), ("10.77.0.", "24")] {
            let folder = tempfile::tempdir()?;
            let network = Network::start(folder.path(), prefix, length)?;
            for node in NODES {
                let key = format!("key-{node}");
                let write = || network.redis(node, &["SET", &key, "1"]);
                wait_until("the node accepts writes", write, |reply| matches!(reply.as_deref(), Ok("OK")))?;
            }
            for node in NODES {
                let found = network.redis(node, &["MGET", "key-0", "key-1", "key-2"])?;
                ensure!(found == "1\n1\n1", "{prefix}: node {node} has {found}");
                let clients = network.redis(node, &["CLIENT", "LIST"])?;
                ensure!(!clients.contains("::ffff"), "addresses are not shown as they are: {clients}");
            }
            let address = network.address(0);
            let host = if address.contains(':') { format!("[{address}]") } else { address };
            for port in HEALTH_PORTS {
                let page = format!("http://{host}:{port}/healthz");
                let probe = || network.run(&["curl", "-s", &page]);
                wait_until(&format!("{page} answers"), probe, |body| matches!(body.as_deref(), Ok("healthy")))?;
            }
        }
        Ok(())
    }
}
