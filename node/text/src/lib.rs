//! Turns the files that people write into text: settings, manifests, passwords, certificates and lists of keys.
//!
//! A file is UTF-8, or UTF-16 if its byte order mark says so, as in the output of Windows PowerShell. The mark is not
//! part of the text.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Bytes that are invalid in their encoding. The message quotes none of them, because they may be a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not UTF-8 text; save it as UTF-8")]
pub struct NotText;

/// Returns the text of a file's content.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, is_malformed) = decode_replacing(bytes);
    if is_malformed { Err(NotText) } else { Ok(text) }
}

/// Like [`decode`], but replaces invalid bytes. For formats such as PEM, which allow anything between their blocks.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    decode_replacing(bytes).0
}

fn decode_replacing(bytes: &[u8]) -> (Cow<'_, str>, bool) {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (text, is_malformed)
}

/// Reads a file as text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?)
}

/// Reads a stream, such as standard input, to its end as text.
pub fn read_from(mut reader: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    decode(&bytes).map(Cow::into_owned).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_dropped() {
        for bytes in [&b"a\xc3\xa4"[..], b"\xef\xbb\xbfa\xc3\xa4", b"\xff\xfea\0\xe4\0", b"\xfe\xff\0a\0\xe4"] {
            assert_eq!(read_from(bytes).unwrap(), "aä", "{bytes:?}");
        }
    }

    #[test]
    fn a_legacy_encoding_is_refused_instead_of_guessed() {
        assert_eq!(read_from(&b"a\xe4"[..]).unwrap_err().to_string(), "not UTF-8 text; save it as UTF-8");
        assert_eq!(decode_lossy(b"a\xe4"), "a\u{fffd}");
    }
}
