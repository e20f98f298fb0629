//! HyperLogLogs, in the string format of Redis, so that values can be copied in both directions. Pure.
//!
//! A value has a header of 16 bytes: `HYLL`, the encoding, three unused bytes, and a cached count, which its highest bit marks as stale.
//! The *dense* encoding (0) packs the registers into 6 bits each, lowest bit first. The *sparse* encoding (1) has runs: `00xxxxxx` and
//! `01xxxxxx xxxxxxxx` are x + 1 zeros, and `1vvvvvxx` is x + 1 registers with the value v + 1.

use super::reserve_work;
use crate::resp::arguments::Arguments;
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use std::collections::BTreeSet;

/// Bits of a hash that select the register.
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The highest value that an element gives a register.
const RANK_MAX: usize = 65 - INDEX_BITS as usize;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// Size above which the dense encoding is used.
const SPARSE_BYTES_MAX: usize = 3_000;

/// PFADD.
pub(super) fn add(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let key = rest.key()?;
    let (mut registers, mut is_changed) = (union(rows, std::slice::from_ref(&key))?, rows.row(&key).is_none());
    while let Ok(element) = rest.next() {
        let hash = murmur(&element);
        let rank = (hash >> INDEX_BITS | 1 << (RANK_MAX - 1)).trailing_zeros() as u8 + 1;
        let register = &mut registers[hash as usize % REGISTERS];
        is_changed |= rank > *register;
        *register = rank.max(*register);
    }
    if is_changed {
        rows.replace(&key, encode(&registers));
    }
    Ok(Reply::from_bool(is_changed))
}

/// PFCOUNT. It neither uses nor writes the cached count.
pub(super) fn count(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    Ok(Reply::Int(estimate(&union(rows, &rest.keys()?)?)))
}

/// PFMERGE.
pub(super) fn merge(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let keys = rest.keys()?;
    let registers = union(rows, &keys)?;
    rows.replace(&keys[0], encode(&registers));
    Ok(Reply::OK)
}

/// Returns the maximum of each register in the values of some keys.
fn union(rows: &mut RowSet, keys: &[Bytes]) -> Result<Vec<u8>, Reply> {
    let keys: BTreeSet<&Bytes> = keys.iter().collect(); // the limit on read bytes counts a repeated key once
    reserve_work(rows, keys.len() * REGISTERS)?;
    let mut registers = vec![0; REGISTERS];
    for key in keys {
        let Some(value) = rows.string(key)? else { continue };
        match value.split_at_checked(HEADER_BYTES) {
            Some(([b'H', b'Y', b'L', b'L', 0, ..], dense)) if dense.len() == DENSE_BYTES => {
                for (four, bytes) in registers.chunks_mut(4).zip(dense.chunks(3)) {
                    let bits = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
                    (0..4).for_each(|at| four[at] = four[at].max((bits >> (6 * at)) as u8 & 63));
                }
            }
            Some(([b'H', b'Y', b'L', b'L', 1, ..], sparse)) => merge_sparse(sparse, &mut registers)
                .ok_or_else(|| Reply::Error("INVALIDOBJ Corrupted HLL object detected".into()))?,
            _ => return Err(Reply::Error("WRONGTYPE Key is not a valid HyperLogLog string value.".into())),
        }
    }
    Ok(registers)
}

/// Returns `None` unless the runs cover exactly all registers.
fn merge_sparse(runs: &[u8], mut registers: &mut [u8]) -> Option<()> {
    let mut bytes = runs.iter().map(|byte| usize::from(*byte));
    while let Some(byte) = bytes.next() {
        let length = match byte >> 6 {
            0 => byte,
            1 => (byte & 63) << 8 | bytes.next()?,
            _ => byte & 3,
        };
        let run;
        (run, registers) = registers.split_at_mut_checked(length + 1)?;
        if byte >= 0x80 {
            run.iter_mut().for_each(|register| *register = (*register).max((byte >> 2 & 31) as u8 + 1));
        }
    }
    registers.is_empty().then_some(())
}

fn encode(registers: &[u8]) -> Bytes {
    let (encoding, body) = encode_sparse(registers).map_or_else(|| (0, encode_dense(registers)), |runs| (1, runs));
    [&b"HYLL"[..], &[encoding], &[0; 10], &[0x80], &body].concat().into()
}

fn encode_dense(registers: &[u8]) -> Vec<u8> {
    let pack = |four: &[u8]| [four[0] | four[1] << 6, four[1] >> 2 | four[2] << 4, four[2] >> 4 | four[3] << 2];
    registers.chunks(4).flat_map(pack).collect()
}

fn encode_sparse(registers: &[u8]) -> Option<Vec<u8>> {
    let mut runs = Vec::new();
    for run in registers.chunk_by(|a, b| a == b) {
        match (run[0], run.len() - 1) {
            _ if runs.len() + HEADER_BYTES > SPARSE_BYTES_MAX => return None,
            (0, length @ ..64) => runs.push(length as u8),
            (0, length) => runs.extend((0x4000 | length as u16).to_be_bytes()),
            (rank @ ..=32, _) => runs.extend(run.chunks(4).map(|part| 0x80 | (rank - 1) << 2 | (part.len() - 1) as u8)),
            _ => return None,
        }
    }
    Some(runs)
}

/// Returns the improved estimate of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017), algorithm 6.
fn estimate(registers: &[u8]) -> i64 {
    /// Number of terms after which both series no longer change an `f64`.
    const TERMS: i32 = 64;
    let (mut counts, m) = ([0.0; 64], REGISTERS as f64);
    registers.iter().for_each(|rank| counts[usize::from(*rank)] += 1.0);
    if counts[0] == m {
        return 0;
    }
    let (empty, unsaturated) = (counts[0] / m, 1.0 - counts[RANK_MAX] / m);
    let (mut sigma, mut tau, mut power, mut root) = (empty, 1.0 - unsaturated, empty, unsaturated);
    for term in 0..TERMS {
        (power, root) = (power * power, f64::sqrt(root));
        sigma += power * 2_f64.powi(term);
        tau -= (1.0 - root).powi(2) * 0.5_f64.powi(term + 1);
    }
    let sum = counts[1..RANK_MAX].iter().rev().fold(m * tau / 3.0, |sum, count| (sum + count) / 2.0) + m * sigma;
    (m * m / (2.0 * std::f64::consts::LN_2) / sum).round() as i64
}

/// Returns MurmurHash64A with the seed that Redis uses.
fn murmur(element: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let shifted = |number: u64| number ^ number >> 47;
    let mut hash = 0xadc8_3b19 ^ (element.len() as u64).wrapping_mul(M);
    for chunk in element.chunks(8) {
        let word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        hash ^= if chunk.len() == 8 { shifted(word.wrapping_mul(M)).wrapping_mul(M) } else { word };
        hash = hash.wrapping_mul(M);
    }
    shifted(shifted(hash).wrapping_mul(M))
}
