//! Modules never import each other in a circle, neither files nor folders.
//!
//! An import between two modules counts as one between the children of their common parent. For example,
//! `bench/report.rs` imports `load/ledger.rs`: that is an import from `bench` to `load`. If `load` also imports
//! something from `bench`, the two folders are a circle, even if no two files are. A module may import from its parents
//! and they from it.

use super::modules::{Crate, ModulePath, crates};
use super::paths::{self, UsedPath};
use super::tree::Source;
use std::collections::{BTreeMap, BTreeSet};
use syn::Item;

/// How many imports are followed to the module that defines a name.
const MAX_HOPS: usize = 8;

/// From one module to another.
type Edge = (ModulePath, ModulePath);
/// The imports between children of the same parent. Each edge has the imported names by importing and defining file.
type Imports = BTreeMap<Edge, BTreeMap<(String, String), BTreeSet<String>>>;

/// Describes each circle: its crate's root file, and the names that are imported.
pub fn circles(sources: &[Source], manifests: &[Source]) -> Vec<String> {
    crates(sources, manifests).iter().flat_map(circles_of).collect()
}

fn circles_of(found: &Crate) -> Vec<String> {
    let imports = Scopes::new(found).imports();
    let reachable: BTreeMap<&ModulePath, BTreeSet<&ModulePath>> =
        imports.keys().map(|(from, _)| (from, reachable(from, &imports))).collect();
    let leads_to = |from, to: &ModulePath| reachable.get(from).is_some_and(|found| found.contains(to));
    let mut circles: BTreeMap<BTreeSet<&ModulePath>, Vec<String>> = BTreeMap::new();
    for ((from, _), files) in imports.iter().filter(|((from, to), _)| leads_to(to, from)) {
        let members = reachable[from].iter().copied().filter(|module| leads_to(module, from)).collect();
        let describe = |((one, other), names): (&(String, String), &BTreeSet<String>)| {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            format!("    {one} → {other}: {}", if names.is_empty() { "*".to_owned() } else { names.join(", ") })
        };
        circles.entry(members).or_default().extend(files.iter().map(describe));
    }
    let describe = |(members, imports): (BTreeSet<&ModulePath>, Vec<String>)| {
        let members: Vec<String> = members.iter().map(|module| module.join("::")).collect();
        format!("{}: {} import each other\n{}", found.root, members.join(", "), imports.join("\n"))
    };
    circles.into_iter().map(describe).collect()
}

/// The modules to which a chain of imports leads.
fn reachable<'a>(start: &'a ModulePath, imports: &'a Imports) -> BTreeSet<&'a ModulePath> {
    let mut found = BTreeSet::new();
    let mut open = vec![start];
    while let Some(module) = open.pop() {
        let next = imports.keys().filter(|(from, _)| from == module).map(|(_, to)| to);
        open.extend(next.filter(|to| found.insert(*to)));
    }
    found
}

/// Finds what the names in each module of a crate mean.
struct Scopes<'a> {
    found: &'a Crate,
    paths: BTreeMap<&'a ModulePath, Vec<UsedPath>>,
}

impl<'a> Scopes<'a> {
    fn new(found: &'a Crate) -> Self {
        let paths = found.modules.iter().map(|(path, module)| (path, paths::in_module(&module.items))).collect();
        Self { found, paths }
    }

    fn imports(&self) -> Imports {
        let mut imports = Imports::new();
        for (from, module) in self.found.modules.iter().filter(|(_, module)| !module.test_only) {
            for used in &self.paths[from] {
                let Some((to, name)) = self.definition(from, &used.segments, MAX_HOPS) else { continue };
                let shared = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
                let target = &self.found.modules[&to];
                // Skips imports between a module and its ancestor, and within one file.
                if shared == from.len() || shared == to.len() || module.file == target.file {
                    continue;
                }
                let files = imports.entry((from[..=shared].to_vec(), to[..=shared].to_vec())).or_default();
                files.entry((module.file.clone(), target.file.clone())).or_default().extend(name);
            }
        }
        imports
    }

    /// The module that defines what `path` means in module `from`, and the item's name unless it is the module itself.
    /// `None` if another crate defines it.
    fn definition(&self, from: &ModulePath, path: &[String], hops: usize) -> Option<(ModulePath, Option<String>)> {
        let (mut module, mut rest) = match path.first()?.as_str() {
            "crate" => (Vec::new(), &path[1..]),
            "self" => (from.clone(), &path[1..]),
            "super" => (from.clone(), path),
            first if self.child(from, first).is_some() => (from.clone(), path),
            _ => return self.imported(from, path, hops),
        };
        while rest.first().is_some_and(|segment| segment == "super") {
            module.pop()?;
            rest = &rest[1..];
        }
        while let Some(child) = rest.first().and_then(|name| self.child(&module, name)) {
            module = child;
            rest = &rest[1..];
        }
        let Some(name) = rest.first() else { return Some((module, None)) };
        if !defines(&self.found.modules[&module].items, name)
            && let Some(definition) = self.imported(&module, rest, hops)
        {
            return Some(definition);
        }
        Some((module, Some(name.clone())))
    }

