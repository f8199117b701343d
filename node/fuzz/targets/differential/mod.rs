//! Sends the same commands to Mizuya and to a real Redis, and compares the replies byte by byte.
//!
//! Each command is drawn from a list of templates, with few distinct argument values, so that commands collide on keys
//! and types. Some commands are malformed on purpose: an argument is missing, duplicated or invalid. Commands are sent
//! in pipelines and transactions. The test `same_as_redis` chooses at random, and the fuzz target of that name chooses
//! by its input.

mod forms;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream, ToSocketAddrs},
    path::Path,
    process::{Child, Command, Stdio},
    thread::sleep,
    time::Duration,
};

use bytes::BytesMut;
use mizuya_store::resp::{Protocol, Reply, inline};

/// A command's words.
pub type Words = Vec<String>;

/// Splits each line into a command.
pub fn parse(lines: &str) -> Vec<Words> {
    let words = |line: &str| {
        inline::split(line.as_bytes())
            .expect("balanced quotes")
            .iter()
            .map(|word| String::from_utf8_lossy(word).into())
            .collect()
    };
    lines.lines().filter(|line| !line.is_empty()).map(words).collect()
}

/// Which commands are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// All of Redis 7.0.
    Small,
    /// Adds large collections, and omits the `SCAN` commands, which would expose the order of a hash.
    Large,
    /// Needs Redis 8.
    FieldExpiry,
    /// Needs Redis 8: `SET … IFEQ`, `DELEX` and `MSETEX`.
    Conditions,
}

pub struct Generator<C> {
    suite: Suite,
    /// Returns a number below its argument.
    choose: C,
    /// A counter that makes all deadlines differ. Otherwise `GT` and `LT` would depend on a millisecond of the clock.
    deadlines: u64,
}

impl<C: FnMut(usize) -> usize> Generator<C> {
    pub fn new(suite: Suite, choose: C) -> Self {
        Self { suite, choose, deadlines: 0 }
    }

    /// A few commands, maybe as a transaction.
    pub fn pipeline(&mut self) -> Vec<Words> {
        let mut commands: Vec<Words> = (0..=(self.choose)(5)).map(|_| self.command()).collect();
        if (self.choose)(4) == 0 {
            commands.insert(0, vec!["MULTI".to_owned()]);
            commands.push(vec!["EXEC".to_owned()]);
        }
        commands
    }

    fn one_of(&mut self, words: &[&str]) -> String {
        words[(self.choose)(words.len())].to_owned()
    }

    fn command(&mut self) -> Words {
        let form = match (self.suite, (self.choose)(20)) {
            (Suite::Small, 0) => return self.script(forms::SCRIPTS, &forms::TOGETHER),
            (Suite::Small, 1) => return self.script(forms::WIDE_SCRIPTS, &forms::KEYS),
            (Suite::Large, 0..5) => self.one_of(forms::LARGE_FORMS),
            (Suite::FieldExpiry, _) => self.one_of(forms::FIELD_EXPIRY_FORMS),
            (Suite::Conditions, _) => self.one_of(forms::CONDITION_FORMS),
            _ => self.one_of(forms::FORMS),
        };
        if self.suite == Suite::Large && form.contains("SCAN") {
            return vec!["PING".to_owned()];
        }
        let mut words: Words = form.split(' ').flat_map(|word| self.words_for(word)).collect();
        // These forms are never malformed: Mizuya's cursors differ from Redis', and the other commands' errors for
        // wrong arguments differ between versions of Redis.
        let differing = [" T", "RANK K", "SCAN", " Z ", "FIELDS", "DELEX", "BITCOUNT", "BITPOS"];
        let is_different = differing.iter().any(|word| form.contains(word));
        if !is_different && words.len() > 1 && (self.choose)(25) == 0 {
            let at = 1 + (self.choose)(words.len() - 1);
            match (self.choose)(3) {
                0 => drop(words.remove(at)),
                1 => words.insert(at, words[at].clone()),
                _ => words[at] = self.one_of(&forms::NONSENSE),
            }
        }
        words
    }

    fn script(&mut self, scripts: &[&str], keys: &[&str]) -> Words {
        [&["EVAL"], scripts, &["2"], keys, keys, &forms::VALUES, &forms::FIELDS].map(|words| self.one_of(words)).into()
    }

    fn words_for(&mut self, placeholder: &str) -> Words {
        let from: &[&str] = match placeholder {
            "K" => &forms::KEYS,
            "T" => &forms::TOGETHER,
            "Z" => &["equal scores"],
            "F" => &forms::FIELDS,
            "V" => &forms::VALUES,
            "I" => &forms::INTEGERS,
            "S" => &forms::SCORES,
            "B" => &forms::BOUNDS,
            "L" => &forms::NAMES,
            "U" => {
                self.deadlines += 1;
                let seconds = [0, 4_000_000_000, 5_000_000_000, 6_000_000_000][(self.choose)(4)] + self.deadlines;
                return vec![format!("{seconds}500")];
            }
            "M" => {
                let first = (self.choose)(250) * 4;
                return (first..first + 600)
                    .flat_map(|number| [(number % 401).to_string(), format!("{number:0120}")])
                    .collect();
            }
            _ => {
                let chosen = self.one_of(&placeholder.split('|').collect::<Vec<_>>());
                return if chosen.is_empty() { Vec::new() } else { vec![chosen] };
            }
        };
        vec![self.one_of(from)]
    }
}

