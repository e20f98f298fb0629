//! Strings as arrays of bits. Bit 0 is the highest bit of the first byte, and a string continues with zeros. Pure.

use super::{reserve_work, whole_string};
use crate::commands::command::check_string;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::NEVER;
use std::ops::Range;

/// Number of bits that Redis can address. Bits beyond [`VALUE_BYTES_MAX`] can be read, but not written.
const BITS_MAX: u64 = 1 << 32;
/// Maximum number of bytes that BITOP processes.
const COMBINED_BYTES_MAX: usize = 1 << 30;

fn bit(value: &[u8], at: u64) -> bool {
    value.get((at / 8) as usize).is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn set_bit(value: &mut [u8], at: u64, is_set: bool) {
    let (byte, mask) = (&mut value[(at / 8) as usize], 0x80 >> (at % 8));
    *byte = if is_set { *byte | mask } else { *byte & !mask };
}

/// Returns a copy of a value that has at least `bits` bits.
fn grown(value: &[u8], bits: u64) -> Result<Vec<u8>, Reply> {
    if bits.div_ceil(8) > VALUE_BYTES_MAX as u64 {
        let text =
            format!("bit offset is not an integer or out of range; a string has at most {VALUE_BYTES_MAX} bytes");
        return Err(Reply::error(text));
    }
    let mut grown = vec![0; value.len().max(bits.div_ceil(8) as usize)];
    grown[..value.len()].copy_from_slice(value);
    Ok(grown)
}

/// Parses an offset that is counted in units of `unit_bits`.
fn offset(word: &[u8], unit_bits: u64) -> Result<u64, Reply> {
    let bits = integer(word).and_then(|number| u64::try_from(number).ok()?.checked_mul(unit_bits));
    bits.filter(|bits| *bits < BITS_MAX).ok_or_else(|| Reply::error("bit offset is not an integer or out of range"))
}

/// GETBIT.
pub(super) fn get(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, at) = (rest.key()?, offset(&rest.next()?, 1)?);
    Ok(Reply::from_bool(bit(&rows.string(&key)?.unwrap_or_default(), at)))
}

/// SETBIT.
pub(super) fn set(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, at) = (rest.key()?, offset(&rest.next()?, 1)?);
    let Some(new @ (0 | 1)) = integer(&rest.next()?) else {
        return Err(Reply::error("bit is not an integer or out of range"));
    };
    let before = whole_string(rows, &key)?;
    if bit(&before, at) != (new == 1) || at / 8 >= before.len() as u64 {
        let mut after = grown(&before, at + 1)?;
        set_bit(&mut after, at, new == 1);
        rows.replace_string(&key, after.into())?;
    }
    Ok(Reply::from_bool(bit(&before, at)))
}

/// The optional arguments `start end BYTE|BIT`. Negative positions count from the end.
struct Span {
    first: i64,
    last: Option<i64>,
    unit_bits: i64,
}

impl Span {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let mut number = || (!rest.is_empty()).then(|| rest.integer()).transpose();
        let (first, last) = (number()?.unwrap_or(0), number()?);
        match rest.option().as_deref() {
            None | Some("BYTE") => Ok(Self { first, last, unit_bits: 8 }),
            Some("BIT") => Ok(Self { first, last, unit_bits: 1 }),
            Some(_) => Err(syntax_error()),
        }
    }

    /// Returns the bits of `value` that are in the span.
    fn bits(&self, value: &[u8]) -> Range<u64> {
        let length = value.len() as i64 * 8 / self.unit_bits;
        let index = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at.min(length) };
        let (start, end) = (index(self.first), (index(self.last.unwrap_or(-1)) + 1).min(length));
        (start.min(end) * self.unit_bits) as u64..(end * self.unit_bits) as u64
    }
}

/// Returns the index of each byte that has bits in a range, and which of these bits equal `wanted`.
fn matches(value: &[u8], bits: Range<u64>, wanted: bool) -> impl Iterator<Item = (u64, u8)> {
    (bits.start / 8..bits.end.div_ceil(8)).map(move |at| {
        let mask = (0xff_u8 >> bits.start.saturating_sub(at * 8)) & (0xff << (at * 8 + 8).saturating_sub(bits.end));
        (at, mask & if wanted { value[at as usize] } else { !value[at as usize] })
    })
}

/// BITCOUNT.
pub(super) fn count(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, span) = (rest.key()?, Span::parse(rest)?);
    let value = whole_string(rows, &key)?;
    if span.first < 0 && span.last.is_some_and(|last| last < span.first) {
        return Ok(Reply::Int(0));
    }
    Ok(Reply::Int(matches(&value, span.bits(&value), true).map(|(_, bits)| i64::from(bits.count_ones())).sum()))
}

/// BITPOS.
pub(super) fn position(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, wanted @ (0 | 1)) = (rest.key()?, rest.integer()?) else {
        return Err(Reply::error("The bit argument must be 1 or 0."));
    };
    let (span, value) = (Span::parse(rest)?, whole_string(rows, &key)?);
    if rows.row(&key).is_none() {
        return Ok(Reply::Int(-wanted));
    }
    let bits = span.bits(&value);
    Ok(Reply::Int(match matches(&value, bits.clone(), wanted == 1).find(|(_, found)| *found != 0) {
        Some((at, found)) => at as i64 * 8 + i64::from(found.leading_zeros()),
        None if wanted == 0 && span.last.is_none() && !bits.is_empty() => bits.end as i64,
        None => -1,
    }))
}

