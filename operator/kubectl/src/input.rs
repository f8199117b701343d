//! Reads the text files that flags name. The name `-` stands for standard input.

use std::{
    io::{self, BufRead},
    path::Path,
};

use anyhow::{Context, Result};

pub(crate) fn read(file: &Path) -> Result<String> {
    let text = if file == "-" { mizuya_text::read_from(io::stdin()) } else { mizuya_text::read(file) };
    text.with_context(|| format!("cannot read {}", name(file)))
}

/// Reads one item from each line that isn't blank, without the white space around it.
pub(crate) fn read_list(file: &Path) -> Result<Vec<String>> {
    let text = read(file)?;
    Ok(text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

/// Returns the next line as soon as it arrives, because the writer may wait for a reply, or `None` at the end. Only
/// UTF-8 can be cut at a newline byte, so anything else is returned with all remaining lines.
pub(crate) fn next_lines(stream: &mut impl BufRead) -> Result<Option<String>> {
    let mut bytes = Vec::new();
    if stream.read_until(b'\n', &mut bytes)? == 0 {
        return Ok(None);
    }
    if str::from_utf8(&bytes).is_err() {
        stream.read_to_end(&mut bytes)?;
    }
    Ok(Some(mizuya_text::decode(&bytes)?.into_owned()))
}

/// Names the file in a message.
pub(crate) fn name(file: &Path) -> String {
    if file == "-" { "standard input".to_owned() } else { file.display().to_string() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_list_is_the_same_however_it_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16 = "\u{feff}user:1\r\nuser:é\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = ["user:1\nuser:é", "\u{feff}user:1\r\nuser:é\r\n", "user:1\ruser:é\r", " user:1 \n\t\n user:é\n\n"];
        for bytes in texts.map(Vec::from).into_iter().chain([utf16]) {
            fs::write(&file, &bytes).unwrap();
            assert_eq!(read_list(file.path()).unwrap(), ["user:1", "user:é"], "{bytes:?}");
        }
    }

    #[test]
    fn a_stream_is_read_line_by_line_unless_it_is_utf_16() {
        let text = "\u{feff}get é\r\nget b";
        let mut stream = text.as_bytes();
        for expected in [Some("get é\r\n"), Some("get b"), None] {
            assert_eq!(next_lines(&mut stream).unwrap().as_deref(), expected);
        }
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(next_lines(&mut &utf16[..]).unwrap().as_deref(), Some("get é\r\nget b"));
    }
}
