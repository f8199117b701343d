//! An application with logins, logouts and counters, which remembers what it has written.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use mizuya_testkit::{Client, wait_until};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::contents::run;

const USERS: u32 = 1500;
/// Leaves CPU time for the servers.
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Default)]
pub struct Application {
    /// The number of items in the cart of each user who is logged in.
    carts: BTreeMap<u32, u64>,
    requests: u64,
}

pub struct Running {
    thread: JoinHandle<Application>,
    requests: Arc<AtomicU64>,
    must_stop: Arc<AtomicBool>,
}

impl Application {
    /// Serves requests until it is stopped. Every reply must fit what the application has written, on any server.
    pub fn start(mut self, address: SocketAddr) -> Running {
        let requests = Arc::new(AtomicU64::new(0));
        let must_stop = Arc::new(AtomicBool::new(false));
        let served = requests.clone();
        let stops = must_stop.clone();
        let thread = thread::spawn(move || {
            let mut client = Client::connect(address);
            let mut random = SmallRng::seed_from_u64(self.requests);
            while !stops.load(Ordering::Relaxed) {
                self.serve(&mut client, random.random_range(0..USERS), random.random_ratio(1, 3));
                served.fetch_add(1, Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
            self
        });
        Running { thread, requests, must_stop }
    }

    fn serve(&mut self, client: &mut Client, user: u32, logs_out: bool) {
        self.requests += 1;
        run(client, "SELECT 2");
        assert_eq!(client.ask_text("INCR requests"), format!(":{}", self.requests));
        run(client, &format!("LPUSH recent {user}\nLTRIM recent 0 49\nZINCRBY visits 0.1 {user}\nSELECT 0"));
        let session = format!("session:{user}");
        let ttl = 3600 + self.requests % 1000 * 10;
        match self.carts.get_mut(&user) {
            None => {
                assert_eq!(client.ask_text(&format!("HSET {session} user {user} cart 0")), ":2", "{session} exists");
                run(client, &format!("EXPIRE {session} {ttl}\nSADD online {user}\nSET token:{user} t EX {ttl}"));
                self.carts.insert(user, 0);
            }
            Some(_) if logs_out => {
                assert_eq!(client.ask_text(&format!("DEL {session} token:{user}")), ":2", "{session} is lost");
                assert_eq!(client.ask_text(&format!("SREM online {user}")), ":1");
                self.carts.remove(&user);
            }
            Some(cart) => {
                *cart += 1;
                assert_eq!(client.ask_text(&format!("HINCRBY {session} cart 1")), format!(":{cart}"), "{session}");
                run(client, &format!("EXPIRE token:{user} {ttl}"));
            }
        }
    }
}

impl Running {
    /// Waits for this many more requests.
    #[track_caller]
    pub fn serve(&self, requests: u64) {
        let served = || self.requests.load(Ordering::Relaxed);
        let goal = served() + requests;
        wait_until("the application has served its requests", served, |now| *now >= goal || self.thread.is_finished());
    }

    pub fn stop(self) -> Application {
        self.must_stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
