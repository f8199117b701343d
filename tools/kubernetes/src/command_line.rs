//! The command line of `local-kubernetes`.

use crate::artifacts::go_modules::test_program;
use crate::artifacts::images::{self, Builder};
use crate::cluster::Cluster;
use crate::{faults, kind};
use anyhow::Result;
use clap::{Parser, Subcommand};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// A real Kubernetes on this machine, for tests and for trying things out
#[derive(Debug, Parser)]
#[command(name = "local-kubernetes", max_term_width = 100)]
struct Arguments {
    #[arg(long, value_enum, global = true, help = "Which cluster to use [default: $CLUSTER, or local]")]
    cluster: Option<Cluster>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the cluster, unless a healthy one is running.
    Up,
    /// Remove the cluster and everything it left on this machine.
    Down,
    /// Show the state of the cluster. Fails unless it is healthy.
    Status,
    /// Load images into every node.
    LoadImage {
        /// OCI archives.
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// Build the images of the node and the operator from their binaries, and print the archives' paths.
    BuildImages {
        /// The images' tag.
        #[arg(long, default_value = "dev")]
        tag: String,
        /// The folder with the static binaries, if it isn't this program's folder.
        #[arg(long)]
        binaries: Option<PathBuf>,
        /// Also load them into every node.
        #[arg(long)]
        load: bool,
    },
    /// Print the path of the administrator's kubeconfig.
    Kubeconfig,
    /// Print the path of a kubectl with the cluster's version.
    KubectlPath,
    /// Print the path of a program for tests, such as `helm`. The first call downloads or builds it.
    Program { name: String },
    /// Stop a node's kubelet. Its pods keep running.
    StopKubelet {
        /// As in `kubectl get nodes`.
        node: String,
    },
    /// Start a node's kubelet again.
    StartKubelet {
        /// As in `kubectl get nodes`.
        node: String,
    },
    /// Kill a node, as a power failure does.
    KillNode {
        /// As in `kubectl get nodes`.
        node: String,
    },
    /// Start a killed node again.
    StartNode {
        /// As in `kubectl get nodes`.
        node: String,
    },
    /// Drop all packets between two pods.
    Partition {
        /// A pod's address.
        one: Ipv4Addr,
        /// Another pod's address.
        other: Ipv4Addr,
    },
    /// End all partitions.
    Heal,
    /// Check that the demo works on kind: build kind and the image of its nodes, and run the demo there.
    KindCheck,
}

/// Runs the program `local-kubernetes` with this process's arguments.
pub fn run() -> ExitCode {
    execute(Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn execute(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { cluster, command } = arguments;
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => Cluster::from_environment()?,
    };
    match command {
        Command::Up => cluster.up()?,
        Command::Down => return Ok(report_leftovers(&cluster.down()?)),
        Command::Status => {
            return Ok(if cluster.status()? { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::LoadImage { archives } => cluster.load_images(&archives)?,
        Command::BuildImages { tag, binaries, load } => build_images(cluster, binaries.as_deref(), &tag, load)?,
        Command::Kubeconfig => println!("{}", cluster.kubeconfig()?.display()),
        Command::KubectlPath => println!("{}", cluster.kubectl()?.display()),
        Command::Program { name } => println!("{}", test_program(&name)?.display()),
        Command::StopKubelet { node } => faults::stop_kubelet(&node)?,
        Command::StartKubelet { node } => faults::start_kubelet(&node)?,
        Command::KillNode { node } => faults::kill_node(&node)?,
        Command::StartNode { node } => faults::start_node(&node)?,
        Command::Partition { one, other } => faults::partition(one, other)?,
        Command::Heal => faults::heal_partitions()?,
        Command::KindCheck => kind::check::run()?,
    }
    Ok(ExitCode::SUCCESS)
}

fn build_images(cluster: Cluster, binaries: Option<&Path>, tag: &str, load: bool) -> Result<()> {
    let builder = if cluster == Cluster::Local { Builder::Buildah } else { Builder::detect() };
    let archives = images::of_mizuya(builder, binaries, tag)?;
    if load {
        cluster.load_images(&archives)?;
    }
    for archive in archives {
        println!("{}", archive.display());
    }
    Ok(())
}

fn report_leftovers(left: &[String]) -> ExitCode {
    if left.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("could not be removed:");
    for one in left {
        eprintln!("  {one}");
    }
    ExitCode::FAILURE
}
