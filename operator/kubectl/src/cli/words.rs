//! Splits a line into arguments as `redis-cli` does, whose escapes differ from those of a shell.

use anyhow::{Context, Result};

const UNCLOSED: &str = "a quote is not closed";

pub(super) fn split(line: &str) -> Result<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut bytes = line.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' | b'\'' => read_quoted(&mut bytes, byte, word.get_or_insert_default())?,
            _ if byte.is_ascii_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(byte),
        }
    }
    words.extend(word);
    Ok(words)
}

fn read_quoted(bytes: &mut impl Iterator<Item = u8>, quote: u8, word: &mut Vec<u8>) -> Result<()> {
    loop {
        match bytes.next().context(UNCLOSED)? {
            byte if byte == quote => return Ok(()),
            b'\\' => match bytes.next().context(UNCLOSED)? {
                byte if quote == b'\'' && byte != quote => word.extend([b'\\', byte]),
                b'n' => word.push(b'\n'),
                b'r' => word.push(b'\r'),
                b't' => word.push(b'\t'),
                b'x' => {
                    let digits: String = bytes.by_ref().take(2).map(char::from).collect();
                    word.push(u8::from_str_radix(&digits, 16).ok().context(r"\x needs two hexadecimal digits")?);
                }
                byte => word.push(byte),
            },
            byte => word.push(byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_double_quotes_have_escapes() {
        let expected: [&[u8]; 5] = [b"set", b"a b", b"\xff\n\"", br"\n'", b""];
        assert_eq!(split(r#" set  "a b" "\xff\n\"" '\n\'' "" "#).unwrap(), expected);
        assert!(split("get \"a").is_err() && split(r#""\xzz""#).is_err());
    }
}
