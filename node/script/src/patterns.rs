//! Lua's patterns, for `string.find` and its relatives. Lua's own implementation can backtrack forever and can't be
//! interrupted, so this one counts its steps. It follows section 5.4.1 of the Lua 5.1 manual.

use std::{cell::Cell, ops::Range, rc::Rc};

use memchr::memmem;
use mlua::{Error, Lua, LuaString, Table, Value};

use crate::{bits::Items, limits::Watch};

const MAX_CAPTURES: usize = 32;
/// Maximum recursion depth of the backtracking matcher.
const MAX_DEPTH: usize = 200;
/// Steps between two time checks.
const CHECK_EVERY: usize = 10_000;

pub(crate) fn library(lua: &Lua, watch: &Rc<Watch>) -> mlua::Result<Table> {
    let patterns = lua.create_table()?;
    let of_find = watch.clone();
    let find = move |lua: &Lua, (text, pattern, init, plain): (LuaString, LuaString, Option<f64>, bool)| {
        let text = text.as_bytes();
        let pattern = pattern.as_bytes();
        let from = first_place(init, text.len());
        let position = |place: usize| Value::Number(place as f64);
        if plain || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
            let found = memmem::find(&text[from..], &pattern).map(|at| from + at);
            let places = found.map(|at| [position(at + 1), position(at + pattern.len())]);
            return Ok(places.map_or_else(nothing, |places| places.into_iter().collect()));
        }
        let mut matcher = Matcher::new(&text, &pattern, &of_find);
        let Some(found) = matcher.search_anchored(from)? else { return Ok(nothing()) };
        let places = [position(found.start + 1), position(found.end)];
        let captures = if matcher.captures.is_empty() { Items::new() } else { matcher.values(lua, found)? };
        Ok(places.into_iter().chain(captures).collect())
    };
    patterns.set("find", lua.create_function(find)?)?;
    let of_match = watch.clone();
    let first_match = move |lua: &Lua, (text, pattern, init): (LuaString, LuaString, Option<f64>)| {
        let text = text.as_bytes();
        let pattern = pattern.as_bytes();
        let mut matcher = Matcher::new(&text, &pattern, &of_match);
        match matcher.search_anchored(first_place(init, text.len()))? {
            Some(found) => matcher.values(lua, found),
            None => Ok(nothing()),
        }
    };
    patterns.set("match", lua.create_function(first_match)?)?;
    // For `gmatch` and `gsub`, which the prelude implements. Returns the zero-based start and end of the next match,
    // and its captures.
    let of_search = watch.clone();
    let search = move |lua: &Lua, (text, pattern, from, anchored): (LuaString, LuaString, usize, bool)| {
        let text = text.as_bytes();
        let pattern = pattern.as_bytes();
        let mut matcher = Matcher::new(&text, &pattern, &of_search);
        let found = if anchored { matcher.search_anchored(from)? } else { matcher.search(from)? };
        let Some(found) = found else { return Ok(nothing()) };
        let places = [found.start, found.end].map(|place| Value::Number(place as f64));
        Ok(places.into_iter().chain(matcher.values(lua, found)?).collect())
    };
    patterns.set("search", lua.create_function(search)?)?;
    Ok(patterns)
}

fn nothing() -> Items {
    [Value::Nil].into_iter().collect()
}

/// Returns the index at which a search begins. Negative numbers count from the end.
fn first_place(init: Option<f64>, length: usize) -> usize {
    let init = init.unwrap_or(1.0) as i64;
    let init = if init < 0 { init + length as i64 + 1 } else { init };
    usize::try_from(init - 1).unwrap_or(0).min(length)
}

#[derive(Clone, Copy)]
enum Length {
    /// The capture is not closed yet.
    Open,
    /// `()` captures the current position.
    Position,
    Bytes(usize),
}

struct Capture {
    start: usize,
    length: Length,
}

struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    /// Bytes of pattern and text that were compared since the last time check.
    steps: Cell<usize>,
    watch: &'a Watch,
}

impl<'a> Matcher<'a> {
    fn new(text: &'a [u8], pattern: &'a [u8], watch: &'a Watch) -> Self {
        // In Lua 5.1 a zero ends the pattern.
        let end = memchr::memchr(0, pattern).unwrap_or(pattern.len());
        Self { text, pattern: &pattern[..end], captures: Vec::new(), depth: 0, steps: Cell::new(0), watch }
    }

    fn count_steps(&self, steps: usize) -> mlua::Result<()> {
        self.steps.set(self.steps.get() + steps);
        if self.steps.get() < CHECK_EVERY {
            return Ok(());
        }
        self.steps.set(0);
        self.watch.check()
    }