    /// As [`Self::definition`], for a path that begins with a name that `module` imports.
    fn imported(&self, module: &ModulePath, path: &[String], hops: usize) -> Option<(ModulePath, Option<String>)> {
        let hops = hops.checked_sub(1)?;
        self.paths[module].iter().find_map(|used| match used.imported_as.as_deref()? {
            "*" => {
                let (defining, name) = self.definition(module, &[&used.segments[..], path].concat(), hops)?;
                let is_there = name.as_ref().is_none_or(|name| defines(&self.found.modules[&defining].items, name));
                is_there.then_some((defining, name))
            }
            name if *name == path[0] => self.definition(module, &[&used.segments[..], &path[1..]].concat(), hops),
            _ => None,
        })
    }

    fn child(&self, module: &ModulePath, name: &str) -> Option<ModulePath> {
        let child = [&module[..], &[name.to_owned()]].concat();
        self.found.modules.contains_key(&child).then_some(child)
    }
}

/// Whether a module itself defines an item with this name.
fn defines(items: &[Item], name: &str) -> bool {
    let ident = |item: &Item| match item {
        Item::Const(item) => Some(item.ident.clone()),
        Item::Enum(item) => Some(item.ident.clone()),
        Item::Fn(item) => Some(item.sig.ident.clone()),
        Item::Mod(item) => Some(item.ident.clone()),
        Item::Static(item) => Some(item.ident.clone()),
        Item::Struct(item) => Some(item.ident.clone()),
        Item::Trait(item) => Some(item.ident.clone()),
        Item::Type(item) => Some(item.ident.clone()),
        Item::Union(item) => Some(item.ident.clone()),
        _ => None,
    };
    items.iter().filter_map(ident).any(|ident| ident == name)
}

#[cfg(test)]
fn found_in(files: &[(&str, &str)]) -> Vec<String> {
    let sources: Vec<Source> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
    circles(&sources, &[])
}

#[test]
fn a_circle_of_three_files_is_found_with_the_names_that_they_import() {
    let found = found_in(&[
        ("a/src/lib.rs", "mod one; mod two; mod three; mod outside;"),
        ("a/src/one.rs", "use crate::two::Two;"),
        ("a/src/two.rs", "fn f() { super::three::g() }"),
        ("a/src/three.rs", "fn g() { println!(\"{}\", crate::one::NAME) }"),
        ("a/src/outside.rs", "use crate::one::Other;"),
    ]);
    assert_eq!(
        found,
        ["a/src/lib.rs: one, three, two import each other\n    a/src/one.rs → a/src/two.rs: Two\n    \
          a/src/three.rs → a/src/one.rs: NAME\n    a/src/two.rs → a/src/three.rs: g"]
    );
}

#[test]
fn a_circle_of_folders_is_found_without_a_circle_of_files() {
    let found = found_in(&[
        ("a/src/lib.rs", "mod left; mod right;"),
        ("a/src/left/mod.rs", "mod up; mod down;"),
        ("a/src/left/up.rs", "use crate::right::Right;"),
        ("a/src/left/down.rs", "pub struct Down;"),
        ("a/src/right.rs", "use crate::left::down::Down;"),
    ]);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("left, right import each other"), "{found:?}");
}

#[test]
fn a_circle_through_a_reexport_is_found_at_the_file_that_defines_the_name() {
    let found = found_in(&[
        ("a/src/lib.rs", "mod one; mod two; pub use one::One;"),
        ("a/src/one.rs", "use crate::two::Two; pub struct One;"),
        ("a/src/two.rs", "use crate::One; pub struct Two;"),
    ]);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].contains("a/src/two.rs → a/src/one.rs: One"), "{found:?}");
}

#[test]
fn parents_children_tests_and_other_crates_make_no_circle() {
    let found = found_in(&[
        ("a/src/lib.rs", "mod parent; mod other; pub struct Root;"),
        ("a/src/parent.rs", "mod child; use child::Child; pub struct Parent;"),
        (
            "a/src/parent/child.rs",
            "use super::Parent; use crate::{Root, other::Other}; use serde::Value; pub struct Child;",
        ),
        ("a/src/other.rs", "#[cfg(test)] mod tests { use crate::parent::Parent; } pub struct Other;"),
    ]);
    assert_eq!(found, Vec::<String>::new());
}
