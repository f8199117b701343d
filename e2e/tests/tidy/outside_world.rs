//! `logic/` does no IO. It gets the time, random numbers and observations as arguments, and returns what to do.

use super::paths;

/// Paths that give access to IO, clocks or random numbers. Plain data types such as addresses and durations are
/// allowed.
const FORBIDDEN: &[&str] = &[
    "tokio",
    "tonic",
    "hyper",
    "axum",
    "kube::Api",
    "kube::Client",
    "kube::api",
    "kube::client",
    "kube::runtime",
    "std::fs",
    "std::io",
    "std::net::TcpListener",
    "std::net::TcpStream",
    "std::net::ToSocketAddrs",
    "std::net::UdpSocket",
    "std::process",
    "std::thread",
    "std::time::Instant",
    "std::time::SystemTime",
    "Instant::now",
    "SystemTime::now",
    "rand::rng",
    "rand::random",
    "rand::rngs::ThreadRng",
    "crate::io",
    "super::io",
];

/// The forbidden paths that a file uses.
pub fn forbidden_paths(text: &str) -> Vec<String> {
    match syn::parse_file(text) {
        Ok(file) => paths::in_file(&file).iter().filter_map(|path| forbidden(&path.segments.join("::"))).collect(),
        Err(error) => vec![format!("can't be parsed: {error}")],
    }
}

fn forbidden(path: &str) -> Option<String> {
    // `super::super::io` counts as `super::io`.
    let shortened = path.replace("super::super", "super");
    let is_below = |forbidden: &&&str| shortened == **forbidden || shortened.starts_with(&format!("{forbidden}::"));
    // `IoSlice` only wraps a slice, and does no IO.
    if path.ends_with("std::io::IoSlice") {
        return None;
    }
    FORBIDDEN.iter().find(is_below).map(|forbidden| format!("{path} ({forbidden} is for io/)"))
}

#[test]
fn forbidden_paths_are_found_wherever_they_are_used() {
    for text in [
        "use tokio::sync::mpsc;",
        "use std::{collections::BTreeMap, fs};",
        "use std::time::{Duration, Instant as Clock};",
        "use std::net::*; fn f() { std::net::TcpStream::connect(x); }",
        "fn f() { let _ = SystemTime::now(); }",
        "fn f(at: std::time::Instant) {}",
        "fn f() -> u8 { rand::random() }",
        "use rand::rng;",
        "use kube::{Client, ResourceExt};",
        "use kube::runtime::watcher;",
        "fn f() { crate::io::send(); }",
        "use super::super::io::socket;",
        "fn f() { assert!(std::fs::exists(path)); }",
        "#[cfg(test)] mod tests { use tonic::Code; }",
    ] {
        assert!(!forbidden_paths(text).is_empty(), "{text}");
    }
}

#[test]
fn plain_data_types_are_allowed() {
    let text = "use std::{collections::BTreeMap, io::IoSlice, net::SocketAddr, time::Duration};\nuse rand::rngs::SmallRng;\n\
                use kube::{CustomResource, ResourceExt, core::ObjectMeta};\nuse crate::logic::plan::Plan;\n\
                fn f(io: u8) -> u8 { println!(\"std::fs {io}\", io = io); io }";
    assert_eq!(forbidden_paths(text), Vec::<String>::new());
}
