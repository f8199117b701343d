//! Container images, built without a container engine or a registry. buildah copies one static binary into an empty
//! image. The result is an OCI archive, cached under a hash of its content.

use super::go_modules::{COREDNS, HASH_DIGITS, PAUSE, hex};
use crate::command;
use crate::folders::cache_folder;
use anyhow::{Context, Result, bail};
use sha2::{Digest, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The image that keeps a pod's namespaces open.
pub(crate) const PAUSE_IMAGE: &str = "localhost/mizuya/pause:1";
pub(crate) const COREDNS_IMAGE: &str = "localhost/mizuya/coredns:1";
/// Size limit of a Mizuya image. Images must stay small, because users' Kubernetes nodes have to pull them.
const LARGEST: u64 = 40_000_000;
/// Folders that buildah creates regardless of its `--root` and `--runroot`.
const BUILDAH_FOLDERS: [&str; 4] = ["/etc/cni", "/etc/containers/networks", "/run/containers", "/var/lib/containers"];
/// Mizuya's own images: the folder of each Containerfile, and the binary that it expects.
const MIZUYA: [(&str, &str); 2] = [("node", "mizuya-node"), ("operator", "mizuya-operator")];

/// Builds the archive of [`PAUSE_IMAGE`] or [`COREDNS_IMAGE`].
pub(crate) fn of_cluster(reference: &str) -> Result<PathBuf> {
    let (module, program) = if reference == PAUSE_IMAGE { (PAUSE, "pause") } else { (COREDNS, "coredns") };
    let binary = module.build()?.join(program);
    build(&module.sources().join("Containerfile"), &binary, reference)
}

/// Builds the archives of `localhost/mizuya/node:<tag>` and `localhost/mizuya/operator:<tag>`, from the binaries in
/// this program's folder.
pub(crate) fn of_mizuya(tag: &str) -> Result<Vec<PathBuf>> {
    let workspace =
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).context("the package is in a workspace")?;
    // The binaries next to this program were linked in the same way.
    if !cfg!(target_feature = "crt-static") {
        bail!("images need static binaries, but this build is linked dynamically: run `make images`");
    }
    let this_program = std::env::current_exe().context("can't find this program's folder")?;
    let archive = |(folder, program): (&str, &str)| {
        let binary = this_program.with_file_name(program);
        if !binary.exists() {
            bail!("{} is missing: `make build` builds it", binary.display());
        }
        let reference = format!("localhost/mizuya/{folder}:{tag}");
        let archive = build(&workspace.join(folder).join("Containerfile"), &binary, &reference)?;
        let bytes = archive.metadata()?.len();
        println!("{reference}: {:.1} MB", bytes as f64 / 1e6);
        if bytes > LARGEST {
            bail!("{reference} has {bytes} bytes, more than the allowed {LARGEST}");
        }
        Ok(archive)
    };
    MIZUYA.into_iter().map(archive).collect()
}

/// Builds an image archive unless it is cached. The context of `containerfile` contains nothing but `binary`.
pub(crate) fn build(containerfile: &Path, binary: &Path, reference: &str) -> Result<PathBuf> {
    let recipe = fs::read(containerfile).with_context(|| format!("can't read {}", containerfile.display()))?;
    let content = fs::read(binary).with_context(|| format!("can't read {}", binary.display()))?;
    let mut hash = Sha256::new();
    for part in [recipe.as_slice(), reference.as_bytes(), content.as_slice()] {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let folder = cache_folder()?.join("images");
    fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
    let name = reference.rsplit('/').next().unwrap_or(reference).replace(':', "-");
    let archive = folder.join(format!("{name}-{}.tar", &hex(&hash.finalize())[..HASH_DIGITS]));
    if !archive.exists() {
        let unfinished = tempfile::Builder::new().prefix(".building-").tempdir_in(&folder)?;
        let new_folders: Vec<_> = BUILDAH_FOLDERS.iter().filter(|folder| !Path::new(folder).exists()).collect();
        let built = run_buildah(unfinished.path(), containerfile, binary, reference);
        for folder in new_folders {
            // The folder doesn't exist if buildah failed early.
            let _ = fs::remove_dir_all(folder);
        }
        let built = built?;
        remove_older(&folder, &name)?;
        fs::rename(built, &archive)?;
    }
    Ok(archive)
}

fn run_buildah(scratch: &Path, containerfile: &Path, binary: &Path, reference: &str) -> Result<PathBuf> {
    let context = scratch.join("context");
    fs::create_dir(&context)?;
    fs::copy(binary, context.join(binary.file_name().context("a binary has a name")?))?;
    let archive = scratch.join("image.tar");
    let mut build = buildah(scratch);
    build.args(["build", "--isolation=chroot", "--format=oci", "--timestamp=0", "--quiet", "--tag", reference]);
    command::run(build.arg("--file").arg(containerfile).arg(&context))?;
    let destination = format!("oci-archive:{}:{reference}", archive.display());
    command::run(buildah(scratch).args(["push", "--quiet", reference, &destination]))?;
    Ok(archive)
}

/// A buildah that keeps its storage in `scratch` and mounts nothing.
fn buildah(scratch: &Path) -> Command {
    let mut buildah = Command::new("buildah");
    buildah.arg("--root").arg(scratch.join("storage")).arg("--runroot").arg(scratch.join("run"));
    buildah.arg("--storage-driver=vfs");
    buildah
}

/// Removes the cached archives of earlier versions of the same image.
fn remove_older(folder: &Path, name: &str) -> Result<()> {
    for entry in fs::read_dir(folder)?.flatten() {
        let file = entry.file_name();
        let hash = file.to_str().and_then(|file| file.strip_prefix(name)?.strip_prefix('-')?.strip_suffix(".tar"));
        if hash.is_some_and(|hash| hash.len() == HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit())) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
