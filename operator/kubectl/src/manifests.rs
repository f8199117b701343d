//! Reads each CacheCluster in files and folders, as `kubectl apply --filename` does.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use mizuya_api::{GROUP, KIND};
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};
use walkdir::WalkDir;

use crate::input;

/// The files that count in a folder.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];
/// The metadata that `kubectl get` prints, but that only the API server may set.
const SERVER_METADATA: [&str; 6] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The schemas of custom resources nest deeper than the parser allows by default.
const MAX_DEPTH: usize = 128;
/// What the parser returns for a value beyond the range of floats, such as the commit hash `12e3456`.
const NON_FINITE: [&str; 3] = [".inf", "-.inf", ".nan"];

#[derive(Debug, Args)]
pub(crate) struct ManifestFlags {
    /// File or folder with manifests, or - for standard input; can be repeated. Objects of other kinds are skipped
    #[arg(short, long = "filename", value_name = "FILE")]
    files: Vec<String>,
    /// Also read the subfolders of --filename
    #[arg(short = 'R', long, requires = "files")]
    recursive: bool,
}

/// A CacheCluster as a user would apply it: without its status, and without the metadata of the API server.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) name: String,
    /// Names the file in messages.
    pub(crate) file: String,
    pub(crate) object: Value,
}

impl ManifestFlags {
    pub(crate) fn are_set(&self) -> bool {
        !self.files.is_empty()
    }

    pub(crate) fn read(&self) -> Result<Vec<Manifest>> {
        let mut manifests = Vec::new();
        for path in self.paths()? {
            let text = input::read(&path)?;
            let file = input::name(&path);
            manifests.extend(parse(&text, &file).context(file)?);
        }
        let names: Vec<String> = self.files.iter().map(|file| input::name(Path::new(file))).collect();
        let has_subfolders = !self.recursive && self.files.iter().any(|file| Path::new(file).is_dir());
        let hint = if has_subfolders { "; -R also reads subfolders" } else { "" };
        ensure!(!manifests.is_empty(), "there is no {KIND} in {}{hint}", names.join(", "));
        Ok(manifests)
    }

    /// Splits lists at their commas, and replaces each folder with its manifests in alphabetical order.
    fn paths(&self) -> Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for name in self.files.iter().flat_map(|list| list.split(move |it| it == ',' && !Path::new(list).exists())) {
            ensure!(!name.contains("://"), "--filename takes no URL: download the file, or pipe it to -f -");
            if name == "-" || !Path::new(name).is_dir() {
                paths.push(name.into());
                continue;
            }
            for entry in WalkDir::new(name).max_depth(if self.recursive { usize::MAX } else { 1 }).sort_by_file_name() {
                let path = entry.with_context(|| format!("cannot read {name}"))?.into_path();
                if !path.is_dir() && EXTENSIONS.iter().any(|it| path.extension() == Some(it.as_ref())) {
                    paths.push(path);
                }
            }
        }
        Ok(paths)
    }
}

fn parse(text: &str, file: &str) -> Result<Vec<Manifest>> {
    let mut caches = Vec::new();
    for (document, number) in documents(text)?.into_iter().zip(1..) {
        collect_caches(document, &mut caches).with_context(|| format!("document {number}"))?;
    }
    caches.into_iter().map(|object| Manifest::new(object, file)).collect()
}

/// Parses YAML 1.1, or JSON objects that follow each other without `---`, as `jq` prints them.
fn documents(text: &str) -> Result<Vec<Value>> {
    if let Ok(objects) = serde_json::Deserializer::from_str(text).into_iter().collect() {
        return Ok(objects);
    }
    let options = serde_saphyr::options! {
        legacy_octal_numbers: true,
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        // Such a value must not fail an object that is skipped anyway.
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        // The lines around an error may belong to a Secret.
        with_snippet: false,
        // A rendered chart can be of any length. The limits on aliases still apply.
        budget: serde_saphyr::budget! {
            max_documents: usize::MAX,
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_depth: MAX_DEPTH,
            enforce_alias_anchor_ratio: false,
        },
    };
    // Files that were joined with `---` each keep their byte order mark.
    let text = text.replace("\n\u{feff}", "\n");
    serde_saphyr::from_str_multiple_with_options::<Value, _>(&text, options).map_err(|error| {
        match text.lines().position(|line| line.contains('\u{a0}')) {
            Some(index) => anyhow!("{error}; line {} has a no-break space: replace it with a space", index + 1),
            None => error.into(),
        }
    })
}

