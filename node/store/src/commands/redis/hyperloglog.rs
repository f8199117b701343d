//! `PFADD`, `PFCOUNT` and `PFMERGE`: HyperLogLog with 16,384 registers, in Redis' string format and with Redis' counts.
//!
//! The estimator is from Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017), algorithm 6. A
//! value is a header of 16 bytes (`HYLL`, the encoding, three unused bytes, a cached count) and the registers in one of
//! two encodings:
//!
//! | encoding | registers |
//! |---|---|
//! | dense | six bits each, from the lowest bit of each byte |
//! | sparse | runs: `00llllll` or `01llllll llllllll` is l + 1 zeros; `1vvvvvll` is l + 1 times v + 1 |

use bytes::Bytes;

use crate::{
    commands::call::{CommandCall, CommandResult, StoredValue},
    resp::Reply,
};

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// Bits of a hash whose trailing zeros are counted.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// The last byte marks the cached count as outdated, so that no read has to write.
const HEADER: [u8; 16] = *b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80";
const DENSE_BYTES: usize = HEADER.len() + REGISTERS * 6 / 8;
/// Redis' default for `hll-sparse-max-bytes`.
const MAX_SPARSE_BYTES: usize = 3000;
const MAX_SPARSE_RANK: u8 = 32;
/// [`CommandOutcome::work`](crate::commands::CommandOutcome::work) to go through all registers.
const WORK_OF_REGISTERS: usize = 20_000;
/// Maximum keys of one command. Merging this many takes about 100 ms.
const MAX_KEYS: usize = 5000;

/// `PFADD key [element ...]`
pub(crate) fn pfadd(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let key = call.arg(1);
    let found = call.lookup_write(key);
    let mut updates = call.args[2..].iter().map(|element| index_and_rank(element));
    // Once the set is large, most elements change no register.
    if let Some((DENSE, body)) = found.as_ref().map(body_of).transpose()?
        && updates.clone().all(|(index, rank)| dense_register(body, index) >= rank)
    {
        return Ok(Reply::Integer(0));
    }
    let mut registers = Registers::default();
    registers.merge(found.as_ref(), call)?;
    let is_changed =
        updates.by_ref().filter(|(index, rank)| registers.raise(*index, *rank)).count() > 0 || found.is_none();
    if is_changed {
        call.update(key, registers.encode(), found.as_ref());
    }
    Ok(Reply::Integer(is_changed.into()))
}

/// `PFCOUNT key [key ...]`
pub(crate) fn pfcount(call: &mut CommandCall<'_, '_>) -> CommandResult {
    Ok(Reply::Integer(union(call)?.estimate()))
}

/// `PFMERGE destination [source ...]`
pub(crate) fn pfmerge(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let registers = union(call)?;
    let found = call.lookup_write(call.arg(1));
    call.update(call.arg(1), registers.encode(), found.as_ref());
    Ok(Reply::OK)
}

/// Merges the registers of all the command's keys.
fn union(call: &mut CommandCall<'_, '_>) -> Result<Registers, Reply> {
    let keys = &call.args[1..];
    if keys.len() > MAX_KEYS {
        return Err(Reply::error(format!(
            "ERR at most {MAX_KEYS} HyperLogLogs can be combined at once; merge them in parts"
        )));
    }
    let mut registers = Registers::default();
    for key in keys {
        let found = call.lookup_read(key);
        registers.merge(found.as_ref(), call)?;
    }
    Ok(registers)
}

/// The encoding, and the bytes after the header.
fn body_of(found: &StoredValue) -> Result<(u8, &[u8]), Reply> {
    let value = found.string()?;
    match value.split_at_checked(HEADER.len()) {
        Some(([b'H', b'Y', b'L', b'L', SPARSE, ..], body)) => Ok((SPARSE, body)),
        Some(([b'H', b'Y', b'L', b'L', DENSE, ..], body)) if value.len() == DENSE_BYTES => Ok((DENSE, body)),
        _ => Err(Reply::error("WRONGTYPE Key is not a valid HyperLogLog string value.")),
    }
}

fn dense_register(body: &[u8], index: usize) -> u8 {
    let bit = index * 6;
    let bytes = u16::from_le_bytes([body[bit / 8], body.get(bit / 8 + 1).copied().unwrap_or(0)]);
    (bytes >> (bit % 8)) as u8 & 63
}

/// The register of an element, and the position of the first set bit in the rest of its hash.
fn index_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = murmur_hash_64a(element);
    (hash as usize % REGISTERS, (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros() as u8 + 1)
}

/// Austin Appleby's `MurmurHash64A`, with the seed that Redis' format prescribes.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let fold = |word: u64| word ^ word >> 47;
    let (words, rest) = bytes.as_chunks();
    let mut hash = words.iter().fold(SEED ^ (bytes.len() as u64).wrapping_mul(FACTOR), |hash, word| {
        (hash ^ fold(u64::from_le_bytes(*word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR)).wrapping_mul(FACTOR)
    });
    if !rest.is_empty() {
        hash = (hash ^ rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte))).wrapping_mul(FACTOR);
    }
    fold(fold(hash).wrapping_mul(FACTOR))
}

