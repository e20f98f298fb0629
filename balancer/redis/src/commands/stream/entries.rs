//! Commands on the entries of a stream: XADD, XTRIM, XDEL, XLEN, XRANGE, XREVRANGE and XSETID. Pure.

use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::stream::id::{EntryId, half, invalid_id};
use crate::storage::stream::{Entry, Stream, first_of};
use crate::storage::tree;
use bytes::Bytes;

/// Number of entries that approximate trimming removes together, as Redis does by default. Most additions then write only one leaf.
const TRIM_STEP: u64 = 100;
/// Maximum number of entries that approximate trimming removes without the option LIMIT.
const TRIM_LIMIT_DEFAULT: usize = 10_000;

/// An operation on the entries of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum EntryOp {
    /// XADD, with the encoded fields.
    Add { id: NewId, fields: Bytes, creates_stream: bool, trim: Option<Trim> },
    /// XTRIM.
    Trim(Trim),
    /// XDEL.
    Remove(Vec<EntryId>),
    /// XLEN.
    Length,
    /// XRANGE, XREVRANGE.
    Range { first: EntryId, last: EntryId, count: usize, is_reversed: bool },
    /// XSETID.
    SetId { id: EntryId, added: Option<u64>, deleted_id_max: Option<EntryId> },
}

/// The id argument of XADD.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewId {
    /// `*`.
    Now,
    /// `MS-*`.
    InMillisecond(u64),
    Exact(EntryId),
}

/// Which entries are trimmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Trim {
    threshold: Threshold,
    /// If trimming is approximate (`~`), the maximum number of entries to remove.
    limit: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Threshold {
    /// MAXLEN.
    Length(usize),
    /// MINID.
    Id(EntryId),
}

impl EntryOp {
    /// Parses the arguments after the key.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        Ok(match rest.name {
            "XADD" => {
                let (trim, creates_stream) = parse_options(rest)?;
                let (id, words) = (NewId::parse(&rest.next()?)?, rest.all()?);
                if words.len() % 2 == 1 {
                    return Err(wrong_argument_count(rest.name));
                }
                if id == NewId::Exact(EntryId::MIN) {
                    return Err(Reply::error("The ID specified in XADD must be greater than 0-0"));
                }
                Self::Add { id, fields: Entry::encode_fields(&words), creates_stream, trim }
            }
            "XTRIM" => Self::Trim(parse_options(rest)?.0.ok_or_else(syntax_error)?),
            "XDEL" => Self::Remove(rest.all()?.iter().map(|id| EntryId::parse(id)).collect::<Result<_, _>>()?),
            "XLEN" => Self::Length,
            "XRANGE" | "XREVRANGE" => {
                let (is_reversed, a, b) = (rest.name == "XREVRANGE", rest.next()?, rest.next()?);
                let (first, last) = if is_reversed { (b, a) } else { (a, b) };
                let (first, last, mut count) = (EntryId::parse_first(&first)?, EntryId::parse_last(&last)?, usize::MAX);
                while rest.count() > 1 && rest.peek().as_deref() == Some("COUNT") {
                    rest.option();
                    count = rest.integer()?.max(0) as usize;
                }
                Self::Range { first, last, count, is_reversed }
            }
            "XSETID" => parse_set_id(rest)?,
            _ => return Err(syntax_error()),
        })
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Add { .. } | Self::Trim(_) | Self::Remove(_) | Self::SetId { .. } => true,
            Self::Length | Self::Range { .. } => false,
        }
    }

    pub(super) fn run(&self, stream: &mut Stream<'_>) -> Result<Reply, Reply> {
        Ok(match *self {
            Self::Add { creates_stream: false, .. } if !stream.exists => Reply::Null,
            Self::Add { id, ref fields, trim, .. } => {
                let id = id.after(stream.header.last_id, stream.now)?;
                stream.append(Entry { id, fields: fields.clone() })?;
                trim.map(|trim| trim.run(stream)).transpose()?;
                id.reply()
            }
            Self::Trim(trim) => Reply::Int(trim.run(stream)? as i64),
            Self::Remove(ref ids) => {
                let removed = tree::all(ids.iter().map(|id| stream.remove_entry(*id)))?;
                Reply::Int(removed.into_iter().map(i64::from).sum())
            }
            Self::Length => Reply::Int(stream.header.length as i64),
            Self::Range { count: 0, .. } if stream.exists => Reply::NullArray,
            Self::Range { first, last, count, is_reversed } => {
                let (start, end) = (stream.count_before(first), stream.count_through(last));
                let (start, end) = (start?, end?);
                let indexes =
                    if is_reversed { start.max(end.saturating_sub(count))..end } else { first_of(start..end, count) };
                let mut entries = stream.entries(indexes)?;
                if is_reversed {
                    entries.reverse();
                }
                Entry::replies(entries)?
            }
            Self::SetId { id, added, deleted_id_max } => set_id(stream, id, added, deleted_id_max)?,
        })
    }
}

impl NewId {
    fn parse(text: &[u8]) -> Result<Self, Reply> {
        match text.strip_suffix(b"-*") {
            Some(ms) => half(ms).map(Self::InMillisecond).ok_or_else(invalid_id),
            None if text == b"*" => Ok(Self::Now),
            None => EntryId::parse(text).map(Self::Exact),
        }
    }

