//! Commands and replies of RESP2 and RESP3. No code is shared with the node, so a fault in its codec can't cancel out.

use std::{
    fmt,
    io::{BufRead, Read, Write},
};

/// A command's name and arguments.
pub type Words = Vec<String>;

/// Splits a line into words, as `redis-cli` does. Between double quotes, `\n`, `\r`, `\t` and `\xff` are escapes.
pub fn split(line: &str) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.bytes().next() {
        let (word, after) = if matches!(first, b'"' | b'\'') {
            unquote(rest).unwrap_or_else(|| panic!("unbalanced quotes or a bad escape in {line:.100}"))
        } else {
            let (word, after) = rest.split_once(' ').unwrap_or((rest, ""));
            (word.into(), after)
        };
        words.push(word);
        rest = after.trim_start();
    }
    words
}

/// Returns the quoted word at the start of `text`, and what follows it.
fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut bytes = text.bytes();
    let quote = bytes.next()?;
    let mut word = Vec::new();
    loop {
        let byte = match bytes.next()? {
            byte if byte == quote => return Some((word, &text[text.len() - bytes.len()..])),
            b'\\' if quote == b'"' => match bytes.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'x' => u8::from_str_radix(str::from_utf8(&[bytes.next()?, bytes.next()?]).ok()?, 16).ok()?,
                escaped => escaped,
            },
            byte => byte,
        };
        word.push(byte);
    }
}

/// Splits each line into a command.
pub fn parse(lines: &str) -> Vec<Words> {
    let words = |line| split(line).into_iter().map(|word| String::from_utf8(word).unwrap()).collect();
    lines.lines().filter(|line| !line.is_empty()).map(words).collect()
}

/// Encodes a command as an array of bulk strings.
pub fn frame(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(words, &mut bytes);
    bytes
}

pub(crate) fn encode(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    write!(out, "*{}\r\n", words.len()).unwrap();
    for word in words.iter().map(AsRef::as_ref) {
        write!(out, "${}\r\n", word.len()).unwrap();
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// One element of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer<'a> {
    /// The content of a bulk string.
    Value(&'a [u8]),
    /// Anything else, with its type byte: `+OK`, `:1`, `-ERR …`, `$-1`, or the header of an array, such as `*2`.
    Line(&'a str),
}

impl<'a> Answer<'a> {
    /// Reads the next element, and appends its bytes to `buffer`.
    #[track_caller]
    pub(crate) fn read(input: &mut impl BufRead, buffer: &'a mut Vec<u8>) -> Self {
        let start = buffer.len();
        input.read_until(b'\n', buffer).expect("no reply");
        assert!(buffer[start..].ends_with(b"\r\n"), "the connection has ended after '{}'", buffer.escape_ascii());
        let end = buffer.len();
        let length = match &buffer[start..end - 2] {
            [b'$' | b'=', digits @ ..] => str::from_utf8(digits).unwrap().parse::<usize>().ok(),
            _ => None,
        };
        let Some(length) = length else { return Self::Line(str::from_utf8(&buffer[start..end - 2]).unwrap()) };
        input.take(length as u64 + 2).read_to_end(buffer).expect("an incomplete bulk string");
        assert_eq!(buffer.get(end + length..), Some(&b"\r\n"[..]), "the end of a bulk string");
        Self::Value(&buffer[end..end + length])
    }

    /// Returns the number of replies that are nested in this element.
    pub(crate) fn children(self) -> usize {
        let Self::Line(line) = self else { return 0 };
        match line.split_at(1) {
            ("*" | "~" | ">", count) => count.parse().unwrap_or(0),
            ("%", pairs) => 2 * pairs.parse::<usize>().unwrap(),
            _ => 0,
        }
    }
}

/// A whole reply or push.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reply {
    /// The first element as it was sent, with ASCII escapes: `:1`, `*2` or `$5\r\nhello`.
    pub text: String,
    pub items: Vec<Reply>,
}

impl Reply {
    #[track_caller]
    pub(crate) fn read(input: &mut impl BufRead) -> Self {
        let mut bytes = Vec::new();
        let children = Answer::read(input, &mut bytes).children();
        let text = bytes[..bytes.len() - 2].escape_ascii().to_string();
        Self { text, items: (0..children).map(|_| Self::read(input)).collect() }
    }

    /// Returns a bulk string without its length.
    pub fn string(&self) -> &str {
        self.text.split_once(r"\r\n").map_or("", |(_, string)| string)
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.items.iter().take(12).try_for_each(|item| write!(f, " {item:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_words_and_only_double_quotes_have_escapes() {
        assert_eq!(parse(r#"SET  "a \"b\"\x41\n" '\d' '' c"#), [["SET", "a \"b\"A\n", r"\d", "", "c"]]);
    }

    #[test]
    fn a_nested_reply_is_read_to_its_end_and_no_further() {
        let mut input = &b"%1\r\n$2\r\n\r\n\r\n*2\r\n$-1\r\n*-1\r\n+next\r\n"[..];
        assert_eq!(format!("{:?}", Reply::read(&mut input)), r"%1 $2\r\n\r\n *2 $-1 *-1");
        assert_eq!(input, b"+next\r\n");
    }

    #[test]
    #[should_panic = "the connection has ended"]
    fn a_closed_connection_is_no_reply() {
        Reply::read(&mut &b"*1\r\n"[..]);
    }
}
