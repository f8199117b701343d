//! Values like those in real caches, for tests and measurements of compression and memory.

use anyhow::{Context, Result, ensure};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use serde_json::Value;
use std::{fmt::Write, process::Command};

/// Values in random order.
#[derive(Clone, Debug)]
pub struct Corpus(Vec<Vec<u8>>);

type Package = Vec<(String, String)>;

/// Reads the records of Debian's package catalogue, about 60,000.
fn packages() -> Result<Vec<Package>> {
    let output = Command::new("apt-cache").arg("dumpavail").output().context("can't run apt-cache")?;
    let field = |line: &str| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
    let package = |record: &str| record.lines().filter(|line| !line.starts_with(' ')).filter_map(field).collect();
    let text = String::from_utf8_lossy(&output.stdout);
    let packages: Vec<Package> = text.trim().split("\n\n").map(package).collect();
    ensure!(packages.len() > 10_000, "apt-cache knows only {} packages: run apt-get update", packages.len());
    Ok(packages)
}

impl Corpus {
    fn shuffled(mut values: Vec<Vec<u8>>) -> Self {
        values.shuffle(&mut SmallRng::seed_from_u64(1));
        Self(values)
    }

    /// Debian's packages as JSON objects, of 830 bytes on average.
    pub fn json_rows() -> Result<Self> {
        let row = |package: Package| package.into_iter().collect::<Value>().to_string().into_bytes();
        Ok(Self::shuffled(packages()?.into_iter().map(row).collect()))
    }

    /// Debian's packages as parts of a page.
    pub fn html_fragments() -> Result<Self> {
        let fragment = |package: Package| {
            let mut html = format!("<section class=\"package\" id=\"{}\">\n  <dl>\n", package[0].1);
            for (name, value) in &package {
                let value = value.replace('<', "&lt;").replace('>', "&gt;");
                let _ = writeln!(html, "    <dt>{name}</dt><dd class=\"{}\">{value}</dd>", name.to_lowercase());
            }
            (html + "  </dl>\n</section>\n").into_bytes()
        };
        Ok(Self::shuffled(packages()?.into_iter().map(fragment).collect()))
    }

    /// Made-up sessions as PHP serializes them, of about 400 bytes, each with a random token of 40 digits.
    pub fn sessions(count: usize) -> Self {
        let rng = &mut SmallRng::seed_from_u64(1);
        let text = |text: &str| format!("s:{}:\"{text}\";", text.len());
        let session = |_| {
            let token = format!("{:032x}{:08x}", rng.random::<u128>(), rng.random::<u32>());
            let user = rng.random_range(1..5_000_000);
            let page = ["products", "orders", "account/addresses", "search"][rng.random_range(0..4)];
            let url = format!("https://shop.example.com/{page}/{}", rng.random_range(1..90_000));
            let item =
                |at| format!("i:{at};a:2:{{s:2:\"id\";i:{};s:8:\"quantity\";i:1;}}", rng.random_range(1..90_000));
            let cart: String = (0..2).map(item).collect();
            let locale = ["en_US", "de_DE", "ja_JP", "fr_FR"][rng.random_range(0..4)];
            let seen = 1_790_000_000 + rng.random_range(0..1_000_000);
            let session = format!(
                "a:7:{{s:6:\"_token\";{}s:9:\"_previous\";a:1:{{s:3:\"url\";{}}}s:6:\"_flash\";a:2:{{s:3:\"old\";a:0:{{}}\
                 s:3:\"new\";a:0:{{}}}}s:7:\"user_id\";i:{user};s:6:\"locale\";{}s:13:\"last_activity\";i:{seen};\
                 s:4:\"cart\";a:2:{{{cart}}}}}",
                text(&token),
                text(&url),
                text(locale)
            );
            session.into_bytes()
        };
        Self((0..count).map(session).collect())
    }

    /// Random bytes, in sizes that are spread log-uniformly from `min` to `max`.
    pub fn random(count: usize, min: usize, max: usize) -> Self {
        let rng = &mut SmallRng::seed_from_u64(1);
        let value = |at| {
            let length = min as f64 * (max as f64 / min as f64).powf(at as f64 / count as f64);
            let mut value = vec![0; length as usize];
            rng.fill_bytes(&mut value);
            value
        };
        Self::shuffled((0..count).map(value).collect())
    }

    /// As many values of each as the smallest has.
    pub fn mixed(all: &[&Self]) -> Self {
        let count = all.iter().map(|corpus| corpus.0.len()).min().unwrap_or(0);
        Self::shuffled(all.iter().flat_map(|corpus| corpus.0[..count].iter().cloned()).collect())
    }

    /// Keeps the values whose length is within a fifth of `bytes`.
    #[must_use]
    pub fn of_about(mut self, bytes: usize) -> Self {
        self.0.retain(|value| value.len().abs_diff(bytes) <= bytes / 5);
        self
    }

    /// Returns the value for the key with this number. Values repeat.
    pub fn value(&self, number: u64) -> &[u8] {
        &self.0[number as usize % self.0.len()]
    }

    pub fn mean_bytes(&self) -> f64 {
        self.0.iter().map(Vec::len).sum::<usize>() as f64 / self.0.len() as f64
    }

    pub fn into_texts(self) -> Vec<String> {
        self.0.iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect()
    }
}
