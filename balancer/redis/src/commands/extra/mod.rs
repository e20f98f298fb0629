//! Commands that interpret strings and collections in a further way: bitmaps, HyperLogLogs, geospatial indexes, SORT, LCS, OBJECT, DUMP
//! and RESTORE. Each parses its arguments when it is evaluated, so an invalid option fails at EXEC, as in Redis. Pure.

mod bitmap;
mod geo;
mod geohash;
mod hyperloglog;
mod lcs;
pub(super) mod object;
mod sort;

use crate::commands::table;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::capacity::Capacity;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use std::ops::Range;

/// The implementation of a command. It must not change a row before it has checked all arguments.
type Function = fn(&mut Arguments<'_>, &mut RowSet) -> Result<Reply, Reply>;

const FIRST: Range<usize> = 0..1;
const ALL: Range<usize> = 0..usize::MAX;
/// The name of each command, the arguments that are always keys, whether it may write, and its implementation.
const COMMANDS: &[(&str, Range<usize>, bool, Function)] = &[
    ("BITCOUNT", FIRST, false, bitmap::count),
    ("BITFIELD", FIRST, true, bitmap::fields),
    ("BITFIELD_RO", FIRST, false, bitmap::fields),
    ("BITOP", 1..usize::MAX, true, bitmap::combine),
    ("BITPOS", FIRST, false, bitmap::position),
    ("DUMP", FIRST, false, object::dump),
    ("GEOADD", FIRST, true, geo::add),
    ("GEODIST", FIRST, false, geo::distance),
    ("GEOHASH", FIRST, false, geo::positions),
    ("GEOPOS", FIRST, false, geo::positions),
    ("GEORADIUS", FIRST, true, geo::search),
    ("GEORADIUSBYMEMBER", FIRST, true, geo::search),
    ("GEORADIUSBYMEMBER_RO", FIRST, false, geo::search),
    ("GEORADIUS_RO", FIRST, false, geo::search),
    ("GEOSEARCH", FIRST, false, geo::search),
    ("GEOSEARCHSTORE", 0..2, true, geo::search),
    ("GETBIT", FIRST, false, bitmap::get),
    ("LCS", 0..2, false, lcs::run),
    ("OBJECT", 1..2, false, object::describe),
    ("PFADD", FIRST, true, hyperloglog::add),
    ("PFCOUNT", ALL, false, hyperloglog::count),
    ("PFMERGE", ALL, true, hyperloglog::merge),
    ("RESTORE", FIRST, true, object::restore),
    ("SETBIT", FIRST, true, bitmap::set),
    ("SORT", FIRST, true, sort::run),
    ("SORT_RO", FIRST, false, sort::run),
];

/// One of [`COMMANDS`], with a valid number of arguments.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ExtraCommand {
    index: usize,
    arguments: Vec<Bytes>,
    /// The keys that are known before the evaluation. The executor finds the keys of options, such as `STORE`, as it does for a script.
    pub(crate) keys: Vec<Bytes>,
}

impl ExtraCommand {
    /// Checks the keys and the number of arguments of the command `name`, which is in upper case. Returns `None` for other commands.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        let Ok(index) = COMMANDS.binary_search_by_key(&name, |command| command.0) else { return Ok(None) };
        if !table::arity(name).is_some_and(|arity| arity.fits(arguments.len())) {
            return Err(wrong_argument_count(name));
        }
        let Range { start, end } = COMMANDS[index].1;
        let keys = match arguments.get(start..end.min(arguments.len())) {
            None | Some([]) => vec![],
            Some(keys) => Arguments::new(name, keys).keys()?,
        };
        Ok(Some(Self { index, arguments: arguments.to_vec(), keys }))
    }

    /// Returns whether the command may change a row.
    pub(crate) fn writes(&self) -> bool {
        COMMANDS[self.index].2
    }

    /// Executes the command. An error is the reply to it.
    pub(crate) fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        let (name, _, _, function) = COMMANDS[self.index];
        let rest = &mut Arguments::new(name, &self.arguments);
        let reply = function(rest, rows)?;
        if rest.is_empty() { Ok(reply) } else { Err(syntax_error()) }
    }
}

/// Work, in processed bytes, from which a command needs a separate thread.
const INLINE_WORK_MAX: usize = 4 << 20;

/// Accounts for work that is about to start. Fails if the evaluation must be repeated on a separate thread.
fn reserve_work(rows: &mut RowSet, bytes: usize) -> Result<(), Reply> {
    rows.processed_bytes += bytes;
    if bytes > INLINE_WORK_MAX && rows.capacity == Capacity::Inline {
        rows.needed_capacity = rows.needed_capacity.max(Capacity::Thread);
        return Err(Reply::error("the command needs a separate thread"));
    }
    Ok(())
}

/// Returns the value of a string, which is empty if the row is absent, and accounts for processing it.
fn whole_string(rows: &mut RowSet, key: &Bytes) -> Result<Bytes, Reply> {
    let value = rows.string(key)?.unwrap_or_default();
    reserve_work(rows, value.len())?;
    Ok(value)
}

#[cfg(test)]
mod tests;