    /// Finds the first match at or after `from`, or with `^` only at `from`.
    fn search_anchored(&mut self, from: usize) -> mlua::Result<Option<Range<usize>>> {
        let Some(rest) = self.pattern.strip_prefix(b"^") else { return self.search(from) };
        self.pattern = rest;
        Ok(self.matched(from, 0)?.map(|end| from..end))
    }

    fn search(&mut self, from: usize) -> mlua::Result<Option<Range<usize>>> {
        for start in from..=self.text.len() {
            self.captures.clear();
            if let Some(end) = self.matched(start, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    /// Matches the pattern from index `pattern` against the text from `at`, and returns the end of the match.
    fn matched(&mut self, at: usize, pattern: usize) -> mlua::Result<Option<usize>> {
        if self.depth == MAX_DEPTH {
            return Err(Error::runtime("pattern too complex"));
        }
        self.depth += 1;
        let end = self.match_parts(at, pattern);
        self.depth -= 1;
        end
    }

    fn match_parts(&mut self, mut at: usize, mut pattern: usize) -> mlua::Result<Option<usize>> {
        loop {
            self.count_steps(1)?;
            let next = self.pattern.get(pattern + 1).copied();
            match (self.pattern.get(pattern), next) {
                (None, _) => return Ok(Some(at)),
                (Some(b'('), Some(b')')) => return self.open_capture(at, pattern + 2, Length::Position),
                (Some(b'('), _) => return self.open_capture(at, pattern + 1, Length::Open),
                (Some(b')'), _) => return self.close_capture(at, pattern + 1),
                (Some(b'$'), None) => return Ok((at == self.text.len()).then_some(at)),
                (Some(b'%'), Some(b'b')) => {
                    let Some(end) = self.balanced(at, pattern + 2)? else { return Ok(None) };
                    at = end;
                    pattern += 4;
                }
                (Some(b'%'), Some(b'f')) => {
                    let set = pattern + 2;
                    if self.pattern.get(set) != Some(&b'[') {
                        return Err(Error::runtime("missing '[' after '%f' in pattern"));
                    }
                    let end = self.class_end(set)?;
                    let before = if at == 0 { 0 } else { self.text[at - 1] };
                    let after = self.text.get(at).copied().unwrap_or(0);
                    if self.is_in_set(before, set..end) || !self.is_in_set(after, set..end) {
                        return Ok(None);
                    }
                    pattern = end;
                }
                (Some(b'%'), Some(digit @ b'0'..=b'9')) => {
                    let Some(end) = self.same_as_capture(at, digit)? else { return Ok(None) };
                    at = end;
                    pattern += 2;
                }
                _ => {
                    let class = pattern..self.class_end(pattern)?;
                    let rest = class.end + 1;
                    let is_match = self.is_one(at, &class);
                    match self.pattern.get(class.end) {
                        Some(b'?') => {
                            if is_match && let Some(end) = self.matched(at + 1, rest)? {
                                return Ok(Some(end));
                            }
                            pattern = rest;
                        }
                        Some(b'*') => return self.longest(at, &class),
                        Some(b'+') => return if is_match { self.longest(at + 1, &class) } else { Ok(None) },
                        Some(b'-') => return self.shortest(at, &class),
                        _ if !is_match => return Ok(None),
                        _ => {
                            at += 1;
                            pattern = class.end;
                        }
                    }
                }
            }
        }
    }

    fn longest(&mut self, at: usize, class: &Range<usize>) -> mlua::Result<Option<usize>> {
        let mut count = 0;
        while self.is_one(at + count, class) {
            self.count_steps(1)?;
            count += 1;
        }
        for count in (0..=count).rev() {
            if let Some(end) = self.matched(at + count, class.end + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(&mut self, mut at: usize, class: &Range<usize>) -> mlua::Result<Option<usize>> {
        loop {
            if let Some(end) = self.matched(at, class.end + 1)? {
                return Ok(Some(end));
            }
            if !self.is_one(at, class) {
                return Ok(None);
            }
            at += 1;
        }
    }

    fn open_capture(&mut self, at: usize, pattern: usize, length: Length) -> mlua::Result<Option<usize>> {
        if self.captures.len() == MAX_CAPTURES {
            return Err(Error::runtime("too many captures"));
        }
        let number = self.captures.len();
        self.captures.push(Capture { start: at, length });
        let end = self.matched(at, pattern)?;
        if end.is_none() {
            self.captures.truncate(number);
        }
        Ok(end)
    }

    fn close_capture(&mut self, at: usize, pattern: usize) -> mlua::Result<Option<usize>> {
        let open = self.captures.iter().rposition(|capture| matches!(capture.length, Length::Open));
        let open = open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[open].length = Length::Bytes(at - self.captures[open].start);
        let end = self.matched(at, pattern)?;
        if end.is_none() {
            self.captures[open].length = Length::Open;
        }
        Ok(end)
    }

    /// Matches a back-reference such as `%1`, and returns the end of the match.
    fn same_as_capture(&mut self, at: usize, digit: u8) -> mlua::Result<Option<usize>> {
        let capture = usize::from(digit).checked_sub(usize::from(b'1')).and_then(|number| self.captures.get(number));
        match capture {
            None | Some(Capture { length: Length::Open, .. }) => Err(Error::runtime("invalid capture index")),
            Some(Capture { length: Length::Position, .. }) => Ok(None),
            Some(&Capture { start, length: Length::Bytes(length) }) => {
                self.count_steps(length)?;
                Ok(self.text[at..].starts_with(&self.text[start..start + length]).then_some(at + length))
            }
        }
    }

    /// Matches a balanced pair such as `%b()`, and returns the end of the match.
    fn balanced(&mut self, at: usize, pattern: usize) -> mlua::Result<Option<usize>> {
        let Some([open, close]) = self.pattern.get(pattern..pattern + 2) else {
            return Err(Error::runtime("unbalanced pattern"));
        };
        if self.text.get(at) != Some(open) {
            return Ok(None);
        }
        let mut depth = 1;
        for end in at + 1..self.text.len() {
            let byte = self.text[end];
            if byte == *close {
                depth -= 1;
                if depth == 0 {
                    self.count_steps(end - at)?;
                    return Ok(Some(end + 1));
                }
            } else if byte == *open {
                depth += 1;
            }
        }
        self.count_steps(self.text.len() - at)?;
        Ok(None)
    }

    /// Returns the end of the class that begins at `start`: `a`, `%a`, `.` or `[a-z]`.
    fn class_end(&self, start: usize) -> mlua::Result<usize> {
        match self.pattern[start] {
            b'%' if start + 1 == self.pattern.len() => Err(Error::runtime("malformed pattern (ends with '%')")),
            b'%' => Ok(start + 2),
            b'[' => {
                let mut at = start + 1 + usize::from(self.pattern.get(start + 1) == Some(&b'^'));
                // A `]` in the first position is a literal member of the set.
                loop {
                    let byte = self.pattern.get(at).ok_or_else(|| Error::runtime("malformed pattern (missing ']')"))?;
                    at += if *byte == b'%' && at + 1 < self.pattern.len() { 2 } else { 1 };
                    if self.pattern.get(at) == Some(&b']') {
                        self.count_steps(at - start)?;
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(start + 1),
        }
    }

    /// Whether the text's byte at `at` matches the single-character class at the range `class` of the pattern.
    fn is_one(&self, at: usize, class: &Range<usize>) -> bool {
        let Some(byte) = self.text.get(at) else { return false };
        match self.pattern[class.start] {
            b'.' => true,
            b'%' => is_in_class(*byte, self.pattern[class.start + 1]),
            b'[' => self.is_in_set(*byte, class.clone()),
            single => single == *byte,
        }
    }

    /// Tests a set such as `[^a-z%d_]`. `set` is its range in the pattern, including the brackets.
    fn is_in_set(&self, byte: u8, set: Range<usize>) -> bool {
        // The caller's next step checks the time.
        self.steps.set(self.steps.get() + set.len());
        let (is_negated, mut members) = match &self.pattern[set.start + 1..set.end - 1] {
            [b'^', members @ ..] => (true, members),
            members => (false, members),
        };
        while let [first, rest @ ..] = members {
            let (is_member, rest) = match (first, rest) {
                (b'%', [class, rest @ ..]) => (is_in_class(byte, *class), rest),
                (_, [b'-', last, rest @ ..]) => ((*first..=*last).contains(&byte), rest),
                _ => (*first == byte, rest),
            };
            if is_member {
                return !is_negated;
            }
            members = rest;
        }
        is_negated
    }

    /// Returns the captures of a match, or the whole match if there are none.
    fn values(&self, lua: &Lua, found: Range<usize>) -> mlua::Result<Items> {
        if self.captures.is_empty() {
            return Ok([Value::String(lua.create_string(&self.text[found])?)].into_iter().collect());
        }
        let value = |capture: &Capture| match capture.length {
            Length::Open => Err(Error::runtime("unfinished capture")),
            Length::Position => Ok(Value::Number((capture.start + 1) as f64)),
            Length::Bytes(length) => {
                lua.create_string(&self.text[capture.start..capture.start + length]).map(Value::String)
            }
        };
        self.captures.iter().map(value).collect()
    }
}

/// Tests a class such as `%a`. Upper case negates it.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | 9..=13),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}
