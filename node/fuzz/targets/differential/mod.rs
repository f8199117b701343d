//! Sends the same commands to Mizuya and to a real Redis, and compares the replies byte by byte.
//!
//! Each command is drawn from a list of templates, with few distinct argument values, so that commands collide on keys
//! and types. Some commands are malformed on purpose: an argument is missing, duplicated or invalid. Commands are sent
//! in pipelines and transactions. The test `same_as_redis` chooses at random, and the fuzz target of that name chooses
//! by its input.

mod forms;

use mizuya_testkit::{Client, Reply, Words};

/// Which commands are drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    /// All of Redis 7.0.
    Small,
    /// Adds large collections, and omits the `SCAN` commands, which would expose the order of a hash.
    Large,
    /// As `Small`, but mostly strings, with values that can be compressed.
    LongValues,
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
            (Suite::Small | Suite::LongValues, 0) => return self.script(forms::SCRIPTS, &forms::TOGETHER),
            (Suite::Small | Suite::LongValues, 1) => return self.script(forms::WIDE_SCRIPTS, &forms::KEYS),
            (Suite::Large, 0..5) => self.one_of(forms::LARGE_FORMS),
            (Suite::LongValues, 2..10) => self.one_of(forms::STRING_FORMS),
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
            "W" => {
                // Around the lengths from which a value is compressed, shared, and a frame is shared.
                let length = [63, 64, 300, 4095, 4096, 20_000][(self.choose)(6)];
                let step = (self.choose)(3) as u64 * 0x2545_f491;
                return vec![
                    (0..length).map(|at: u64| char::from(b'a' + (at * at * step / 1021 % 16) as u8)).collect(),
                ];
            }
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

/// Removes what may legitimately differ: undefined orders, and elapsed time.
fn normalize(reply: &mut Reply, command: &str) {
    if matches!(command, "HSCAN" | "SSCAN")
        && let [_, page] = &mut reply.items[..]
    {
        page.items.sort();
    } else if command == "HGETALL" {
        reply.items.as_chunks_mut::<2>().0.sort();
    } else if forms::UNORDERED.contains(&command) {
        reply.items.sort();
    } else if command.ends_with("TTL") {
        if let Ok(seconds) = reply.text[1..].parse::<u64>()
            && reply.text.starts_with(':')
        {
            reply.text = format!(":{}", seconds.next_multiple_of(100));
        }
        reply.items.iter_mut().for_each(|item| normalize(item, command));
    }
}

fn normalized_replies(client: &mut Client, commands: &[Words]) -> Vec<Reply> {
    let mut queued = Vec::new();
    let mut replies = client.pipeline(commands);
    for (reply, name) in replies.iter_mut().zip(commands.iter().map(|words| &words[0])) {
        normalize(reply, name);
        if reply.text == "+QUEUED" {
            queued.push(name);
        } else if name == "EXEC" {
            reply.items.iter_mut().zip(queued.drain(..)).for_each(|(item, name)| normalize(item, name));
        }
    }
    replies
}

/// Describes the first reply that differs.
pub fn compare(commands: &[Words], ours: &mut Client, theirs: &mut Client) -> Result<(), String> {
    let mut replies =
        normalized_replies(ours, commands).into_iter().zip(normalized_replies(theirs, commands)).enumerate();
    let Some((at, (ours, theirs))) = replies.find(|(_, (ours, theirs))| ours != theirs) else { return Ok(()) };
    let shown: Vec<_> = commands[..=at].iter().map(|words| format!("{:.200}", words.join(" "))).collect();
    Err(format!("{}\n    ours:   {ours:?}\n    theirs: {theirs:?}", shown.join("; ")))
}
