//! The input chooses commands for a node and for a real Redis, whose replies must be the same.

#![no_main]

#[allow(dead_code)] // the test of the same name uses the rest
mod differential;

use std::{
    cell::Cell,
    sync::{LazyLock, Mutex},
};

use differential::{Generator, Suite, compare};
use mizuya_testkit::{Client, Redis};

static SERVERS: LazyLock<Mutex<(Client, Client, Redis)>> = LazyLock::new(|| {
    let mut ours = Client::connect(("127.0.0.1", mizuya_fuzz::port_of_node()));
    ours.pipeline(&[vec!["AUTH".into(), "one".into()]]);
    let redis = Redis::start();
    Mutex::new((ours, redis.client(), redis))
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((first, data)) = data.split_first() else { return };
    let (ours, theirs, _) = &mut *SERVERS.lock().unwrap();
    let version = (2 + first % 2).to_string();
    let start = [vec!["HELLO".into(), version], vec!["FLUSHALL".into()], vec!["SELECT".into(), "0".into()]];
    ours.pipeline(&start);
    theirs.pipeline(&start);
    let used = Cell::new(0);
    let choose = |below| usize::from(data.get(used.replace(used.get() + 1)).copied().unwrap_or(2)) % below;
    let suite = match first {
        ..200 => Suite::Small,
        200..250 => Suite::LongValues,
        _ => Suite::Large,
    };
    let mut generator = Generator::new(suite, choose);
    while used.get() < data.len() {
        compare(&generator.pipeline(), ours, theirs).unwrap_or_else(|difference| panic!("{difference}"));
    }
});
