//! Hit ratios of our eviction policies, compared with an exact LRU and moka's W-TinyLFU of the same number of entries.
//! Each read of a generated trace that misses writes its entry. The first quarter of a trace only fills the cache.
//!
//! Hash tags put many keys into one partition. The columns `20 tags` and `1 tag` show `auto` with the same traces:
//! either all keys have one of 20 tags, or three quarters of the popular keys and all others have the same tag.
//!
//!     cargo bench --bench hit_ratio -- 1000000 1 "Zipf 0.99"
//!
//! Arguments: the number of keys, of which a tenth fits; the number of runs to average; a part of a trace's name.

#![allow(missing_docs, clippy::unwrap_used)]

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use mizuya_cluster::budget::lottery::Lottery;
use mizuya_settings::Eviction;
use mizuya_store::{
    clock::Millis,
    entries::{
        self, Op, Store, Victims, WINDOW_GENERATIONS, WINDOW_SHARE,
        statistics::miniatures::{Capacity, Miniatures, Scale},
    },
    partition::Partition,
    version::Version,
};

const PARTITIONS: u64 = 64;
/// Numbers from here on are keys of scans and loops.
const FAR: u64 = 1 << 40;
/// The number of requests after which a node measures the sizes of its partitions again.
const REQUESTS_PER_TICK: u64 = 2000;
/// Length of a trace.
const REQUESTS_PER_KEY: u64 = 20;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    let mut numbers = args.iter().filter_map(|word| word.parse().ok());
    let (keys, seeds): (u64, u64) = (numbers.next().unwrap_or(1_000_000), numbers.next().unwrap_or(1));
    let only: Vec<_> = args.iter().filter(|word| word.parse::<u64>().is_err()).collect();
    println!(
        "{:44} {:>8} {:>8} {:>8} {:>8} {:>8} {:>10} {:>10}",
        "", "auto", "20 tags", "1 tag", "lru", "lfu", "exact LRU", "W-TinyLFU"
    );
    let zipf = Zipf::new(keys);
    let fits = keys / 10;
    let traces: [(&str, Trace); 8] = [
        ("Zipf 0.99", &|_, random| zipf.draw(random)),
        ("Zipf, interrupted by scans 40 % of the time", &|i, random| {
            if i % (fits * 5) < fits * 3 { zipf.draw(random) } else { FAR + i }
        }),
        ("scan", &|i, _| i),
        ("loop over 1.25 times what fits", &|i, _| i % (fits * 5 / 4)),
        ("loop over 0.9 times what fits", &|i, _| i % (fits * 9 / 10)),
        ("half Zipf, half loop over twice what fits", &|i, random| {
            if i % 2 == 0 { FAR + i / 2 % (fits * 2) } else { zipf.draw(random) }
        }),
        ("Zipf, popular keys change ten times", &|i, random| {
            zipf.draw(random) + i / (keys * REQUESTS_PER_KEY / 10) * keys / 2
        }),
        ("Zipf, a new popular key every 20 requests", &|i, random| zipf.draw(random) + i / 20),
    ];
    for (name, trace) in traces {
        if !only.is_empty() && !only.iter().any(|part| name.contains(&part[..])) {
            continue;
        }
        let mean = |cache: &dyn Fn() -> Box<dyn Cache>| {
            let sum: f64 = (0..seeds).map(|seed| hit_ratio(&mut *cache(), keys, seed, trace)).sum();
            sum / seeds as f64
        };
        let ours = |eviction, tags| mean(&|| Box::new(Ours::new(fits, eviction, tags)));
        let [auto, lru, lfu] = [Eviction::Auto, Eviction::Lru, Eviction::Lfu].map(|policy| ours(policy, Tags::None));
        let [twenty, one] = [Tags::Twenty, Tags::One].map(|tags| ours(Eviction::Auto, tags));
        let exact = mean(&|| Box::new(Lru::new(fits)));
        let tiny = mean(&|| Box::new(TinyLfu::new(fits)));
        println!("{name:44} {auto:8.4} {twenty:8.4} {one:8.4} {lru:8.4} {lfu:8.4} {exact:10.4} {tiny:10.4}");
    }
}

/// The key of a request, from its number and a random number.
type Trace<'a> = &'a dyn Fn(u64, u64) -> u64;

/// The share of reads that hit.
fn hit_ratio(cache: &mut dyn Cache, keys: u64, seed: u64, trace: Trace<'_>) -> f64 {
    let requests = keys * REQUESTS_PER_KEY;
    let hits = (0..requests).filter(|i| cache.read(trace(*i, random(*i + (seed << 40)))) && *i >= requests / 4).count();
    hits as f64 / (requests - requests / 4) as f64
}

trait Cache {
    /// Reads a key, and writes it if it is missing. Returns whether it was there.
    fn read(&mut self, key: u64) -> bool;
}

/// The hash tags in keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tags {
    None,
    Twenty,
    One,
}

impl Tags {
    fn partition(self, key: u64, partitions: u64) -> usize {
        let hash = random(key);
        let partition = match self {
            Self::Twenty => random(hash % 20) % partitions,
            Self::One if key >= FAR || random(hash) % 4 < 3 => 0,
            _ => hash % partitions,
        };
        partition as usize
    }
}

struct Ours {
    miniatures: Miniatures,
    tags: Tags,
    stores: Vec<Store>,
    lottery: Lottery,
    written: u64,
    /// Bytes evicted since the lottery tickets were last dealt.
    freed: u64,
    limit: u64,
    bytes: u64,
    requests: u64,
}

