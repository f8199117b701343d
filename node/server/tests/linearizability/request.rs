//! The requests that clients send, and what their replies say about the keys.

use mizuya_testkit::{Reply, Words, parse};
use rand::{RngExt, rngs::StdRng, seq::SliceRandom};

/// The keys of a round, each in its own hash slot.
pub const KEYS: usize = 4;

const SWAP: &str = "local values = redis.call('MGET', KEYS[1], KEYS[2]) for i = 1, 2 do \
    if values[i] then redis.call('SET', KEYS[3 - i], values[i]) else redis.call('DEL', KEYS[3 - i]) end end return values";
const SET_AND_PUBLISH: &str = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('PUBLISH', ARGV[2], ARGV[1])";
const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Get,
    Set,
    Increment,
    GetSeveral,
    SetSeveral,
    DeleteSeveral,
    Rename,
    PlainMulti,
    WatchedMulti,
    SwapScript,
    IncrementScript,
    PublishScript,
    Publish,
}

impl Kind {
    const ALL: [Self; 15] = [
        Self::Get,
        Self::Get,
        Self::Set,
        Self::Set,
        Self::Increment,
        Self::GetSeveral,
        Self::SetSeveral,
        Self::DeleteSeveral,
        Self::Rename,
        Self::PlainMulti,
        Self::WatchedMulti,
        Self::SwapScript,
        Self::IncrementScript,
        Self::PublishScript,
        Self::Publish,
    ];

    pub fn is_script(self) -> bool {
        matches!(self, Self::SwapScript | Self::IncrementScript | Self::PublishScript)
    }

    pub fn publishes(self) -> bool {
        matches!(self, Self::PublishScript | Self::Publish)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub kind: Kind,
    /// Different keys, of which the request uses the first few.
    pub keys: [usize; 3],
    /// Written or published by the request. Unique within the round.
    pub value: i64,
}

/// One command of the model. A missing key has the value 0.
#[derive(Clone, Debug)]
pub struct Step {
    pub command: &'static str,
    pub keys: Vec<usize>,
    pub value: i64,
    /// `None` if the client has not seen it.
    pub answer: Option<i64>,
}

/// The outcome of a request, as its client sees it.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The reply to the request's last command, and for `WATCH` also the value that was read.
    Executed {
        reply: Reply,
        watched: Option<i64>,
    },
    NotExecuted,
    /// The client has left, and a later command of its connection was executed.
    Unseen,
    /// The request may take effect at any later time.
    Unknown,
}

/// Returns the name of a key of this round. The number [`KEYS`] names its channel.
pub fn name(round: usize, key: usize) -> String {
    format!("{round}:{key}")
}

fn number(reply: &Reply) -> i64 {
    match reply.text.as_str() {
        "$-1" => 0,
        text => text.strip_prefix(':').unwrap_or(reply.string()).parse().unwrap_or_else(|_| panic!("{reply:?}")),
    }
}

impl Request {
    pub fn random(value: i64, rng: &mut StdRng) -> Self {
        let mut keys: Vec<usize> = (0..KEYS).collect();
        keys.shuffle(rng);
        Self { kind: Kind::ALL[rng.random_range(0..Kind::ALL.len())], keys: [keys[0], keys[1], keys[2]], value }
    }

    pub fn commands(&self, round: usize) -> Vec<Words> {
        let [a, b, c] = self.keys.map(|key| name(round, key));
        let channel = name(round, KEYS);
        let value = self.value;
        parse(&match self.kind {
            Kind::Get => format!("GET {a}"),
            Kind::Set => format!("SET {a} {value}"),
            Kind::Increment => format!("INCR {a}"),
            Kind::GetSeveral => format!("MGET {a} {b} {c}"),
            Kind::SetSeveral => format!("MSET {a} {value} {b} {value}"),
            Kind::DeleteSeveral => format!("DEL {a} {b}"),
            Kind::Rename => format!("RENAME {a} {b}"),
            Kind::PlainMulti => format!("MULTI\nSET {a} {value}\nINCR {b}\nGET {c}\nEXEC"),
            Kind::WatchedMulti => format!("WATCH {a}\nGET {a}\nMULTI\nGET {a}\nMSET {a} {value} {b} {value}\nEXEC"),
            Kind::SwapScript => format!("EVAL \"{SWAP}\" 2 {a} {b}"),
            Kind::IncrementScript => format!("EVAL \"{INCREMENT}\" 1 {a}"),
            Kind::PublishScript => format!("EVAL \"{SET_AND_PUBLISH}\" 1 {a} {value} {channel}"),
            Kind::Publish => format!("PUBLISH {channel} {value}"),
        })
    }

    /// Classifies the replies to [`Request::commands`].
    pub fn outcome(&self, mut replies: Vec<Reply>) -> Outcome {
        const NO_EFFECT: [&str; 4] = ["-UNAVAILABLE ", "-LOADING ", "-CLUSTERQUORUM ", "-OVERLOADED "];
        let reply = replies.pop().unwrap();
        let is_error = |reply: &&Reply| reply.text.starts_with('-') && reply.text != "-ERR no such key";
        match std::iter::once(&reply).chain(&reply.items).find(is_error) {
            Some(error) if NO_EFFECT.iter().any(|prefix| error.text.starts_with(prefix)) => Outcome::NotExecuted,
            Some(error) if error.text.starts_with("-OUTCOMEUNKNOWN ") => Outcome::Unknown,
            Some(error) => panic!("{self:?}: {error:?}"),
            None => {
                let read = replies.get(1).filter(|read| self.kind == Kind::WatchedMulti && !is_error(read));
                Outcome::Executed { watched: read.map(number), reply }
            }
        }
    }

    /// Returns what one Redis does for the request.
    pub fn steps(&self, outcome: &Outcome) -> Vec<Step> {
        let (reply, watched) = match outcome {
            Outcome::Executed { reply, watched } => (Some(reply), *watched),
            _ => (None, None),
        };
        let whole = || reply.map(number);
        let item = |at: usize| reply.map(|reply| number(&reply.items[at]));
        let step = |command, keys: &[usize], answer| Step { command, keys: keys.to_vec(), value: self.value, answer };
        let [a, b, c] = self.keys;
        match self.kind {
            Kind::Get => vec![step("get", &[a], whole())],
            Kind::Set | Kind::PublishScript => vec![step("set", &[a], None)],
            Kind::Increment | Kind::IncrementScript => vec![step("increment", &[a], whole())],
            Kind::GetSeveral => {
                vec![step("get", &[a], item(0)), step("get", &[b], item(1)), step("get", &[c], item(2))]
            }
            Kind::SetSeveral => vec![step("set", &[a], None), step("set", &[b], None)],
            Kind::DeleteSeveral => vec![step("delete", &[a, b], whole())],
            Kind::Rename => vec![step("rename", &[a, b], reply.map(|reply| i64::from(reply.text == "+OK")))],
            Kind::PlainMulti => {
                vec![step("set", &[a], None), step("increment", &[b], item(1)), step("get", &[c], item(2))]
            }
            Kind::WatchedMulti if reply.is_some_and(|reply| reply.items.is_empty()) => vec![step("get", &[a], watched)],
            // `EXEC` succeeds only if the key still has the value that was read.
            Kind::WatchedMulti => vec![
                step("get", &[a], watched),
                step("get", &[a], item(0)),
                step("set", &[a], None),
                step("set", &[b], None),
            ],
            Kind::SwapScript => {
                vec![step("get", &[a], item(0)), step("get", &[b], item(1)), step("swap", &[a, b], None)]
            }
            Kind::Publish => Vec::new(),
        }
    }
}
