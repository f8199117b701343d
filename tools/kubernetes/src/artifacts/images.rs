//! Container images, built without a registry. buildah or Docker copies one static binary into an empty image. The
//! result is an archive, cached under a hash of its content.

use super::go_modules::{COREDNS, HASH_DIGITS, PAUSE, hex};
use crate::command;
use crate::folders::{cache_folder, source_tree};
use crate::host::packages;
use anyhow::{Context, Result, bail};
use sha2::{Digest, Sha256};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The image that keeps a pod's namespaces open.
pub(crate) const PAUSE_IMAGE: &str = "localhost/mizuya/pause:1";
pub(crate) const COREDNS_IMAGE: &str = "localhost/mizuya/coredns:1";
/// Size limit of a compressed Mizuya image. Images must stay small, because users' Kubernetes nodes have to pull them.
const LARGEST: u64 = 40_000_000;
/// Folders that buildah creates regardless of its `--root` and `--runroot`.
const BUILDAH_FOLDERS: [&str; 4] = ["/etc/cni", "/etc/containers/networks", "/run/containers", "/var/lib/containers"];
/// Mizuya's own images: each stage of the Dockerfile, and the binary that it expects.
const MIZUYA: [(&str, &str); 2] = [("node", "mizuya-node"), ("operator", "mizuya-operator")];

/// The program that builds an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Builder {
    /// Needs no container engine. Writes compressed OCI archives.
    Buildah,
    /// Needs no root. Its archives may be uncompressed.
    Docker,
}

impl Builder {
    /// Chooses Docker if its engine answers.
    pub(crate) fn detect() -> Self {
        if command::run(Command::new("docker").arg("info")).is_ok() { Self::Docker } else { Self::Buildah }
    }
}

/// Builds the archive of [`PAUSE_IMAGE`] or [`COREDNS_IMAGE`].
pub(crate) fn of_cluster(reference: &str) -> Result<PathBuf> {
    let (module, program) = if reference == PAUSE_IMAGE { (PAUSE, "pause") } else { (COREDNS, "coredns") };
    let binary = module.build()?.join(program);
    build(&module.sources().join("Containerfile"), &binary, reference)
}

/// Builds the archives of `localhost/mizuya/node:<tag>` and `localhost/mizuya/operator:<tag>`, from the binaries in
/// `binaries`, or else in this program's folder.
pub(crate) fn of_mizuya(builder: Builder, binaries: Option<&Path>, tag: &str) -> Result<Vec<PathBuf>> {
    // The binaries next to this program were linked in the same way.
    if binaries.is_none() && !cfg!(target_feature = "crt-static") {
        bail!("images need static binaries, but this build is linked dynamically: run `make images`");
    }
    let this_program = std::env::current_exe().context("can't find this program's folder")?;
    let archive = |(stage, program): (&str, &str)| {
        let binary = binaries.map_or_else(|| this_program.with_file_name(program), |folder| folder.join(program));
        if !binary.exists() {
            bail!("{} is missing: `make images` builds it", binary.display());
        }
        let reference = format!("localhost/mizuya/{stage}:{tag}");
        let recipe = command::output(Command::new(source_tree().join("scripts/image-stage")).arg(stage))?;
        let archive = build_with(builder, &recipe, &binary, &reference)?;
        let bytes = archive.metadata()?.len();
        println!("{reference}: {:.1} MB", bytes as f64 / 1e6);
        if builder == Builder::Buildah && bytes > LARGEST {
            bail!("{reference} has {bytes} bytes, more than the allowed {LARGEST}");
        }
        Ok(archive)
    };
    MIZUYA.into_iter().map(archive).collect()
}

/// Builds an image archive unless it is cached. The context of `containerfile` has `binary` and the folder `empty`.
pub(crate) fn build(containerfile: &Path, binary: &Path, reference: &str) -> Result<PathBuf> {
    let recipe =
        fs::read_to_string(containerfile).with_context(|| format!("can't read {}", containerfile.display()))?;
    build_with(Builder::Buildah, &recipe, binary, reference)
}

fn build_with(builder: Builder, recipe: &str, binary: &Path, reference: &str) -> Result<PathBuf> {
    let content = fs::read(binary).with_context(|| format!("can't read {}", binary.display()))?;
    let mut hash = Sha256::new();
    hash.update([builder as u8]);
    for part in [recipe.as_bytes(), reference.as_bytes(), content.as_slice()] {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let folder = cache_folder()?.join("images");
    fs::create_dir_all(&folder).with_context(|| format!("can't create {}", folder.display()))?;
    let name = reference.rsplit('/').next().unwrap_or(reference).replace(':', "-");
    let archive = folder.join(format!("{name}-{}.tar", &hex(&hash.finalize())[..HASH_DIGITS]));
    if !archive.exists() {
        let unfinished = tempfile::Builder::new().prefix(".building-").tempdir_in(&folder)?;
        let context = unfinished.path().join("context");
        fs::create_dir_all(context.join("empty"))?;
        fs::copy(binary, context.join(binary.file_name().context("a binary has a name")?))?;
        let containerfile = unfinished.path().join("Containerfile");
        fs::write(&containerfile, recipe)?;
        let build = Build { reference, containerfile, context, archive: unfinished.path().join("image.tar") };
        match builder {
            Builder::Buildah => build.run_buildah(unfinished.path())?,
            Builder::Docker => build.run_docker()?,
        }
        remove_older(&folder, &name)?;
        fs::rename(build.archive, &archive)?;
    }
    Ok(archive)
}

/// The inputs and the output of one image's build.
struct Build<'a> {
    reference: &'a str,
    containerfile: PathBuf,
    context: PathBuf,
    archive: PathBuf,
}

impl Build<'_> {
    fn run_buildah(&self, scratch: &Path) -> Result<()> {
        packages::install(&packages::missing(&[("buildah", "buildah")]))?;
        let new_folders: Vec<_> = BUILDAH_FOLDERS.iter().filter(|folder| !Path::new(folder).exists()).collect();
        let mut build = buildah(scratch);
        build.args(["build", "--isolation=chroot", "--format=oci", "--timestamp=0", "--quiet"]);
        build.args(["--tag", self.reference, "--file"]).args([&self.containerfile, &self.context]);
        let destination = format!("oci-archive:{}:{}", self.archive.display(), self.reference);
        let result = command::run(&mut build)
            .and_then(|()| command::run(buildah(scratch).args(["push", "--quiet", self.reference, &destination])));
        for folder in new_folders {
            // The folder doesn't exist if buildah failed early.
            let _ = fs::remove_dir_all(folder);
        }
        result
    }

    fn run_docker(&self) -> Result<()> {
        let build = ["build", "--quiet", "--tag", self.reference, "--file"];
        command::run(Command::new("docker").args(build).args([&self.containerfile, &self.context]))?;
        command::run(Command::new("docker").args(["save", self.reference, "--output"]).arg(&self.archive))?;
        // Otherwise every rebuild would leave an untagged image behind.
        command::run(Command::new("docker").args(["image", "rm", self.reference]))
    }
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