/// Adds the object if it is a CacheCluster, or those among its items if it is a list.
fn collect_caches(mut object: Value, caches: &mut Vec<Value>) -> Result<()> {
    if object.is_null() {
        return Ok(());
    }
    let Some(kind) = object["kind"].as_str().map(str::to_owned) else {
        bail!("expected a Kubernetes object, but found no `kind`");
    };
    if kind == KIND {
        caches.push(object);
    } else if let Some(item_kind) = kind.strip_suffix("List")
        && let Value::Array(items) = object["items"].take()
    {
        for (mut item, number) in items.into_iter().zip(1..) {
            // The items of a CacheClusterList may leave out their type.
            if let Some(fields) = item.as_object_mut().filter(|_| !item_kind.is_empty()) {
                fields.entry("kind").or_insert(item_kind.into());
                fields.entry("apiVersion").or_insert(object["apiVersion"].clone());
            }
            collect_caches(item, caches).with_context(|| format!("item {number}"))?;
        }
    } else if object["apiVersion"].as_str().is_some_and(|version| version.starts_with(GROUP)) {
        ensure!(kind.strip_suffix("List") == Some(KIND), "{GROUP} has no kind '{kind}': write {KIND}");
    }
    Ok(())
}

impl Manifest {
    fn new(mut object: Value, file: &str) -> Result<Self> {
        let name = match &object["metadata"]["name"] {
            Value::String(name) => name.clone(),
            Value::Null => bail!("a {KIND} has no metadata.name"),
            other => bail!("metadata.name is read as {other}: put it in quotes"),
        };
        let namespace = &object["metadata"]["namespace"];
        ensure!(namespace.is_null() || namespace.is_string(), "the namespace is read as {namespace}: put it in quotes");
        let annotations = &object["metadata"]["annotations"];
        ensure!(annotations.is_null() || annotations.is_object(), "metadata.annotations of {name} must be a map");
        remove(&mut object, "", &["status"]);
        remove(&mut object, "/metadata", &SERVER_METADATA);
        remove(&mut object, "/metadata/annotations", &[LAST_APPLIED]);
        normalize_numbers(&mut object)?;
        Ok(Self { name, file: file.to_owned(), object })
    }
}