impl Ours {
    fn new(fits: u64, eviction: Eviction, tags: Tags) -> Self {
        let mut one = Store::new(1);
        let before = one.bytes();
        let version = Version { sequence: 1 << 20, ..Version::default() };
        one.apply(&put(1), version);
        let first = one.bytes() - before;
        one.apply(&put(2), version);
        let each = one.bytes() - first;
        let map = first * 2 - one.bytes();
        Self {
            miniatures: Miniatures::new(eviction),
            tags,
            stores: (0..PARTITIONS).map(Store::new).collect(),
            lottery: Lottery::new(PARTITIONS as u16),
            limit: fits * each + map * PARTITIONS,
            written: 0,
            freed: 0,
            bytes: 0,
            requests: 0,
        }
    }

    /// Does the periodic eviction work that a node does every 20 ms.
    fn tick(&mut self) {
        let now = Millis(self.requests / REQUESTS_PER_TICK * 20);
        let entries = self.stores.iter().map(Store::len).sum();
        self.miniatures.prepare(Capacity { scale: Scale::of(1), factor: 1, bytes: self.limit, entries }, now);
        for (number, store) in (0..).zip(&mut self.stores) {
            self.miniatures.collect(Partition(number), store);
        }
        self.miniatures.replay(now);
        self.deal_tickets();
    }

    fn deal_tickets(&mut self) {
        self.freed = 0;
        self.written += self.stores.iter_mut().map(|store| store.accounting.take_written()).sum::<u64>();
        self.stores
            .iter_mut()
            .for_each(|store| store.accounting.advance_window(self.written, self.limit / WINDOW_SHARE));
        let weights: Vec<u64> = self.stores.iter().map(|store| store.eviction_weight(Victims::Old)).collect();
        self.lottery.deal(&weights, random(self.requests));
    }
}

impl Cache for Ours {
    fn read(&mut self, key: u64) -> bool {
        self.requests += 1;
        if self.requests.is_multiple_of(REQUESTS_PER_TICK) {
            self.tick();
        }
        let partition = self.tags.partition(key, self.stores.len() as u64);
        let store = &mut self.stores[partition];
        if store.read(b"m", &key.to_le_bytes(), Millis(0)).is_some() {
            return true;
        }
        let before = store.bytes();
        store.apply(&put(key), Version { sequence: self.requests, ..Version::default() });
        self.bytes += store.bytes() - before;
        let mut number = random(!self.requests);
        while self.bytes > self.limit {
            number = random(number);
            let store = &mut self.stores[self.lottery.draw(number).index()];
            let before = store.bytes();
            store.evict(self.bytes - self.limit, Victims::Any, self.miniatures.policy(), number, |_, _| ());
            self.bytes -= before - store.bytes();
            self.freed += before - store.bytes();
        }
        if self.freed > self.limit / WINDOW_SHARE / WINDOW_GENERATIONS {
            self.deal_tickets();
        }
        false
    }
}

fn put(key: u64) -> Op {
    let key = Bytes::copy_from_slice(&key.to_le_bytes());
    Op::Put {
        map: Bytes::from_static(b"m"),
        key,
        value: Bytes::from_static(b"value"),
        dictionary: None,
        expires: None,
        tags: entries::Tags::default(),
    }
}

/// The policy of Einziger, Friedman and Manes: "TinyLFU".
struct TinyLfu(moka::sync::Cache<u64, ()>);

impl TinyLfu {
    fn new(fits: u64) -> Self {
        Self(moka::sync::Cache::new(fits))
    }
}

impl Cache for TinyLfu {
    fn read(&mut self, key: u64) -> bool {
        let hit = self.0.get(&key).is_some();
        if !hit {
            self.0.insert(key, ());
        }
        hit
    }
}

struct Lru {
    fits: usize,
    /// When each key was last read; and the key that was read at each time.
    times: HashMap<u64, u64>,
    keys: BTreeMap<u64, u64>,
    now: u64,
}

impl Lru {
    fn new(fits: u64) -> Self {
        Self { fits: fits as usize, times: HashMap::new(), keys: BTreeMap::new(), now: 0 }
    }
}

impl Cache for Lru {
    fn read(&mut self, key: u64) -> bool {
        self.now += 1;
        let before = self.times.insert(key, self.now);
        self.keys.insert(self.now, key);
        if let Some(before) = before {
            self.keys.remove(&before);
        } else if self.keys.len() > self.fits
            && let Some((_, oldest)) = self.keys.pop_first()
        {
            self.times.remove(&oldest);
        }
        before.is_some()
    }
}

/// Popularity of keys by Zipf's law with exponent 0.99, as cumulative sums.
struct Zipf(Vec<f64>);

impl Zipf {
    fn new(keys: u64) -> Self {
        let mut sum = 0.0;
        let add = |rank: u64| {
            sum += (rank as f64).powf(-0.99);
            sum
        };
        Self((1..=keys).map(add).collect())
    }

    fn draw(&self, random: u64) -> u64 {
        let wanted = random as f64 / u64::MAX as f64 * self.0.last().unwrap();
        self.0.partition_point(|sum| *sum < wanted) as u64
    }
}

/// `SplitMix64` (Steele, Lea, Flood: "Fast splittable pseudorandom number generators").
fn random(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
