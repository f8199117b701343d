//! Encodes RESP commands, and computes the length of their replies.

/// Appends a command to `out`.
pub(super) fn command(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// The length of a reply with one string of the given length.
pub(super) fn bulk_bytes(value: usize) -> usize {
    format!("${value}\r\n\r\n").len() + value
}

/// The length of a reply with `count` strings of `value` bytes each.
pub(super) fn array_bytes(count: usize, value: usize) -> usize {
    format!("*{count}\r\n").len() + count * bulk_bytes(value)
}
