//! Commands on lists, and conversion of positions to indexes. Pure.

use super::OpResult;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::tree::Tree;
use bytes::Bytes;

/// Number of items that a search reads first. Each further step reads twice as many.
const SEARCH_ITEMS_MIN: usize = 64;
/// Maximum number of items that a search reads in one step.
const SEARCH_ITEMS_MAX: usize = 1 << 20;

/// One end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    /// The first item.
    Left,
    /// The last item.
    Right,
}

impl End {
    /// Parses the next argument, `LEFT` or `RIGHT`.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        match rest.option().as_deref() {
            Some("LEFT") => Ok(Self::Left),
            Some("RIGHT") => Ok(Self::Right),
            _ => Err(syntax_error()),
        }
    }

    fn of(name: &str) -> Self {
        if name.starts_with('L') { Self::Left } else { Self::Right }
    }

    pub(super) fn push(self, list: &mut Tree, item: Bytes) -> Result<(), Reply> {
        list.insert_at(if self == Self::Left { 0 } else { list.len() }, item)
    }

    /// Removes and returns up to `count` items, the outermost first.
    pub(super) fn pop(self, list: &mut Tree, count: usize) -> Result<Vec<Bytes>, Reply> {
        let (length, count) = (list.len(), count.min(list.len()));
        let indexes = if self == Self::Left { 0..count } else { length - count..length };
        let mut popped: Vec<Bytes> = list.items(indexes.clone())?.into_iter().map(|item| item.value).collect();
        list.remove_range(indexes)?;
        if self == Self::Right {
            popped.reverse();
        }
        Ok(popped)
    }

    /// Returns the indexes of up to `count` items that equal `wanted`, among the `compared_max` items at this end. The outermost is first.
    fn find(self, list: &Tree, wanted: &Bytes, count: usize, compared_max: usize) -> Result<Vec<usize>, Reply> {
        let (length, compared_max) = (list.len(), compared_max.min(list.len()));
        let (mut found, mut compared) = (Vec::new(), 0);
        while compared < compared_max && found.len() < count {
            let end = compared_max.min(compared + compared.clamp(SEARCH_ITEMS_MIN, SEARCH_ITEMS_MAX));
            let indexes = if self == Self::Left { compared..end } else { length - end..length - compared };
            let items = list.items(indexes.clone())?;
            let equal = indexes.zip(items).filter(|(_, item)| item.value == wanted).map(|(at, _)| at);
            if self == Self::Left {
                found.extend(equal);
            } else {
                found.extend(equal.rev());
            }
            compared = end;
        }
        found.truncate(count);
        Ok(found)
    }
}

/// An operation on a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ListOp {
    /// LPUSH, RPUSH, LPUSHX, RPUSHX.
    Push { end: End, items: Vec<Bytes>, only_present: bool },
    /// LPOP, RPOP.
    Pop { end: End, count: Option<usize> },
    /// LLEN.
    Count,
    /// LRANGE.
    Range { first: i64, last: i64 },
    /// LINDEX.
    Get { at: i64 },
    /// LSET.
    Set { at: i64, item: Bytes },
    /// LINSERT.
    Insert { is_before: bool, pivot: Bytes, item: Bytes },
    /// LREM: removes up to `count` items that equal `item`, from the start. A negative `count` removes from the end, and 0 removes all.
    Remove { count: i64, item: Bytes },
    /// LTRIM.
    Trim { first: i64, last: i64 },
    /// LPOS.
    Find(Find),
}

/// Arguments of LPOS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Find {
    item: Bytes,
    /// Rank of the first match to return, starting at 1; a negative rank searches from the end.
    rank: i64,
    /// Maximum number of matches, 0 for all. `None` returns one match without an array.
    count: Option<usize>,
    /// Maximum number of items to compare; 0 for all.
    compared_max: usize,
}

/// Returns `number`, or no limit if it is 0.
fn or_all(number: usize) -> usize {
    if number == 0 { usize::MAX } else { number }
}

/// Converts the positions `first` to `last`, inclusive, to a range of indexes. Negative positions count from the end.
pub(super) fn index_range(first: i64, last: i64, length: usize) -> std::ops::Range<usize> {
    let index = |at: i64| if at < 0 { at.saturating_add(length as i64).max(-1) } else { at };
    let (first, last) = (index(first).max(0) as usize, index(last).saturating_add(1).max(0) as usize);
    let end = last.min(length);
    first.min(end)..end
}

/// Converts a position to an index. Negative positions count from the end. Returns `None` if it is outside of the list.
pub(super) fn index(at: i64, length: usize) -> Option<usize> {
    let at = if at < 0 { at.saturating_add(length as i64) } else { at };
    usize::try_from(at).ok().filter(|at| *at < length)
}

