//! No input causes a panic: replays the fuzzer's corpus, and random mutations of it.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]

#[path = "../../fuzz/targets/lib.rs"]
mod targets;

use std::{
    fs, panic,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

/// Mutations per target. `make fuzz` searches further.
const MUTATIONS: usize = 5000;
/// Counts panics, including those in a node's threads.
static PANICS: AtomicUsize = AtomicUsize::new(0);
const LONGEST: usize = 4 << 10;

/// Reads a target's corpus, in the format of `scripts/fuzz`.
fn kept(target: &str) -> Vec<Vec<u8>> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target);
    let packed = fs::read(file).unwrap();
    let mut inputs = Vec::new();
    let mut rest = &packed[..];
    while let Some((length, after)) = rest.split_first_chunk() {
        let (input, next) = after.split_at(u16::from_le_bytes(*length).into());
        inputs.push(input.to_vec());
        rest = next;
    }
    inputs
}

/// Mutates an input: changes, repeats or removes a few bytes, or splices in bytes of another input.
fn change(input: &mut Vec<u8>, other: &[u8], random: &mut StdRng) {
    for _ in 0..random.random_range(1..6) {
        let at = random.random_range(0..=input.len());
        let end = input.len().min(at + random.random_range(0..16));
        match random.random_range(0..5) {
            0 if at < input.len() => input[at] = random.random(),
            1 if at < input.len() => input[at] ^= 1 << random.random_range(0..8),
            2 => drop(input.drain(at..end)),
            3 => {
                let repeated = input[at..end].to_vec();
                input.splice(at..at, repeated);
            }
            _ if !other.is_empty() => {
                let from = random.random_range(0..other.len());
                let to = other.len().min(from + random.random_range(1..64));
                input.splice(at..end, other[from..to].iter().copied());
            }
            _ => input.push(random.random()),
        }
    }
    input.truncate(LONGEST);
}

fn run(name: &str, target: fn(&[u8]), input: &[u8]) {
    let result = panic::catch_unwind(|| target(input));
    assert!(
        result.is_ok() && PANICS.load(Ordering::Relaxed) == 0,
        "{name} panicked with this input: {}",
        input.escape_ascii()
    );
}

#[test]
fn no_input_of_a_stranger_panics() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        report(info);
    }));
    let mut random = StdRng::seed_from_u64(1);
    for (name, target) in targets::TARGETS {
        let kept = kept(name);
        assert!(!kept.is_empty(), "{name} has no inputs");
        for input in &kept {
            run(name, target, input);
        }
        for _ in 0..MUTATIONS {
            let mut input = kept[random.random_range(0..kept.len())].clone();
            change(&mut input, &kept[random.random_range(0..kept.len())], &mut random);
            run(name, target, &input);
        }
    }
}
