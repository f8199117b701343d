//! Requests for small hashes, sets and sorted sets, and a short script.
//!
//! Clients repeat their requests, and a server may skip a write that changes nothing. So each write request is two
//! commands, of which the second undoes the first.

use super::resp::{array_bytes, command};

/// Fields of each hash, and members of each set.
const ELEMENTS: usize = 8;
/// Bytes of a field, of its value, and of a member.
const ELEMENT_BYTES: usize = 10;
/// Bytes of all fields and values of a hash.
pub(super) const HASH_BYTES: usize = 2 * ELEMENTS * ELEMENT_BYTES;
const DIGIT_REPLY: usize = ":0\r\n".len();
const OK_REPLY: usize = "+OK\r\n".len();
/// Reads, compares and writes, as the scripts of locks do.
const SCRIPT: &[u8] = b"if redis.call('GET', KEYS[1]) ~= '' then return redis.call('SET', KEYS[1], ARGV[1]) end";
const SCRIPT_SHA1: &[u8] = b"ba450809d5fa317750a5273b8c23987f8ec788e8";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CollectionRequest {
    Hset,
    Hgetall,
    Sadd,
    Zadd,
    Zrange,
    Evalsha,
}

impl CollectionRequest {
    pub(super) const ALL: [Self; 6] = [Self::Hset, Self::Hgetall, Self::Sadd, Self::Zadd, Self::Zrange, Self::Evalsha];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hset => "HSET",
            Self::Hgetall => "HGETALL",
            Self::Sadd => "SADD, SREM",
            Self::Zadd => "ZADD",
            Self::Zrange => "ZRANGE",
            Self::Evalsha => "EVALSHA",
        }
    }

    /// Commands in one request.
    pub(super) fn commands(self) -> usize {
        match self {
            Self::Hset | Self::Sadd | Self::Zadd => 2,
            Self::Hgetall | Self::Zrange | Self::Evalsha => 1,
        }
    }

    /// Appends the request to `out` and returns the length of its replies.
    pub(super) fn write(self, key: &[u8], out: &mut Vec<u8>) -> usize {
        let middle = element(ELEMENTS / 2);
        let other = element(ELEMENTS);
        match self {
            Self::Hset => {
                command(out, &[b"HSET", key, &middle, &other]);
                command(out, &[b"HSET", key, &middle, &middle]);
                2 * DIGIT_REPLY
            }
            Self::Hgetall => {
                command(out, &[b"HGETALL", key]);
                array_bytes(2 * ELEMENTS, ELEMENT_BYTES)
            }
            Self::Sadd => {
                command(out, &[b"SADD", key, &other]);
                command(out, &[b"SREM", key, &other]);
                2 * DIGIT_REPLY
            }
            Self::Zadd => {
                command(out, &[b"ZADD", key, &score(ELEMENTS), &middle]);
                command(out, &[b"ZADD", key, &score(ELEMENTS / 2), &middle]);
                2 * DIGIT_REPLY
            }
            Self::Zrange => {
                command(out, &[b"ZRANGE", key, b"0", b"-1"]);
                array_bytes(ELEMENTS, ELEMENT_BYTES)
            }
            Self::Evalsha => {
                command(out, &[b"EVALSHA", SCRIPT_SHA1, b"1", key, &other]);
                OK_REPLY
            }
        }
    }

    /// Appends the command that creates the key, and returns the length of its reply.
    pub(super) fn write_fill(self, key: &[u8], out: &mut Vec<u8>) -> usize {
        let numbers = 0..ELEMENTS;
        let (name, elements): (&[u8], Vec<Vec<u8>>) = match self {
            Self::Hset | Self::Hgetall => (b"HSET", numbers.flat_map(|at| [element(at), element(at)]).collect()),
            Self::Sadd => (b"SADD", numbers.map(element).collect()),
            Self::Zadd | Self::Zrange => (b"ZADD", numbers.flat_map(|at| [score(at), element(at)]).collect()),
            Self::Evalsha => {
                command(out, &[b"EVAL", SCRIPT, b"1", key, &element(0)]);
                return OK_REPLY;
            }
        };
        let args: Vec<&[u8]> = [name, key].into_iter().chain(elements.iter().map(Vec::as_slice)).collect();
        command(out, &args);
        DIGIT_REPLY
    }
}

/// Returns a non-numeric element, because Redis would store a number in fewer bytes.
fn element(number: usize) -> Vec<u8> {
    format!("{number:e>ELEMENT_BYTES$}").into_bytes()
}

fn score(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}
