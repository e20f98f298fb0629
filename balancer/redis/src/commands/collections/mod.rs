//! Commands on hashes, sets, sorted sets and lists. Commands are functions on decoded collections. Pure, except for the selection of random
//! items.

mod combine;
pub(crate) mod field_expiry;
mod hash;
mod list;
mod lookup;
mod parts;
mod range;
mod set;
mod sorted;

use super::table;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::glob::Glob;
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
pub(crate) use crate::storage::collections::contents::OpResult;
use crate::storage::collections::fields::{BUCKET_SHIFT, bucket_end, cursor_of};
use crate::storage::encoding::{COLLECTION_BYTES_MAX, CollectionType};
use crate::storage::rows::RowSet;
use bytes::Bytes;
pub(crate) use combine::MultiKeyCommand;
use hash::HashOp;
use list::ListOp;
use rand::{RngExt, SeedableRng};
use set::SetOp;
use shkv_proto::message::Effect;
use sorted::SortedOp;

/// Maximum number of randomly selected items if they may repeat.
const RANDOM_ITEMS_MAX: u64 = 1 << 18;
/// Maximum number of byte comparisons for a pattern: its length times the size of the names.
const MATCH_COMPARISONS_MAX: usize = 256 << 20;
/// Maximum number of items that one call of HSCAN, SSCAN or ZSCAN reads.
const SCAN_ITEMS_MAX: i64 = 100_000;
/// Greatest cursor that names a bucket of positions. Such cursors survive as numbers in Lua, which writes 14 digits. A greater one is a
/// position, as earlier releases issue them.
const BUCKET_CURSOR_MAX: u64 = 1 << 24;
/// More distinct names than fit into [`COLLECTION_BYTES_MAX`].
const WHOLE_ITEMS_MAX: usize = 300_000;
/// Number of items that a scan reads first to find out whether a collection fits into one reply.
const WHOLE_ITEMS_MIN: usize = 64;
/// Sizes up to which Redis stores a collection compactly by default, and returns it whole: the number of members, the
/// number of fields or of integers in a set, and the length of each.
const COMPACT_MEMBERS_MAX: usize = 128;
const COMPACT_ITEMS_MAX: usize = 512;
const COMPACT_ITEM_BYTES_MAX: usize = 64;

/// The names of a page of a scan with their values or scores, and the next position, or 0 at the end.
type ScanPage<T> = (Vec<(Bytes, T)>, u64);

/// A command on collections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CollectionCommand {
    /// A command on a hash.
    Hash(Bytes, HashOp),
    /// A command on a set.
    Set(Bytes, SetOp),
    /// A command on a sorted set.
    Sorted(Bytes, SortedOp),
    /// A command on a list.
    List(Bytes, ListOp),
    /// A command on several keys.
    MultiKey(MultiKeyCommand),
}