fn remove(object: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(Value::Object(fields)) = object.pointer_mut(pointer) {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Turns numbers such as `3.0` and `1e3` into integers, as kubectl sends them.
fn normalize_numbers(value: &mut Value) -> Result<()> {
    match value {
        Value::Array(items) => items.iter_mut().try_for_each(normalize_numbers)?,
        Value::Object(fields) => {
            for (name, field) in fields {
                normalize_numbers(field).with_context(|| name.clone())?;
            }
        }
        Value::Number(number) if number.is_f64() => {
            if let Some(integer) = number.as_f64().and_then(|float| float.to_string().parse::<i64>().ok()) {
                *number = integer.into();
            }
        }
        Value::String(text) if NON_FINITE.contains(&text.as_str()) => {
            bail!("the value is read as the number {text}: put it in quotes")
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    const HEAD: &str = "kind: CacheCluster\napiVersion: v\nmetadata: {name: a}\n";

    fn objects(text: &str) -> Vec<Value> {
        parse(text, "").unwrap().into_iter().map(|manifest| manifest.object).collect()
    }

    #[test]
    fn scalars_and_merges_have_the_values_that_kubectl_gives_them() {
        for (spec, expected) in [
            ("[yes, on, Y, True, no, Off, n]", json!([true, true, true, true, false, false, false])),
            (r#"["yes", 'off', "0644", !!str 1]"#, json!(["yes", "off", "0644", "1"])),
            ("[0644, 0o644, 0x1F, 1_000, 089, +5, 3.0, 1e3, 0.5]", json!([420, 420, 31, 1000, 89, 5, 3, 1000, 0.5])),
            ("[1:30, 2001-01-01, 512Mi, inf, nan, ~]", json!(["1:30", "2001-01-01", "512Mi", "inf", "nan", null])),
            ("{a: 1, a: 2, 3: b}", json!({ "a": 2, "3": "b" })),
            ("[&a {p: 1, q: 1}, {<<: *a, q: 2}]", json!([{ "p": 1, "q": 1 }, { "p": 1, "q": 2 }])),
            ("[&a {p: 1}, &b {<<: *a}, {<<: [*b, {p: 2, q: 2}]}]", json!([{ "p": 1 }, { "p": 1 }, { "p": 1, "q": 2 }])),
        ] {
            assert_eq!(objects(&format!("{HEAD}spec: {spec}"))[0]["spec"], expected, "{spec}");
        }
    }

    #[test]
    fn lists_streams_and_exports_give_the_clean_objects() {
        let clean = json!({ "kind": KIND, "apiVersion": "v", "metadata": { "name": "a" } });
        let mut exported = clean.clone();
        exported["status"] = json!({ "replicas": 3 });
        exported["metadata"] = json!({ "name": "a", "uid": "u", "resourceVersion": "7", "managedFields": [{}] });
        let list = |items: Value| json!({ "kind": "List", "apiVersion": "v1", "items": items });
        let untyped = json!({ "metadata": { "name": "a" } });
        for text in [
            format!("---\n# nothing\n---\n{HEAD}---\nkind: Secret\nx: 12e3456\n---\n{HEAD}...\n---\n"),
            format!("{HEAD}---\n\u{feff}{HEAD}"),
            format!("{HEAD}{}---\n{HEAD}", "---\nkind: Secret\n".repeat(2000)),
            format!("{clean:#}\n{clean}"),
            format!("{clean:#}\n---\n{clean}").replace("  ", "\t"),
            format!("{HEAD}---\n{}", serde_yaml_ng::to_string(&list(json!([exported]))).unwrap()),
            list(json!([clean, list(json!([{ "kind": "Secret" }, exported])), list(Value::Null)])).to_string(),
            json!({ "kind": "CacheClusterList", "apiVersion": "v", "items": [untyped, exported] }).to_string(),
        ] {
            assert_eq!(objects(&text), [clean.clone(), clean.clone()], "{text}");
        }
    }

    fn names(files: &[&Path], recursive: bool) -> String {
        let files = files.iter().map(|file| file.display().to_string()).collect();
        match (ManifestFlags { files, recursive }).read() {
            Ok(manifests) => manifests.into_iter().map(|manifest| manifest.name).collect::<Vec<_>>().join(" "),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn folders_and_several_files_are_read_in_order() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::create_dir(path("sub")).unwrap();
        for name in ["b.yml", "a.yaml", "c,d.json", "a.yaml~", "e.txt", "sub/f.yaml"] {
            fs::write(path(name), HEAD.replace("name: a", &format!("name: '{name}'"))).unwrap();
        }
        fs::write(path("other.yaml"), "kind: Secret").unwrap();
        assert_eq!(names(&[folder.path()], false), "a.yaml b.yml c,d.json");
        assert_eq!(names(&[folder.path()], true), "a.yaml b.yml c,d.json sub/f.yaml");
        assert_eq!(names(&[&path("e.txt"), &path("other.yaml"), &path("c,d.json")], false), "e.txt c,d.json");
        let list = format!("{},{}", path("b.yml").display(), path("sub").display());
        assert_eq!(names(&[Path::new(&list)], false), "b.yml sub/f.yaml");
    }

    #[test]
    fn an_error_names_the_file_and_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, cause) in [
            ("kind: Secret\ndata: [hunter2\nkind: Secret", "line "),
            ("kind: Secret\n---\nKind: CacheCluster", "document 2: expected a Kubernetes object"),
            ("kind: List\nitems: [text]", "item 1: expected a Kubernetes object"),
            ("kind: Cachecluster\napiVersion: cache.mizuya.dev/v1alpha1", "no kind 'Cachecluster': write CacheCluster"),
            ("apiVersion: v\nkind:\u{a0}CacheCluster\nspec: {}", "line 2 has a no-break space"),
            ("kind: CacheCluster\nmetadata: {name: a, labels: {commit: 12e3456}}", "labels: commit: the value is"),
            ("kind: CacheCluster", "no metadata.name"),
            ("kind: CacheCluster\nmetadata: {name: a, namespace: no}", "read as false: put it in quotes"),
            ("", "there is no CacheCluster"),
        ] {
            fs::write(&file, text).unwrap();
            let error = names(&[file.path()], false);
            assert!(error.contains(cause) && error.contains(file.path().to_str().unwrap()), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