    /// Returns the id of an entry that follows the id `last`.
    fn after(self, last: EntryId, now: u64) -> Result<EntryId, Reply> {
        let exhausted = || Reply::error("The stream has exhausted the last possible ID, unable to add more items");
        let next = last.next().ok_or_else(exhausted)?;
        match self {
            Self::Now => Ok(next.max(EntryId::new(now, 0))),
            Self::InMillisecond(ms) if ms >= next.ms() => Ok(next.max(EntryId::new(ms, 0))),
            Self::Exact(id) if id >= next => Ok(id),
            Self::InMillisecond(_) | Self::Exact(_) => {
                Err(Reply::error("The ID specified in XADD is equal or smaller than the target stream top item"))
            }
        }
    }
}

impl Trim {
    /// Returns the number of removed entries.
    fn run(self, stream: &mut Stream<'_>) -> Result<usize, Reply> {
        let length = stream.header.length;
        let excess = match self.threshold {
            Threshold::Length(length_max) => length.saturating_sub(length_max),
            Threshold::Id(id_min) => stream.count_before(id_min)?,
        };
        let count = match self.limit {
            Some(limit) if excess < length || excess > limit => {
                let removed_in_total = stream.header.added.saturating_sub(length.saturating_sub(excess) as u64);
                excess.saturating_sub((removed_in_total % TRIM_STEP) as usize).min(limit)
            }
            _ => excess,
        };
        stream.remove_first(count)?;
        Ok(count)
    }
}

/// Parses the options of XADD and XTRIM. Returns how to trim, and whether an absent stream is created.
fn parse_options(rest: &mut Arguments<'_>) -> Result<(Option<Trim>, bool), Reply> {
    let (mut threshold, mut is_approximate, mut limit, mut creates_stream) = (None, false, None, true);
    while let Some(option) = rest.peek() {
        match &option[..] {
            "NOMKSTREAM" if rest.name == "XADD" => {
                rest.option();
                creates_stream = false;
            }
            "MAXLEN" | "MINID" if rest.count() > 1 => {
                rest.option();
                if threshold.is_some() {
                    return Err(Reply::error(
                        "syntax error, MAXLEN and MINID options at the same time are not compatible",
                    ));
                }
                if rest.count() > 1 && matches!(rest.peek().as_deref(), Some("~" | "=")) {
                    is_approximate = rest.next()? == "~";
                }
                threshold = Some(match &option[..] {
                    "MAXLEN" => Threshold::Length(non_negative(rest, "The MAXLEN argument must be >= 0.")?),
                    _ => Threshold::Id(EntryId::parse(&rest.next()?)?),
                });
            }
            "LIMIT" if rest.count() > 1 => {
                rest.option();
                limit = Some(non_negative(rest, "The LIMIT argument must be >= 0.")?);
            }
            _ => break,
        }
    }
    let limit = match limit {
        Some(1..) if threshold.is_none() => {
            return Err(Reply::error("syntax error, LIMIT cannot be used without specifying a trimming strategy"));
        }
        Some(_) if !is_approximate => {
            return Err(Reply::error("syntax error, LIMIT cannot be used without the special ~ option"));
        }
        Some(0) => Some(usize::MAX),
        limit => limit.or(is_approximate.then_some(TRIM_LIMIT_DEFAULT)),
    };
    Ok((threshold.map(|threshold| Trim { threshold, limit }), creates_stream))
}

fn non_negative(rest: &mut Arguments<'_>, error_text: &str) -> Result<usize, Reply> {
    usize::try_from(rest.integer()?).map_err(|_| Reply::error(error_text))
}

fn parse_set_id(rest: &mut Arguments<'_>) -> Result<EntryOp, Reply> {
    let (id, mut added, mut deleted_id_max) = (EntryId::parse(&rest.next()?)?, None, None);
    while let Some(option) = rest.option() {
        match &option[..] {
            _ if rest.is_empty() => return Err(syntax_error()),
            "ENTRIESADDED" => added = Some(non_negative(rest, "entries_added must be positive")? as u64),
            "MAXDELETEDID" => deleted_id_max = Some(EntryId::parse(&rest.next()?)?),
            _ => return Err(syntax_error()),
        }
    }
    if deleted_id_max > Some(id) {
        return Err(Reply::error("The ID specified in XSETID is smaller than the provided max_deleted_entry_id"));
    }
    Ok(EntryOp::SetId { id, added, deleted_id_max: deleted_id_max.filter(|id| *id != EntryId::MIN) })
}

fn set_id(
    stream: &mut Stream<'_>,
    id: EntryId,
    added: Option<u64>,
    deleted_id_max: Option<EntryId>,
) -> Result<Reply, Reply> {
    if !stream.exists {
        return Err(Reply::error("no such key"));
    }
    if id < stream.header.deleted_id_max {
        return Err(Reply::error("The ID specified in XSETID is smaller than current max_deleted_entry_id"));
    }
    if stream.last_entry()?.is_some_and(|last| id < last.id) {
        return Err(Reply::error("The ID specified in XSETID is smaller than the target stream top item"));
    }
    let header = &mut stream.header;
    if added.is_some_and(|added| added < header.length as u64) {
        return Err(Reply::error("The entries_added specified in XSETID is smaller than the target stream length"));
    }
    header.last_id = id;
    header.added = added.unwrap_or(header.added);
    header.deleted_id_max = deleted_id_max.unwrap_or(header.deleted_id_max);
    Ok(Reply::OK)
}