impl CollectionCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    ///
    /// # Errors
    /// The arguments are invalid. Errors that Redis also has use its text.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        if !matches!(name.as_bytes().first(), Some(b'H' | b'S' | b'Z' | b'L' | b'R')) {
            return Ok(None);
        }
        match table::arity(name) {
            None => return Ok(None),
            Some(arity) if arity.fits(arguments.len()) => {}
            Some(_) => return Err(wrong_argument_count(name)),
        }
        let rest = &mut Arguments::new(name, arguments);
        let command = match name.as_bytes()[0] {
            _ if let Some(command) = MultiKeyCommand::parse(rest)? => Some(Self::MultiKey(command)),
            b'H' => HashOp::parse(rest)?.map(|(key, op)| Self::Hash(key, op)),
            b'S' => SetOp::parse(rest)?.map(|(key, op)| Self::Set(key, op)),
            b'Z' => SortedOp::parse(rest)?.map(|(key, op)| Self::Sorted(key, op)),
            _ => ListOp::parse(rest)?.map(|(key, op)| Self::List(key, op)),
        };
        if command.is_none() || rest.is_empty() { Ok(command) } else { Err(syntax_error()) }
    }

    /// Returns the key if the command has exactly one.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Hash(key, _) | Self::Set(key, _) | Self::Sorted(key, _) | Self::List(key, _) => Some(key),
            Self::MultiKey(command) => command.key(),
        }
    }

    /// Calls `visit` with each key.
    pub(crate) fn each_key(&self, visit: impl FnMut(&Bytes)) {
        match self {
            Self::MultiKey(command) => command.each_key(visit),
            Self::Hash(key, _) | Self::Set(key, _) | Self::Sorted(key, _) | Self::List(key, _) => {
                std::iter::once(key).for_each(visit);
            }
        }
    }

    /// Returns whether the command may change a row.
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Hash(_, op) => op.writes(),
            Self::Set(_, op) => op.writes(),
            Self::Sorted(_, op) => op.writes(),
            Self::List(_, op) => op.writes(),
            Self::MultiKey(command) => command.writes(),
        }
    }

    /// Returns whether it removes or moves items that it has selected itself.
    pub(super) fn pops(&self) -> bool {
        use MultiKeyCommand::{MoveItem, PopItems, PopMembers};
        matches!(
            self,
            Self::Set(_, SetOp::Pop { .. })
                | Self::Sorted(_, SortedOp::Pop { .. })
                | Self::List(_, ListOp::Pop { .. })
                | Self::MultiKey(MoveItem { .. } | PopItems { .. } | PopMembers { .. })
        )
    }

    /// Returns the effect of a command that writes.
    pub(super) fn effect(&self) -> Effect {
        match self {
            Self::Hash(_, HashOp::Remove { .. })
            | Self::Set(_, SetOp::Remove { .. } | SetOp::Pop { .. })
            | Self::Sorted(_, SortedOp::Remove { .. } | SortedOp::RemoveRange { .. } | SortedOp::Pop { .. })
            | Self::List(_, ListOp::Pop { .. } | ListOp::Remove { .. } | ListOp::Trim { .. })
            | Self::MultiKey(MultiKeyCommand::PopItems { .. } | MultiKeyCommand::PopMembers { .. }) => Effect::Frees,
            Self::MultiKey(MultiKeyCommand::MoveItem { .. } | MultiKeyCommand::MoveMember { .. }) => Effect::Maintains,
            Self::Hash(..) | Self::Set(..) | Self::Sorted(..) | Self::List(..) | Self::MultiKey(_) => Effect::Grows,
        }
    }

    /// Executes the command.
    ///
    /// # Errors
    /// The error is the reply to the command.
    pub(crate) fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        if let Some(value) = self.key().and_then(|key| rows.encoded_value(key))
            && let Some(reply) = lookup::read(&value, self)
        {
            rows.processed_bytes += value.len() / lookup::SCAN_SPEEDUP;
            return Ok(reply);
        }
        let seed = rows.next_seed();
        match self {
            Self::Hash(key, op) => rows.with_hash(key, |hash| op.run(hash, seed)),
            Self::Set(key, op) => rows.with_set(key, |members| op.run(members, seed)),
            Self::Sorted(key, op) => rows.with_sorted(key, |sorted| op.run(sorted, seed)).inspect_err(|reply| {
                if *reply == Reply::error(sorted::TOO_MANY_REMOVED) {
                    rows.abort = Some(sorted::TOO_MANY_REMOVED.into()); // outside a transaction, it proceeds in parts
                }
            }),
            Self::List(key, op) => rows.with_list(key, |list| op.run(list)),
            Self::MultiKey(command) => command.run(rows),
        }
    }
}

/// Selects random indexes below `length`: up to `count` distinct indexes or, if `count` is negative, `-count` indexes that may repeat.
fn random_indexes(length: usize, count: i64, seed: u64) -> Result<Vec<usize>, Reply> {
    let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
    if length == 0 {
        return Ok(vec![]);
    }
    match usize::try_from(count) {
        Ok(count) if count.min(length) > crate::storage::tree::ITEMS_MAX => Err(Reply::error(format_args!(
            "value is out of range; at most {} can be chosen",
            crate::storage::tree::ITEMS_MAX
        ))),
        Ok(count) if count >= length => Ok((0..length).collect()),
        Ok(count) => Ok(rand::seq::index::sample(&mut rng, length, count).into_vec()),
        Err(_) if count.unsigned_abs() > RANDOM_ITEMS_MAX => {
            Err(Reply::error(format_args!("value is out of range; at most {RANDOM_ITEMS_MAX} can be chosen")))
        }
        Err(_) => Ok((0..count.unsigned_abs()).map(|_| rng.random_range(0..length)).collect()),
    }
}

/// Parses the optional count of a random selection, and the option `with`, which adds values or scores to the reply.
fn parse_random_count(rest: &mut Arguments<'_>, with: &str) -> Result<(Option<i64>, bool), Reply> {
    if rest.is_empty() {
        return Ok((None, false));
    }
    let count = rest.integer()?;
    match rest.option() {
        None => Ok((Some(count), false)),
        Some(option) if option == with => Ok((Some(count), true)),
        Some(_) => Err(syntax_error()),
    }
}

/// Arguments of HSCAN, SSCAN and ZSCAN. The cursor is a position in the order of the names' hashes, so it is valid at every balancer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Scan {
    pattern: Option<Glob>,
    /// The position, and the number of items to read.
    page: (u64, usize),
    /// Whether the reply contains the values of a hash.
    has_values: bool,
    /// Whether the command has `COUNT`.
    has_count: bool,
}