/// BITOP.
pub(super) fn combine(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (operation, target, sources) = (rest.option(), rest.key()?, rest.keys()?);
    let (start, operation): (u8, fn(u8, u8) -> u8) = match operation.as_deref() {
        Some("AND") => (0xff, |a, b| a & b),
        Some("OR") => (0, |a, b| a | b),
        Some("XOR") => (0, |a, b| a ^ b),
        Some("NOT") if sources.len() == 1 => (0, |_, b| !b),
        Some("NOT") => return Err(Reply::error("BITOP NOT must be called with a single source key.")),
        _ => return Err(syntax_error()),
    };
    let values = sources.iter().map(|key| Ok(rows.string(key)?.unwrap_or_default()));
    let values = values.collect::<Result<Vec<_>, Reply>>()?;
    let length = values.iter().map(|value| value.len()).max().unwrap_or(0);
    if length.saturating_mul(values.len()) > COMBINED_BYTES_MAX {
        return Err(Reply::error(format_args!(
            "the sources, padded to one length, are more than {COMBINED_BYTES_MAX} bytes"
        )));
    }
    reserve_work(rows, length * values.len())?;
    let mut result = vec![start; length];
    for value in values {
        let padded = value.iter().copied().chain(std::iter::repeat(0));
        result.iter_mut().zip(padded).for_each(|(a, b)| *a = operation(*a, b));
    }
    if length == 0 {
        rows.remove(&target);
    } else {
        check_string(&result)?;
        rows.put(&target, result.into(), NEVER);
    }
    Ok(Reply::Int(length as i64))
}

/// What BITFIELD does with a number that does not fit into its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An operation of BITFIELD on an integer in a string.
struct Field {
    bits: Range<u64>,
    /// The lowest number of the field's type.
    min: i128,
    /// The number to write, and whether it is added to the field; `None` for GET.
    change: Option<(i64, bool)>,
    overflow: Overflow,
}

impl Field {
    fn parse(rest: &mut Arguments<'_>, operation: &str, overflow: Overflow) -> Result<Self, Reply> {
        let (width, min) = match rest.next()?.split_first().map(|(sign, width)| (*sign, integer(width))) {
            Some((b'i' | b'I', Some(width @ 1..=64))) => (width as u64, -1 << (width - 1)),
            Some((b'u' | b'U', Some(width @ 1..=63))) => (width as u64, 0),
            _ => {
                let text =
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";
                return Err(Reply::error(text));
            }
        };
        let word = rest.next()?;
        let at = word.strip_prefix(b"#").map_or_else(|| offset(&word, 1), |index| offset(index, width))?;
        let change = if operation == "GET" { None } else { Some((rest.integer()?, operation == "INCRBY")) };
        Ok(Self { bits: at..at + width, min, change, overflow })
    }

    fn size(&self) -> i128 {
        1 << (self.bits.end - self.bits.start)
    }

    fn wrapped(&self, number: i128) -> i128 {
        (number - self.min).rem_euclid(self.size()) + self.min
    }

    fn get(&self, value: &[u8]) -> i128 {
        self.wrapped(self.bits.clone().fold(0, |number, at| number << 1 | i128::from(bit(value, at))))
    }

    fn apply(&self, value: &mut [u8]) -> Reply {
        let before = self.get(value);
        let (wanted, is_added) = match self.change {
            None => return Reply::Int(before as i64),
            Some((by, true)) => (before + i128::from(by), true),
            Some((number, false)) if self.min == 0 => (i128::from(number as u64), false),
            Some((number, false)) => (i128::from(number), false),
        };
        let after = match self.overflow {
            Overflow::Saturate => wanted.clamp(self.min, self.min + self.size() - 1),
            Overflow::Fail if self.wrapped(wanted) != wanted => return Reply::Null,
            Overflow::Wrap | Overflow::Fail => self.wrapped(wanted),
        };
        self.bits.clone().rev().enumerate().for_each(|(shift, at)| set_bit(value, at, after >> shift & 1 == 1));
        Reply::Int(if is_added { after } else { before } as i64)
    }
}

/// BITFIELD, BITFIELD_RO.
pub(super) fn fields(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, mut fields, mut overflow) = (rest.key()?, Vec::new(), Overflow::Wrap);
    while let Some(operation) = rest.option() {
        match (&operation[..], rest.count()) {
            ("GET", 2..) | ("SET" | "INCRBY", 3..) => fields.push(Field::parse(rest, &operation, overflow)?),
            ("OVERFLOW", 1..) => {
                overflow = match rest.option().as_deref() {
                    Some("WRAP") => Overflow::Wrap,
                    Some("SAT") => Overflow::Saturate,
                    Some("FAIL") => Overflow::Fail,
                    _ => return Err(Reply::error("Invalid OVERFLOW type specified")),
                }
            }
            _ => return Err(syntax_error()),
        }
    }
    let Some(end) = fields.iter().filter(|field| field.change.is_some()).map(|field| field.bits.end).max() else {
        let value = rows.string(&key)?.unwrap_or_default();
        return Ok(Reply::Array(fields.iter().map(|field| Reply::Int(field.get(&value) as i64)).collect()));
    };
    if rest.name == "BITFIELD_RO" {
        return Err(Reply::error("BITFIELD_RO only supports the GET subcommand"));
    }
    let before = whole_string(rows, &key)?;
    let mut after = grown(&before, end)?;
    let replies = fields.iter().map(|field| field.apply(&mut after)).collect();
    if after != before {
        rows.replace_string(&key, after.into())?;
    }
    Ok(Reply::Array(replies))
}
