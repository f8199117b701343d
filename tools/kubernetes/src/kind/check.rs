//! Checks that the demo works on a cluster of kind, even on machines without a container engine or a registry. It
//! builds kind and the image of its nodes from packages and Go modules, and runs `CLUSTER=kind make demo` in its own
//! Linux namespaces.

use crate::artifacts::go_modules::{COREDNS_FOR_KUBEADM, KIND, KUBERNETES, PAUSE};
use crate::artifacts::images;
use crate::command;
use crate::folders::cache_folder;
use crate::host::{access, cgroup, packages, sysctl};
use crate::progress::step;
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each program that the check needs, and its package.
const PROGRAMS: [(&str, &str); 4] = [
    ("podman", "podman"),
    ("mmdebstrap", "mmdebstrap"),
    ("/usr/lib/podman/netavark", "netavark"),
    ("/usr/lib/podman/aardvark-dns", "aardvark-dns"),
];
/// The Debian packages in the image of a node.
const NODE_PACKAGES: &str = "systemd-sysv,containerd,runc,containernetworking-plugins,conntrack,iptables,iproute2,kmod,\
                             procps,jq,ca-certificates";
/// The Debian packages in the image of kube-proxy.
const PROXY_PACKAGES: &str = "iptables,conntrack";
/// Files of packages that a node doesn't need.
const EXCLUDED: [&str; 3] = ["/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/man/*"];
/// Kernel settings that the nodes' systemd and kubelet change for the whole machine.
const SETTINGS: [&str; 13] = [
    "fs/file-max",
    "fs/nr_open",
    "fs/protected_fifos",
    "fs/protected_hardlinks",
    "fs/protected_regular",
    "fs/protected_symlinks",
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/pid_max",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
];
/// Folders that podman creates, and one that kind mounts into its nodes.
const FOLDERS: [&str; 3] = ["/etc/containers/networks", "/lib/modules", "/var/lib/containers"];
/// The parent cgroup of podman's containers.
const CGROUP: &str = "libpod_parent";

/// Runs the check, and removes everything but installed packages and the cache.
pub(crate) fn run() -> Result<()> {
    access::require_root()?;
    step("packages", || {
        packages::install_missing()?;
        packages::install(&packages::missing(&PROGRAMS))
    })?;
    step("programs", || KUBERNETES.build().and_then(|_| KIND.build()))?;
    let folder = cache_folder()?.join("kind-check");
    // A killed run may have left the folder behind.
    remove(&folder)?;
    let settings = sysctl::get_all(&SETTINGS);
    let absent: Vec<_> = FOLDERS.iter().map(Path::new).filter(|folder| !folder.exists()).collect();
    let checked = check(&folder);
    step("clean up", || {
        cgroup::remove(CGROUP);
        settings.iter().try_for_each(|(name, value)| sysctl::set(name, value))?;
        absent.iter().chain([&folder.as_path()]).try_for_each(|folder| remove(folder))
    })?;
    checked
}

fn check(folder: &Path) -> Result<()> {
    step("parts of a node", || prepare_context(&folder.join("node")))?;
    let programs = [KIND.programs()?, KUBERNETES.programs()?];
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(programs.into_iter().chain(std::env::split_paths(&path)))?;
    let mut check = Command::new("unshare");
    check.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    check.arg(KIND.sources().join("check")).arg(folder);
    // Uses a separate cache folder, because the user may already have a kind cluster.
    check.env("PATH", path).env("XDG_CACHE_HOME", folder.join("cache"));
    let status = check.status().context("can't start unshare")?;
    if !status.success() {
        bail!("the demo failed on kind ({status})");
    }
    Ok(())
}

