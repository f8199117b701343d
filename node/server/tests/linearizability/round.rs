//! Records one history: a few clients use fresh keys, and a subscriber reads them whenever it gets a message.

use std::{
    collections::BTreeMap,
    io::Write,
    net::{Shutdown, SocketAddr},
    sync::{Mutex, RwLock},
    thread,
    time::{Duration, Instant},
};

use mizuya_testkit::{Client, Reply, frame, parse, wait_until};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use socket2::SockRef;

use crate::request::{KEYS, Kind, Outcome, Request, name};

/// The search takes exponential time in the number of operations that may be reordered.
const CLIENTS: usize = 3;
const MAX_PIPELINE: usize = 3;
const PIPELINES: usize = 10;
/// One pipeline in this many is sent on a connection that is closed at once.
const ABANDONED: u32 = 12;

/// An address that clients connect to.
pub struct Server {
    pub address: SocketAddr,
    /// Write-locked during a pause or restart, when the server may drop the commands of a client that has left.
    pub running: RwLock<()>,
}

/// A request with the times of its call and its reply, since the start of the round.
#[derive(Clone, Debug)]
pub struct Call {
    pub request: Request,
    pub outcome: Outcome,
    pub sent: Duration,
    pub answered: Duration,
}

/// The calls of each client, in the order in which it sent them. Calls that were not executed are left out.
pub type History = Vec<Vec<Call>>;

struct Round<'a> {
    number: usize,
    servers: &'a [Server],
    start: Instant,
}

pub fn record(number: usize, servers: &[Server]) -> History {
    let round = &Round { number, servers, start: Instant::now() };
    let subscription = round.subscribe();
    let socket = subscription.socket().try_clone().unwrap();
    let received = &Mutex::new(BTreeMap::new());
    let mut history = thread::scope(|threads| {
        let subscriber = threads.spawn(move || round.listen(subscription, received));
        let clients: Vec<_> = (0..CLIENTS).map(|client| threads.spawn(move || round.run_client(client))).collect();
        let mut history: History = clients.into_iter().map(|client| client.join().unwrap()).collect();
        let is_published =
            |call: &&Call| call.request.kind.publishes() && matches!(call.outcome, Outcome::Executed { .. });
        let missing = || {
            let published = history.iter().flatten().filter(is_published).map(|call| call.request.value);
            published.filter(|value| !received.lock().unwrap().contains_key(value)).collect::<Vec<_>>()
        };
        wait_until("the subscriber has all messages, or is disconnected", missing, |missing| {
            missing.is_empty() || subscriber.is_finished()
        });
        // Fails if the server has reset the connection.
        let _ = socket.shutdown(Shutdown::Both);
        history.push(subscriber.join().unwrap());
        history
    });
    // A message shows that its request has taken effect, possibly before its publisher has the reply.
    for (value, time) in received.lock().unwrap().iter() {
        let mut calls = history.iter_mut().flatten();
        let call =
            calls.find(|call| call.request.value == *value).expect("a message that was not executed has arrived");
        call.answered = call.answered.min(*time);
    }
    history
}