/// One byte for each register.
struct Registers(Vec<u8>);

impl Default for Registers {
    fn default() -> Self {
        Self(vec![0; REGISTERS])
    }
}

impl Registers {
    /// Returns whether the register was lower.
    fn raise(&mut self, index: usize, rank: u8) -> bool {
        let before = self.0[index];
        self.0[index] = before.max(rank);
        before < rank
    }

    fn merge(&mut self, found: Option<&StoredValue>, call: &mut CommandCall<'_, '_>) -> Result<(), Reply> {
        call.outcome.work += WORK_OF_REGISTERS;
        match found.map(body_of).transpose()? {
            None => {}
            Some((DENSE, body)) => (0..REGISTERS).for_each(|index| _ = self.raise(index, dense_register(body, index))),
            Some((_, body)) => {
                self.merge_runs(body).ok_or_else(|| Reply::error("INVALIDOBJ Corrupted HLL object detected"))?
            }
        }
        Ok(())
    }

    /// Merges a sparse encoding. Returns `None` if the runs don't cover each register exactly once. Any client can
    /// store such a value (CVE-2025-32023).
    fn merge_runs(&mut self, body: &[u8]) -> Option<()> {
        let mut rest = &mut self.0[..];
        let mut bytes = body.iter().map(|byte| usize::from(*byte));
        while let Some(byte) = bytes.next() {
            let (rank, length) = match byte >> 6 {
                0 => (0, byte),
                1 => (0, (byte & 63) << 8 | bytes.next()?),
                _ => ((byte >> 2 & 31) as u8 + 1, byte & 3),
            };
            let run = rest.split_off_mut(..=length)?;
            for register in run {
                *register = rank.max(*register);
            }
        }
        rest.is_empty().then_some(())
    }

    fn encode(&self) -> Bytes {
        self.encode_sparse().unwrap_or_else(|| self.encode_dense()).into()
    }

    fn encode_sparse(&self) -> Option<Vec<u8>> {
        let mut value = HEADER.to_vec();
        value[4] = SPARSE;
        for run in self.0.chunk_by(|one, next| one == next) {
            match (run[0], run.len() - 1) {
                (0, length @ ..64) => value.push(length as u8),
                (0, length) => value.extend((0x4000 | length as u16).to_be_bytes()),
                (rank @ ..=MAX_SPARSE_RANK, _) => {
                    value.extend(run.chunks(4).map(|part| 0x80 | (rank - 1) << 2 | (part.len() - 1) as u8));
                }
                _ => return None,
            }
            if value.len() > MAX_SPARSE_BYTES {
                return None;
            }
        }
        Some(value)
    }

    fn encode_dense(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(DENSE_BYTES);
        value.extend(HEADER);
        for four in self.0.chunks(4) {
            let bits = four.iter().rev().fold(0_u32, |bits, rank| bits << 6 | u32::from(*rank));
            value.extend(&bits.to_le_bytes()[..3]);
        }
        value
    }

    fn estimate(&self) -> i64 {
        let mut histogram = [0.0; 64];
        self.0.iter().for_each(|rank| histogram[usize::from(*rank)] += 1.0);
        let size = REGISTERS as f64;
        let highest = size * tau(1.0 - histogram[RANK_BITS + 1] / size);
        let sum = histogram[1..=RANK_BITS].iter().rev().fold(highest, |sum, count| f64::midpoint(sum, *count));
        let alpha = 0.5 / std::f64::consts::LN_2;
        (alpha * size * size / (sum + size * sigma(histogram[0] / size))).round() as i64
    }
}

/// Ertl's correction for registers that are 0: x + Σ x^(2^k) · 2^(k−1), for k from 1.
fn sigma(x: f64) -> f64 {
    if x >= 1.0 {
        return f64::INFINITY;
    }
    let terms = std::iter::successors(Some((x * x, 1.0)), |(power, weight)| Some((power * power, 2.0 * weight)));
    terms.take_while(|(power, _)| *power > 0.0).fold(x, |sum, (power, weight)| sum + power * weight)
}

/// Ertl's correction for registers with the highest rank: (1 − x − Σ (1 − x^(2^−k))² · 2^−k) / 3, for k from 1.
fn tau(x: f64) -> f64 {
    if x <= 0.0 {
        return 0.0;
    }
    let terms = std::iter::successors(Some((x.sqrt(), 0.5)), |(root, weight)| Some((root.sqrt(), weight / 2.0)));
    terms.take(f64::MANTISSA_DIGITS as usize).fold(1.0 - x, |sum, (root, weight)| sum - (1.0 - root).powi(2) * weight)
        / 3.0
}