/// Fills the build context of the image of nodes.
fn prepare_context(context: &Path) -> Result<()> {
    fs::create_dir_all(context.join("bin"))?;
    fs::create_dir_all(context.join("images"))?;
    let sources = KIND.sources();
    fs::copy(sources.join("Containerfile"), context.join("Containerfile"))?;
    copy(&sources.join("node"), &context.join("node"))?;
    let folder_of_kind = ["list", "-m", "-f", "{{.Dir}}", "sigs.k8s.io/kind"];
    let kind = command::output(Command::new("go").current_dir(&sources).args(folder_of_kind))?;
    copy(&Path::new(kind.trim()).join("images/base/files"), &context.join("kind"))?;
    // Go's module cache is read-only. In a node these files must be writable.
    command::run(Command::new("chmod").args(["--recursive", "u+w"]).arg(context.join("kind")))?;
    let core = KUBERNETES.programs()?;
    let kubeadm = KIND.programs()?.join("kubeadm");
    for program in [core.join("kubelet"), core.join("kubectl"), kubeadm.clone()] {
        copy(&program, &context.join("bin"))?;
    }
    let mut debian = debian("essential", NODE_PACKAGES);
    debian.arg("--dpkgopt=force-unsafe-io");
    debian.args(EXCLUDED.map(|path| format!("--dpkgopt=path-exclude={path}")));
    install_debian(&mut debian, &context.join("rootfs.tar"))?;
    let version = command::output(Command::new(&kubeadm).args(["version", "--output=short"]))?;
    let list = ["config", "images", "list", "--kubernetes-version", version.trim()];
    for reference in command::output(Command::new(&kubeadm).args(list))?.lines() {
        copy(&image(reference, context)?, &context.join("images"))?;
    }
    Ok(())
}

/// Builds the archive of an image that kubeadm needs.
fn image(reference: &str, scratch: &Path) -> Result<PathBuf> {
    let name = reference.rsplit('/').next().and_then(|last| last.split(':').next()).unwrap_or_default();
    let (module, content) = match name {
        "coredns" => (COREDNS_FOR_KUBEADM, COREDNS_FOR_KUBEADM.build()?.join(name)),
        "pause" => (PAUSE, PAUSE.build()?.join(name)),
        "etcd" => (KIND, KIND.programs()?.join(name)),
        "kube-proxy" => (KIND, kube_proxy_files(scratch)?),
        _ => (KIND, control_plane_files(name, scratch)?),
    };
    let recipe = module.sources().join(if module == KIND { "programs.Containerfile" } else { "Containerfile" });
    images::build(&recipe, &content, reference)
}

/// An archive with a program of the control plane and the C library. conda-forge's builds need its dynamic loader.
fn control_plane_files(name: &str, scratch: &Path) -> Result<PathBuf> {
    let archive = scratch.join(format!("{name}.tar"));
    install_debian(&mut debian_with_program("libc6", name)?, &archive)?;
    Ok(archive)
}

/// An archive with kube-proxy and the programs that it calls.
fn kube_proxy_files(scratch: &Path) -> Result<PathBuf> {
    let archive = scratch.join("kube-proxy.tar");
    let mut debian = debian_with_program(PROXY_PACKAGES, "kube-proxy")?;
    // Debian creates these links when it configures the packages. Here they are only unpacked.
    debian.arg(
        "--extract-hook=for name in iptables ip6tables; do for verb in '' -save -restore; do \
         ln -s xtables-nft-multi \"$1/usr/sbin/$name$verb\"; done; done",
    );
    install_debian(&mut debian, &archive)?;
    Ok(archive)
}

/// A command that unpacks `packages`, and adds one of Kubernetes' programs.
fn debian_with_program(packages: &str, name: &str) -> Result<Command> {
    let program = KUBERNETES.programs()?.join(name);
    let mut debian = debian("extract", packages);
    debian.arg(format!("--extract-hook=install -D '{}' \"$1/usr/local/bin/{name}\"", program.display()));
    Ok(debian)
}

fn debian(variant: &str, packages: &str) -> Command {
    let mut debian = Command::new("mmdebstrap");
    debian.env("SOURCE_DATE_EPOCH", "0").arg(format!("--variant={variant}")).arg(format!("--include={packages}"));
    debian
}

/// Writes an archive of the packages, from the same sources as this machine's own packages.
fn install_debian(debian: &mut Command, archive: &Path) -> Result<()> {
    let format =
        ["indextargets", "--format", "deb $(REPO_URI) $(RELEASE) $(COMPONENT) $(ORIGIN)", "Created-By: Packages"];
    let targets = command::output(Command::new("apt-get").args(format))?;
    let sources: Vec<_> = targets.lines().filter_map(|line| line.strip_suffix(" Debian")).collect();
    if sources.is_empty() {
        bail!("apt has no list of Debian's packages, which nodes are built from: run `apt-get update`");
    }
    command::output_with_input(debian.arg("").arg(archive).arg("-"), &sources.join("\n")).map(drop)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    command::run(Command::new("cp").arg("--recursive").arg(from).arg(to))
}

fn remove(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("can't remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}