impl ListOp {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Option<(Bytes, Self)>, Reply> {
        let (name, key) = (rest.name, rest.key()?);
        let op = match name {
            "LPUSH" | "RPUSH" | "LPUSHX" | "RPUSHX" => {
                Self::Push { end: End::of(name), items: rest.all()?, only_present: name.ends_with('X') }
            }
            "LPOP" | "RPOP" if rest.count() > 1 => return Err(wrong_argument_count(name)),
            "LPOP" | "RPOP" => {
                let count = match rest.is_empty() {
                    true => None,
                    false => Some(rest.count_or("value is out of range, must be positive")?),
                };
                Self::Pop { end: End::of(name), count }
            }
            "LLEN" => Self::Count,
            "LRANGE" => Self::Range { first: rest.integer()?, last: rest.integer()? },
            "LINDEX" => Self::Get { at: rest.integer()? },
            "LSET" => Self::Set { at: rest.integer()?, item: rest.next()? },
            "LINSERT" => {
                let is_before = match rest.option().as_deref() {
                    Some("BEFORE") => true,
                    Some("AFTER") => false,
                    _ => return Err(syntax_error()),
                };
                Self::Insert { is_before, pivot: rest.next()?, item: rest.next()? }
            }
            "LREM" => Self::Remove { count: rest.integer()?, item: rest.next()? },
            "LTRIM" => Self::Trim { first: rest.integer()?, last: rest.integer()? },
            "LPOS" => Self::Find(Find::parse(rest)?),
            _ => return Ok(None),
        };
        Ok(Some((key, op)))
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Push { .. }
            | Self::Pop { .. }
            | Self::Set { .. }
            | Self::Insert { .. }
            | Self::Remove { .. }
            | Self::Trim { .. } => true,
            Self::Count | Self::Range { .. } | Self::Get { .. } | Self::Find(_) => false,
        }
    }

    pub(super) fn run(&self, list: &mut Tree) -> Result<OpResult, Reply> {
        let count = |list: &Tree, is_changed| OpResult::changed(Reply::Int(list.len() as i64), is_changed);
        let length = list.len();
        Ok(match self {
            Self::Push { only_present: true, .. } | Self::Insert { .. } if length == 0 => count(list, false),
            Self::Push { end, items, .. } => {
                items.iter().try_for_each(|item| end.push(list, item.clone()))?;
                count(list, true)
            }
            Self::Pop { count: Some(_), .. } if length == 0 => OpResult::unchanged(Reply::NullArray),
            Self::Pop { end, count } => {
                let mut popped = end.pop(list, count.unwrap_or(1))?.into_iter();
                let reply = match count {
                    None => popped.next().map_or(Reply::Null, Reply::Bulk),
                    Some(_) => Reply::bulks(popped),
                };
                OpResult::changed(reply, list.len() != length)
            }
            Self::Count => count(list, false),
            Self::Range { first, last } => {
                let items = list.items(index_range(*first, *last, length))?;
                OpResult::unchanged(Reply::bulks(items.into_iter().map(|item| item.value)))
            }
            Self::Get { at } => {
                let found = list.item(index(*at, length).unwrap_or(length))?;
                OpResult::unchanged(found.map_or(Reply::Null, |item| Reply::Bulk(item.value)))
            }
            Self::Set { .. } if length == 0 => return Err(Reply::error("no such key")),
            Self::Set { at, item } => {
                list.set_at(index(*at, length).ok_or_else(|| Reply::error("index out of range"))?, item.clone())?;
                OpResult::changed(Reply::OK, true)
            }
            Self::Insert { is_before, pivot, item } => match End::Left.find(list, pivot, 1, length)?.pop() {
                None => OpResult::unchanged(Reply::Int(-1)),
                Some(at) => {
                    list.insert_at(if *is_before { at } else { at + 1 }, item.clone())?;
                    count(list, true)
                }
            },
            Self::Remove { count, item } => {
                let end = if *count < 0 { End::Right } else { End::Left };
                let mut found = end.find(list, item, or_all(count.unsigned_abs() as usize), length)?;
                found.sort_unstable();
                found.iter().rev().try_for_each(|at| list.remove_range(*at..at + 1))?;
                OpResult::count(found.len())
            }
            Self::Trim { first, last } => {
                let indexes = index_range(*first, *last, length);
                list.remove_range(indexes.end..length).and(list.remove_range(0..indexes.start))?;
                OpResult::changed(Reply::OK, list.len() != length)
            }
            Self::Find(find) => OpResult::unchanged(find.run(list)?),
        })
    }
}

impl Find {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let mut find = Self { item: rest.next()?, rank: 1, count: None, compared_max: 0 };
        while let Some(option) = rest.option() {
            match &option[..] {
                _ if rest.is_empty() => return Err(syntax_error()),
                "RANK" => match rest.integer()? {
                    0 => {
                        return Err(Reply::error(
                            "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
                        ));
                    }
                    // `i64::MIN` has no positive counterpart.
                    i64::MIN => return Err(Reply::error("value is out of range")),
                    rank => find.rank = rank,
                },
                "COUNT" => find.count = Some(rest.count_or("COUNT can't be negative")?),
                "MAXLEN" => find.compared_max = rest.count_or("MAXLEN can't be negative")?,
                _ => return Err(syntax_error()),
            }
        }
        Ok(find)
    }

    fn run(&self, list: &Tree) -> Result<Reply, Reply> {
        let (end, skipped) =
            (if self.rank < 0 { End::Right } else { End::Left }, self.rank.unsigned_abs() as usize - 1);
        let count = skipped.saturating_add(or_all(self.count.unwrap_or(1)));
        let found = end.find(list, &self.item, count, or_all(self.compared_max))?;
        let mut found = found.into_iter().skip(skipped).map(|at| Reply::Int(at as i64));
        Ok(match self.count {
            None => found.next().unwrap_or(Reply::Null),
            Some(_) => Reply::Array(found.collect()),
        })
    }
}