/// A reply as it was sent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Received {
    /// The first line, and the bytes of a string.
    pub text: String,
    pub items: Vec<Received>,
}

impl Received {
    /// Returns a bulk string without its length.
    pub fn string(&self) -> &str {
        self.text.split_once(r"\r\n").map_or("", |(_, string)| string)
    }

    /// Removes what may legitimately differ: undefined orders, and elapsed time.
    fn normalize(&mut self, command: &str) {
        if matches!(command, "HSCAN" | "SSCAN")
            && let [_, page] = &mut self.items[..]
        {
            page.items.sort();
        } else if command == "HGETALL" {
            self.items.as_chunks_mut::<2>().0.sort();
        } else if forms::UNORDERED.contains(&command) {
            self.items.sort();
        } else if command.ends_with("TTL") {
            if let Ok(seconds) = self.text[1..].parse::<u64>()
                && self.text.starts_with(':')
            {
                self.text = format!(":{}", seconds.next_multiple_of(100));
            }
            self.items.iter_mut().for_each(|item| item.normalize(command));
        }
    }
}

impl std::fmt::Debug for Received {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)?;
        self.items.iter().take(12).try_for_each(|item| write!(f, " {item:?}"))
    }
}

pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn open(address: impl ToSocketAddrs) -> Self {
        let stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(Duration::from_mins(1))).expect("a timeout");
        Self(BufReader::new(stream))
    }

    pub fn send(&mut self, commands: &[Words]) {
        let mut bytes = BytesMut::new();
        for words in commands {
            Reply::Array(words.iter().map(|word| Reply::text(word)).collect()).encode(Protocol::Resp2, &mut bytes);
        }
        self.0.get_mut().write_all(&bytes).expect("the server reads");
    }

    /// Sends all commands before it reads a reply.
    pub fn ask(&mut self, commands: &[Words]) -> Vec<Received> {
        self.send(commands);
        let mut queued = Vec::new();
        let mut replies = Vec::new();
        for name in commands.iter().map(|words| &words[0]) {
            let mut reply = self.receive();
            reply.normalize(name);
            if reply.text == "+QUEUED" {
                queued.push(name);
            } else if name == "EXEC" {
                reply.items.iter_mut().zip(queued.drain(..)).for_each(|(item, name)| item.normalize(name));
            }
            replies.push(reply);
        }
        replies
    }

    /// Whether the server closes the connection without sending more.
    pub fn has_ended(&mut self) -> bool {
        self.0.fill_buf().is_ok_and(<[u8]>::is_empty)
    }

    pub fn receive(&mut self) -> Received {
        let mut bytes = Vec::new();
        self.0.read_until(b'\n', &mut bytes).expect("a reply");
        let length = str::from_utf8(bytes.get(1..).expect("the connection stays open"))
            .ok()
            .and_then(|text| text.trim().parse::<u64>().ok());
        let items = match (bytes[0], length) {
            (b'$' | b'=', Some(length)) => {
                (&mut self.0).take(length + 2).read_to_end(&mut bytes).expect("a string");
                0
            }
            (b'*' | b'~' | b'>', Some(length)) => length,
            (b'%', Some(length)) => 2 * length,
            _ => 0,
        };
        let text = bytes.strip_suffix(b"\r\n").expect("the end of a line").escape_ascii().to_string();
        Received { text, items: (0..items).map(|_| self.receive()).collect() }
    }
}

/// Describes the first reply that differs.
pub fn compare(commands: &[Words], ours: &mut Connection, theirs: &mut Connection) -> Result<(), String> {
    let mut replies = ours.ask(commands).into_iter().zip(theirs.ask(commands)).enumerate();
    let Some((at, (ours, theirs))) = replies.find(|(_, (ours, theirs))| ours != theirs) else { return Ok(()) };
    let shown: Vec<_> = commands[..=at].iter().map(|words| format!("{:.200}", words.join(" "))).collect();
    Err(format!("{}\n    ours:   {ours:?}\n    theirs: {theirs:?}", shown.join("; ")))
}

/// A real Redis on a free port.
pub struct Redis {
    process: Child,
    port: u16,
}

impl Redis {
    pub fn start(program: impl AsRef<Path>) -> Self {
        let port = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port").port();
        // Redis is killed when this thread ends, even if the fuzzer aborts.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program.as_ref());
        command.args(["--port", &port.to_string(), "--save", "", "--bind", "127.0.0.1"]).stdout(Stdio::null());
        let redis = Self { process: command.spawn().expect("util-linux is installed"), port };
        for _ in 0..1000 {
            if TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return redis;
            }
            sleep(Duration::from_millis(20));
        }
        panic!("{} doesn't start; `apt-get install redis-server` installs it", program.as_ref().display());
    }

    pub fn connect(&self) -> Connection {
        Connection::open(("127.0.0.1", self.port))
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