impl Round<'_> {
    /// Connects to the first server from this one on that accepts connections.
    fn connect(&self, first: usize) -> Client {
        let mut servers = self.servers.iter().cycle().skip(first % self.servers.len()).take(self.servers.len());
        servers.find_map(|server| Client::try_connect(server.address).ok()).expect("no server is running")
    }

    fn subscribe(&self) -> Client {
        let subscribe = |first| {
            let mut client = self.connect(first);
            client.socket().write_all(&frame(&["SUBSCRIBE", &name(self.number, KEYS)])).ok()?;
            client.receive_unless_closed().map(|_| client)
        };
        (self.number..).take(self.servers.len()).find_map(subscribe).expect("no server accepts a subscriber")
    }

    /// Records when each message arrives, and then reads two keys.
    fn listen(&self, mut subscription: Client, received: &Mutex<BTreeMap<i64, Duration>>) -> Vec<Call> {
        let mut reader = None;
        let mut calls = Vec::new();
        while let Some(message) = subscription.receive_unless_closed() {
            let value = message.items[2].string().parse().unwrap();
            assert_eq!(received.lock().unwrap().insert(value, self.start.elapsed()), None, "{value} has arrived twice");
            let first = calls.len() + self.number;
            let reads = (first..first + 2).map(|key| Request { kind: Kind::Get, keys: [key % KEYS; 3], value: 0 });
            calls.extend(self.send(&mut reader, self.number + 1, &reads.collect::<Vec<_>>()));
        }
        calls
    }

    fn run_client(&self, client: usize) -> Vec<Call> {
        let mut rng = StdRng::seed_from_u64((self.number * CLIENTS + client) as u64);
        // Far enough apart that no increments lead from one value to the next.
        let mut values = (1..).map(|number| (client as i64 + 1) * 1_000_000 + number * 1000);
        let mut connection = None;
        let mut calls = Vec::new();
        for pipeline in 0..PIPELINES {
            let length = rng.random_range(1..=MAX_PIPELINE);
            let requests: Vec<_> = values.by_ref().take(length).map(|value| Request::random(value, &mut rng)).collect();
            let server = &self.servers[rng.random_range(0..self.servers.len())];
            if rng.random_ratio(1, ABANDONED)
                && let Ok(_running) = server.running.try_read()
            {
                let marker = format!("{}:sent:{client}:{pipeline}", self.number);
                let linger = (pipeline % 2 == 0).then_some(Duration::ZERO);
                calls.extend(self.abandon(server, &requests, &marker, linger));
            } else {
                calls.extend(self.send(&mut connection, client, &requests));
            }
        }
        calls
    }

    fn encode(&self, requests: &[Request]) -> Vec<u8> {
        requests.iter().flat_map(|request| request.commands(self.number)).flat_map(|words| frame(&words)).collect()
    }

    /// Sends a pipeline, and reads its replies. If the server closes the connection, the requests without a reply were
    /// not executed (rule L3, closed connections).
    fn send(&self, connection: &mut Option<Client>, server: usize, requests: &[Request]) -> Vec<Call> {
        let mut client = connection.take().unwrap_or_else(|| self.connect(server));
        let sent = self.start.elapsed();
        let mut calls = Vec::new();
        if client.socket().write_all(&self.encode(requests)).is_err() {
            return calls;
        }
        for request in requests {
            let replies: Option<Vec<Reply>> =
                request.commands(self.number).iter().map(|_| client.receive_unless_closed()).collect();
            let Some(replies) = replies else { return calls };
            match request.outcome(replies) {
                Outcome::NotExecuted => {}
                outcome => calls.push(Call { request: *request, outcome, sent, answered: self.start.elapsed() }),
            }
        }
        *connection = Some(client);
        calls
    }

    /// Sends a pipeline, and closes the connection; a `linger` of zero resets it. The last command writes `marker`,
    /// which must appear.
    fn abandon(&self, server: &Server, requests: &[Request], marker: &str, linger: Option<Duration>) -> Vec<Call> {
        let mut client = Client::connect(server.address);
        // The server may drop a connection that is reset before it is accepted.
        client.expect(&[("PING", "+PONG")]);
        let sent = self.start.elapsed();
        let end = parse(&format!("WAIT 0 0\nSET {marker} 1"));
        client.write(&[self.encode(requests), frame(&end[0]), frame(&end[1])].concat());
        SockRef::from(client.socket()).set_linger(linger).unwrap();
        drop(client);
        Client::connect(server.address).ask_until(&format!("EXISTS {marker}"), |reply| reply == ":1\r\n");
        let answered = self.start.elapsed();
        requests.iter().map(|request| Call { request: *request, outcome: Outcome::Unseen, sent, answered }).collect()
    }
}
