//! Kernel settings, each named by its path below `/proc/sys`.

use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const FOLDER: &str = "/proc/sys";

/// The value of a setting, if this kernel has it.
pub(crate) fn get(name: &str) -> Option<String> {
    Some(fs::read_to_string(Path::new(FOLDER).join(name)).ok()?.trim().to_owned())
}

/// The values of several settings. Those that this kernel lacks are left out.
pub(crate) fn get_all(names: &[&str]) -> BTreeMap<String, String> {
    names.iter().filter_map(|name| Some(((*name).to_owned(), get(name)?))).collect()
}

pub(crate) fn set(name: &str, value: &str) -> Result<()> {
    fs::write(Path::new(FOLDER).join(name), value).with_context(|| format!("can't set {name} to {value}"))
}

/// Returns the id of this boot. Processes and settings that were recorded under another id did not survive the reboot.
pub(crate) fn boot_id() -> Result<String> {
    get("kernel/random/boot_id").context("can't read the kernel's boot id")
}
