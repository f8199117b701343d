//! Inline commands, as a person types them into telnet: arguments on one line, quoted as in `redis-cli`.

use bytes::Bytes;

/// A quote isn't closed, or a closing quote isn't followed by a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unbalanced;

/// Splits a line into arguments. Double quotes allow the escapes `\n \r \t \b \a \xHH`, and any other `\c` is `c`. In
/// single quotes the only escape is `\'`.
pub fn split(line: &[u8]) -> Result<Vec<Bytes>, Unbalanced> {
    let mut args = Vec::new();
    let mut rest = line;
    loop {
        let Some(start) = rest.iter().position(|byte| !is_space(*byte)) else { return Ok(args) };
        let (arg, after) = argument(&rest[start..])?;
        args.push(Bytes::from(arg));
        rest = after;
    }
}

fn argument(mut rest: &[u8]) -> Result<(Vec<u8>, &[u8]), Unbalanced> {
    let mut arg = Vec::new();
    while let [byte, after @ ..] = rest {
        match byte {
            b'"' | b'\'' => return quoted(*byte, after, &mut arg).map(|after| (arg, after)),
            b' ' | b'\t' | b'\r' | b'\n' | 0 => break,
            other => arg.push(*other),
        }
        rest = after;
    }
    Ok((arg, rest.strip_prefix(b"\0").unwrap_or(rest)))
}

/// Reads up to the closing `quote`, with which the argument must end. Returns the rest of the line.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], arg: &mut Vec<u8>) -> Result<&'a [u8], Unbalanced> {
    let is_double = quote == b'"';
    loop {
        rest = match rest {
            [byte, after @ ..] if *byte == quote => {
                return after.first().is_none_or(|next| is_space(*next)).then_some(after).ok_or(Unbalanced);
            }
            [b'\\', b'x', high, low, after @ ..]
                if is_double && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                arg.push(hex(*high) << 4 | hex(*low));
                after
            }
            [b'\\', escaped, after @ ..] if is_double || *escaped == quote => {
                arg.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                });
                after
            }
            [byte, after @ ..] => {
                arg.push(*byte);
                after
            }
            [] => return Err(Unbalanced),
        }
    }
}

/// As `isspace` in C, which unlike Rust includes the vertical tab.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

fn hex(digit: u8) -> u8 {
    char::from(digit).to_digit(16).unwrap_or(0) as u8
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn arguments_and_quotes() {
        let table: [(&str, &[&str]); 8] = [
            ("", &[]),
            ("  \t\x0b ", &[]),
            ("set k v", &["set", "k", "v"]),
            (" a  b ", &["a", "b"]),
            (r#"set "a b" '' "#, &["set", "a b", ""]),
            (r#""\x41\n\"\q\xzz""#, &["A\n\"qxzz"]),
            (r"'it\'s \n'", &["it's \\n"]),
            (r#"pre"fix" x"#, &["prefix", "x"]),
        ];
        for (line, expected) in table {
            let expected = expected.iter().map(|arg| Bytes::from_static(arg.as_bytes())).collect();
            assert_eq!(split(line.as_bytes()), Ok(expected), "{line:?}");
        }
        for line in [r#""a"b"#, "'a'b", "'open", r#"x "open"#] {
            assert_eq!(split(line.as_bytes()), Err(Unbalanced), "{line:?}");
        }
    }

    proptest! {
        #[test]
        fn any_line_is_answered(line in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = split(&line);
        }
    }
}
