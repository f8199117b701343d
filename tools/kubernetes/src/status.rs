//! The output of `local-kubernetes status`.

use crate::addons::dns;
use crate::addresses::NODES;
use crate::folders::StateFolder;
use crate::health;
use crate::kubectl::Kubectl;

/// Prints a table of the cluster's parts and returns whether the cluster is healthy.
pub(crate) fn print(state: &StateFolder) -> bool {
    if !state.exists() {
        println!("no cluster (`up` creates one)");
        return false;
    }
    println!("{:<24} {:>8}  STATE", "PROCESS", "PID");
    for daemon in health::daemons(state) {
        let (pid, condition) = match daemon.pid() {
            Some(pid) => (pid.to_string(), "running"),
            None => ("-".to_owned(), "ended"),
        };
        println!("{:<24} {pid:>8}  {condition}", daemon.name());
    }
    let kubectl = Kubectl::new(state);
    let unready = health::unready_nodes(&kubectl);
    println!("\n{:<10} {:<6} {:<12} {:<15} STATE", "NODE", "ZONE", "ADDRESS", "PODS");
    for node in NODES {
        let condition = match &unready {
            Err(_) => "unknown",
            Ok(names) if names.contains(&node.name()) => "not ready",
            Ok(_) => "ready",
        };
        println!("{:<10} {:<6} {:<12} {:<15} {condition}", node.name(), node.zone, node.address(), node.pod_range());
    }
    match dns::ready_replicas(&kubectl) {
        Ok(ready) => println!("\ncluster DNS: {ready} of {} pods ready", dns::REPLICAS),
        Err(_) => println!("\ncluster DNS: unknown"),
    }
    println!("kubeconfig:  {}", state.kubeconfig().display());
    println!("audit log:   {}", state.audit_log().display());
    println!("logs:        {}", state.path("logs").display());
    match health::check(state) {
        Ok(()) => true,
        Err(reason) => {
            println!("not healthy: {reason:#}");
            false
        }
    }
}
