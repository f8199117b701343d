//! The modules of each crate, found through `mod` items as rustc does.

use super::paths::is_test_only;
use super::tree::Source;
use std::collections::BTreeMap;
use syn::{Attribute, Item, ItemMod};

/// A module's path below its crate's root, which itself has the empty path.
pub type ModulePath = Vec<String>;

/// A crate: a library, a program, a test or a benchmark.
pub struct Crate {
    /// The path of its root file.
    pub root: String,
    pub modules: BTreeMap<ModulePath, Module>,
}

/// A file, or an inline module in it.
pub struct Module {
    pub file: String,
    pub items: Vec<Item>,
    /// Whether the module, or a parent, has `#[cfg(test)]`.
    pub test_only: bool,
}

impl Module {
    fn of(source: &Source) -> Self {
        let items = syn::parse_file(&source.text).map_or_default(|file| file.items);
        Self { file: source.path.clone(), items, test_only: false }
    }
}

/// All crates. Manifests are needed for crates whose root has an unusual path.
pub fn crates(sources: &[Source], manifests: &[Source]) -> Vec<Crate> {
    let roots = sources.iter().filter(|source| is_root(&source.path, manifests));
    let crate_of = |root: &Source| {
        let mut search = Search { sources, modules: BTreeMap::new() };
        search.add_file(Module::of(root), &[]);
        Crate { root: root.path.clone(), modules: search.modules }
    };
    roots.map(crate_of).collect()
}

/// Whether cargo compiles a file by itself.
fn is_root(path: &str, manifests: &[Source]) -> bool {
    let parts: Vec<&str> = path.rsplit('/').collect();
    let by_place = matches!(
        parts.as_slice(),
        ["lib.rs" | "main.rs", "src", ..]
            | ["build.rs", ..]
            | [_, "bin", "src", ..]
            | ["main.rs", _, "bin", "src", ..]
            | [_, "tests" | "benches" | "examples", ..]
            | ["main.rs", _, "tests" | "benches" | "examples", ..]
    ) && !path.contains("/src/logic/")
        && !path.contains("/src/io/");
    by_place || manifests.iter().any(|manifest| is_target(manifest, path))
}

/// Whether a manifest has this file as a target's `path`.
fn is_target(manifest: &Source, path: &str) -> bool {
    let folder = manifest.path.trim_end_matches("Cargo.toml");
    let targets = manifest
        .text
        .lines()
        .filter_map(|line| line.strip_prefix("path = ")?.trim().trim_matches('"').strip_suffix(".rs"));
    targets.into_iter().any(|target| format!("{folder}{target}.rs") == path)
}

struct Search<'a> {
    sources: &'a [Source],
    modules: BTreeMap<ModulePath, Module>,
}

impl Search<'_> {
    fn add_file(&mut self, module: Module, path: &[String]) {
        let (folder, name) = module.file.rsplit_once('/').unwrap_or(("", &module.file));
        let is_folder_itself = path.is_empty() || name == "mod.rs";
        let own =
            if is_folder_itself { folder.to_owned() } else { format!("{folder}/{}", name.trim_end_matches(".rs")) };
        let folders = Folders { own, beside: folder.to_owned() };
        self.add(module, path, &folders);
    }

    fn add(&mut self, module: Module, path: &[String], folders: &Folders) {
        if self.modules.contains_key(path) {
            return;
        }
        let children: Vec<ItemMod> = module
            .items
            .iter()
            .filter_map(|item| if let Item::Mod(child) = item { Some(child.clone()) } else { None })
            .collect();
        let file = module.file.clone();
        let test_only = module.test_only;
        self.modules.insert(path.to_vec(), module);
        for child in children {
            let name = child.ident.to_string();
            let child_path = [path, std::slice::from_ref(&name)].concat();
            let test_only = test_only || is_test_only(&child.attrs);
            if let Some((_, items)) = child.content {
                let own = format!("{}/{name}", folders.own);
                let module = Module { file: file.clone(), items, test_only };
                self.add(module, &child_path, &Folders { beside: own.clone(), own });
                continue;
            }
            let places = match path_attribute(&child.attrs) {
                Some(given) => vec![format!("{}/{given}", folders.beside)],
                None => vec![format!("{}/{name}.rs", folders.own), format!("{}/{name}/mod.rs", folders.own)],
            };
            for found in self.sources.iter().filter(|source| places.contains(&source.path)) {
                self.add_file(Module { test_only, ..Module::of(found) }, &child_path);
            }
        }
    }
}

/// Where the files of a module's children are.
struct Folders {
    own: String,
    /// For children with a `#[path]`.
    beside: String,
}

fn path_attribute(attributes: &[Attribute]) -> Option<String> {
    let value = |attribute: &Attribute| match &attribute.meta {
        syn::Meta::NameValue(pair) if pair.path.is_ident("path") => match &pair.value {
            syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. }) => Some(text.value()),
            _ => None,
        },
        _ => None,
    };
    attributes.iter().find_map(value)
}
