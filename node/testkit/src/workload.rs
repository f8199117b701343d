//! Reads and writes of many keys: numbered values that show lost data, and an application that fills its misses.

use std::ops::Range;

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    client::Client,
    network::Network,
    resp::{Answer, Words},
    wait::wait_until,
};

/// Commands in a pipeline.
const PIPELINE: usize = 100;

/// Writes `key-N` with the value `value-N` for each number.
#[track_caller]
pub fn fill(mut client: Client, numbers: Range<usize>) {
    for number in numbers {
        client.expect(&[(&format!("SET key-{number} value-{number}"), "+OK")]);
    }
}

/// Creates the equal sets `{slow}a` and `{slow}b`. `members` is a multiple of 1,000.
#[track_caller]
pub fn create_sets(client: &mut Client, members: usize) {
    for key in ["{slow}a", "{slow}b"] {
        for first in (0..members).step_by(1000) {
            let members = (first..first + 1000).map(|member| format!("member-{member}"));
            let command: Words = ["SADD", key].map(str::to_owned).into_iter().chain(members).collect();
            assert_eq!(client.pipeline(&[command])[0].text, ":1000");
        }
    }
}

/// Counts how many of the keys that [`fill`] has written still exist. An error or another value panics.
#[track_caller]
pub fn count(client: Client, numbers: Range<usize>) -> usize {
    try_count(client, numbers).unwrap()
}

/// Like [`count`], but first waits until a node that is recovering is ready and answers for every key.
#[track_caller]
pub fn count_after_recovery(network: &Network, member: u8, numbers: Range<usize>) -> usize {
    network.until_ready(member);
    let observe = move || try_count(network.client(member), numbers.clone());
    wait_until("every key can be read", observe, Result::is_ok).unwrap()
}

fn try_count(mut client: Client, numbers: Range<usize>) -> Result<usize, String> {
    let mut found = 0;
    for number in numbers {
        match client.call(&[b"GET", format!("key-{number}").as_bytes()]) {
            Answer::Value(value) => assert_eq!(String::from_utf8_lossy(value), format!("value-{number}")),
            Answer::Line("$-1") => continue,
            Answer::Line(error) => return Err(format!("key-{number}: {error}")),
        }
        found += 1;
    }
    Ok(found)
}

/// Keys from 0 to `keys`, whose popularity follows Zipf's law with exponent 0.8.
pub fn zipf(keys: u64, seed: u64) -> impl Iterator<Item = u64> {
    let mut random = SmallRng::seed_from_u64(seed);
    std::iter::repeat_with(move || (random.random::<f64>().powi(5) * keys as f64) as u64)
}

/// Keys with one prefix and one size of values.
#[derive(Clone, Copy)]
pub struct Keys {
    pub prefix: &'static str,
    pub value_bytes: usize,
    /// Arguments that follow the value in `SET`, such as `PX 1000`.
    pub options: &'static [&'static str],
}

impl Keys {
    pub const fn new(prefix: &'static str, value_bytes: usize) -> Self {
        Self { prefix, value_bytes, options: &[] }
    }

    fn name(self, key: u64) -> Vec<u8> {
        format!("{}{key}", self.prefix).into_bytes()
    }

    /// Returns how many writes were answered with `OK`. Any error panics.
    pub fn write(self, client: &mut Client, keys: impl IntoIterator<Item = u64>) -> usize {
        let value = vec![b'x'; self.value_bytes];
        let keys: Vec<u64> = keys.into_iter().collect();
        let mut written = 0;
        for keys in keys.chunks(PIPELINE.min((1 << 20) / self.value_bytes)) {
            for key in keys {
                let name = self.name(*key);
                let options = self.options.iter().map(|word| word.as_bytes());
                client.add(&[&b"SET"[..], &name, &value].into_iter().chain(options).collect::<Vec<_>>());
            }
            client.send();
            written += keys.iter().filter(|_| is_present(client.answer())).count();
        }
        written
    }

    /// Reads the keys, and returns those that are missing. Any error panics.
    pub fn missing(self, client: &mut Client, keys: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let keys: Vec<u64> = keys.into_iter().collect();
        let mut missing = Vec::new();
        for keys in keys.chunks(PIPELINE) {
            for key in keys {
                client.add(&[b"GET", &self.name(*key)]);
            }
            client.send();
            missing.extend(keys.iter().filter(|_| !is_present(client.answer())));
        }
        missing
    }

    /// Reads the keys and writes those that are missing. Returns the share of misses, from 0 to 1.
    pub fn cache_aside(self, client: &mut Client, keys: impl IntoIterator<Item = u64>) -> f64 {
        let keys: Vec<u64> = keys.into_iter().collect();
        let misses = keys.chunks(PIPELINE).map(|keys| {
            let missing = self.missing(client, keys.iter().copied());
            self.write(client, missing)
        });
        misses.sum::<usize>() as f64 / keys.len() as f64
    }
}

fn is_present(answer: Answer<'_>) -> bool {
    match answer {
        Answer::Value(_) | Answer::Line("+OK") => true,
        Answer::Line("$-1") => false,
        Answer::Line(line) => panic!("{line}"),
    }
}