impl Scan {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let cursor = std::str::from_utf8(&rest.next()?).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
        let position = if cursor <= BUCKET_CURSOR_MAX { cursor << BUCKET_SHIFT } else { cursor };
        let mut scan = Self { pattern: None, page: (position, 10), has_values: true, has_count: false };
        while let Some(option) = rest.option() {
            scan.has_count |= &option[..] == "COUNT";
            match &option[..] {
                "NOVALUES" if rest.name == "HSCAN" => scan.has_values = false,
                _ if rest.is_empty() => return Err(syntax_error()),
                "MATCH" => scan.pattern = Some(Glob::parse(&rest.next()?)?),
                "COUNT" => match integer(&rest.next()?).ok_or_else(crate::resp::arguments::not_an_integer)? {
                    ..=0 => return Err(syntax_error()),
                    count => scan.page.1 = count.min(SCAN_ITEMS_MAX) as usize,
                },
                _ => return Err(syntax_error()),
            }
        }
        Ok(scan)
    }

    /// Reads the requested page of a collection with `length` items. Without `COUNT`, the first page is the whole
    /// collection if its flat form has at most [`COLLECTION_BYTES_MAX`]: programs from the time of that limit do not follow
    /// the cursor. `value_bytes` returns the size of what follows a name in that form.
    fn read<T>(
        &self,
        kind: CollectionType,
        length: usize,
        read_page: impl Fn((u64, usize)) -> Result<ScanPage<T>, Reply>,
        value_bytes: impl Fn(&T) -> usize,
    ) -> Result<ScanPage<T>, Reply> {
        if self.has_count {
            let is_compact = |(name, value): &(Bytes, T)| {
                let has_room = length <= COMPACT_MEMBERS_MAX
                    || kind == CollectionType::Hash
                    || (kind == CollectionType::Set && integer(name).is_some());
                has_room && flat_bytes(name).max(value_bytes(value)) <= flat_bytes(&[0; COMPACT_ITEM_BYTES_MAX])
            };
            // The first page spares reading all of a collection with large items.
            let page = read_page(self.page)?;
            if self.page.0 == 0 && length <= COMPACT_ITEMS_MAX && page.0.iter().all(is_compact) {
                let whole = read_page((0, COMPACT_ITEMS_MAX))?;
                if whole.0.iter().all(is_compact) {
                    return Ok(whole);
                }
            }
            return Ok(Self::cut(page, self.page.1));
        }
        if self.page.0 != 0 || length > WHOLE_ITEMS_MAX {
            return read_page(self.page);
        }
        let mut count = self.page.1.max(WHOLE_ITEMS_MIN);
        loop {
            let (items, next) = read_page((0, count))?;
            let bytes: usize = items.iter().map(|(name, value)| flat_bytes(name) + value_bytes(value)).sum();
            if bytes <= COLLECTION_BYTES_MAX && next == 0 {
                return Ok((items, next));
            }
            if bytes > COLLECTION_BYTES_MAX || count >= WHOLE_ITEMS_MAX {
                return read_page(self.page);
            }
            // Aims at a little more than the limit, so that a much larger collection is not read completely.
            count = (count * (COLLECTION_BYTES_MAX / bytes.max(1) + 1).min(16)).min(WHOLE_ITEMS_MAX);
        }
    }

    /// Shortens a page to about `count` items. A collection in one row returns all its items after the position.
    fn cut<T>((mut items, next): ScanPage<T>, count: usize) -> ScanPage<T> {
        if items.len() <= count {
            return (items, next);
        }
        items.sort_by_cached_key(|(name, _)| cursor_of(name));
        let end = bucket_end(cursor_of(&items[count - 1].0));
        let rest = items.split_off(items.partition_point(|(name, _)| cursor_of(name) < end));
        (items, if rest.is_empty() { next } else { end })
    }

    /// Shortens a page until its names can be matched with [`MATCH_COMPARISONS_MAX`].
    fn cut_for_pattern<T>(&self, mut page: ScanPage<T>) -> Result<ScanPage<T>, Reply> {
        let Some(pattern) = &self.pattern else { return Ok(page) };
        let mut count = page.0.len();
        while pattern.bytes() * page.0.iter().map(|(name, _)| name.len()).sum::<usize>() > MATCH_COMPARISONS_MAX {
            count /= 2;
            if count == 0 {
                return Err(Reply::error("the pattern is too long for a collection of this size"));
            }
            page = Self::cut(page, count);
        }
        Ok(page)
    }

    /// Returns the reply for the items of a page and the next position. `value` returns what follows a name in
    /// the reply.
    fn reply<T>(&self, page: ScanPage<T>, value: impl Fn(T) -> Option<Bytes>) -> Result<OpResult, Reply> {
        let (items, next) = self.cut_for_pattern(page)?;
        let found = items.into_iter().filter(|(name, _)| self.pattern.as_ref().is_none_or(|it| it.matches(name)));
        let found = Reply::bulks(found.flat_map(|(name, found)| std::iter::once(name).chain(value(found))));
        Ok(OpResult::unchanged(Reply::Array(vec![Reply::Bulk((next >> BUCKET_SHIFT).to_string().into()), found])))
    }
}

/// Returns the size of an item in a flat collection, with its length.
fn flat_bytes(item: &[u8]) -> usize {
    item.len() + item.len().max(1).ilog2() as usize / 7 + 1
}

#[cfg(test)]
mod tests;
