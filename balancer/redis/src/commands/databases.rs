//! Commands that cannot be part of a transaction, because they concern whole databases or two of them.

#![expect(clippy::disallowed_methods, reason = "reads the clock: stops at the deadline")]

use super::command::Command;
use super::flush;
use super::keys;
use crate::cluster::ListedSlots;
use crate::executor::{Committed, Executor, Transaction};
use crate::resp::arguments::{Arguments, not_an_integer, syntax_error, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::capacity::time_for_size;
use crate::storage::listing::KeyListing;
use crate::storage::names;
use crate::storage::rows::Row;
use crate::{COMMAND_TIMEOUT, DATABASES};
use bytes::Bytes;
use shkv_client::KeyRange;
use shkv_client::change_stream::Span;
use shkv_client::connection::RequestOptions;
use shkv_proto::Feature;
use shkv_proto::keys::bound_after;
use shkv_proto::message::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Size up to which a copy to another database needs no longer lock than any command.
const QUICK_COPY_BYTES_MAX: usize = 2 << 20;

/// A command on all keys of a database, or on two databases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DatabaseCommand {
    /// SCAN, KEYS, RANDOMKEY, DBSIZE.
    List(KeyListing),
    /// FLUSHDB, FLUSHALL.
    Flush { all: bool },
    /// COPY with the option `DB`.
    Copy { from: Bytes, to: Bytes, database: usize, replaces: bool },
    /// SWAPDB.
    Swap([usize; 2]),
}

impl DatabaseCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub(crate) fn parse(name: &str, arguments: &[Bytes]) -> Result<Option<Self>, Reply> {
        let command = match (name, arguments) {
            ("FLUSHDB" | "FLUSHALL", []) => Self::Flush { all: name == "FLUSHALL" },
            ("FLUSHDB" | "FLUSHALL", [mode]) => match &mode.to_ascii_uppercase()[..] {
                b"SYNC" | b"ASYNC" => Self::Flush { all: name == "FLUSHALL" },
                _ => return Err(syntax_error()),
            },
            ("COPY", [_, _, _, ..]) => copy(arguments)?,
            ("MOVE", [_, database]) => {
                database_at(integer(database).ok_or_else(not_an_integer)?)?;
                let reason = "no transaction spans two databases; use COPY with DB and DEL, or RENAME within one";
                return Err(Reply::error(format_args!("MOVE is not supported, because {reason}")));
            }
            ("SWAPDB", [first, second]) => {
                let first = integer(first).ok_or_else(|| Reply::error("invalid first DB index"))?;
                let second = integer(second).ok_or_else(|| Reply::error("invalid second DB index"))?;
                Self::Swap([database_at(first)?, database_at(second)?])
            }
            ("FLUSHDB" | "FLUSHALL" | "MOVE" | "SWAPDB", _) => return Err(wrong_argument_count(name)),
            _ => return Ok(KeyListing::parse(name, arguments)?.map(Self::List)),
        };
        Ok(Some(command))
    }

    /// Returns whether the command changes rows.
    pub(crate) fn writes(&self) -> bool {
        !matches!(self, Self::List(_))
    }

    /// Returns the timeout, which is long if the command reads or removes all keys.
    pub(crate) fn timeout(&self) -> Duration {
        match self {
            Self::List(KeyListing::Scan { .. } | KeyListing::Random) | Self::Copy { .. } => COMMAND_TIMEOUT.get(),
            Self::Swap(_) => crate::MAP_CHANGE_TIMEOUT.get(),
            Self::List(KeyListing::Keys { .. } | KeyListing::Size) | Self::Flush { .. } => crate::COMMAND_TIME_MAX,
        }
    }

    /// Executes the command. It lists or counts only the keys in `slots`.
    ///
    /// # Errors
    /// [`Failure`].
    pub(crate) async fn run(
        self,
        executor: &Arc<Executor>,
        database: usize,
        slots: &ListedSlots,
        options: &RequestOptions,
    ) -> Result<Reply, Failure> {
        match self {
            Self::List(listing) => {
                keys::list(listing, &executor.store, &executor.cursors, database, slots, options).await
            }
            Self::Flush { all } => {
                flush::run(&executor.store, (!all).then_some(database), options).await.map(|()| Reply::OK)
            }
            Self::Copy { from, to, database: target, .. } if (database, &from) == (target, &to) => {
                Ok(Reply::error("source and destination objects are the same"))
            }
            Self::Copy { from, to, database: target, replaces } if database == target => {
                execute(executor, Transaction::of(database, Command::Copy { from, to, replaces }), options).await
            }
            Self::Copy { from, to, database: target, replaces } => loop {
                match Box::pin(copy_across(executor, (database, &from), (target, &to), replaces, options)).await {
                    Err(Failure::Aborted { .. }) if Instant::now() < options.deadline => {}
                    result => return result,
                }
            },
            Self::Swap(databases) => {
                names::swap(&executor.store, databases, options).await?;
                for database in databases {
                    executor.recheck_waiters(database, &Span::default());
                }
                Ok(Reply::OK)
            }
        }
    }
}

/// Executes a transaction of one command.
async fn execute(
    executor: &Arc<Executor>,
    transaction: Transaction,
    options: &RequestOptions,
) -> Result<Reply, Failure> {
    Ok(only_reply(executor.execute(transaction, &options.caller).await?))
}

fn only_reply(committed: Option<Committed>) -> Reply {
    committed.and_then(|mut committed| committed.replies.pop()).unwrap_or(Reply::Null)
}

/// Copies a key to another database. The source is locked until the copy is written, which makes that atomic.
///
/// # Errors
/// [`Failure::Aborted`] if nothing was written, and a new attempt may succeed.
async fn copy_across(
    executor: &Arc<Executor>,
    (database, from): (usize, &Bytes),
    (target, to): (usize, &Bytes),
    replaces: bool,
    options: &RequestOptions,
) -> Result<Reply, Failure> {
    let store = &executor.store;
    let source = names::resolve(store, database, options).await?;
    let Some(keyspace) = source.keyspace else { return Ok(Reply::from_bool(false)) };
    options.caller.check_key(source.routes.map(), keyspace, from, false)?;
    let mut guarded = source.guard(options.clone());
    let range = KeyRange { start: from.to_vec(), end: Some(bound_after(from, false)) };
    let mut size_time = Duration::ZERO;
    let (lock, import) = loop {
        let hold = COMMAND_TIMEOUT.get() + size_time;
        // Members of the previous release cannot lock it.
        let lock = match Feature::Barriers.is_in(store.balancer().level()) {
            true => Some(store.lock_range(keyspace, range.clone(), hold, &guarded).await?),
            false => None,
        };
        // The writes in the key's queue wait for the lock.
        let export = Transaction::of(database, Command::Export { key: from.clone() });
        let (row, clock_lead_ms) = match only_reply(executor.read_at_once(export, &options.caller).await?) {
            Reply::Array(ref parts) if let [Reply::Bulk(value), Reply::Int(expires), Reply::Int(lead)] = &parts[..] => {
                (Row { value: value.clone(), expires: *expires as u64 }, *lead)
            }
            Reply::Null => return Ok(Reply::from_bool(false)),
            error => return Ok(error),
        };
        if lock.is_none() || row.value.len() <= QUICK_COPY_BYTES_MAX || !size_time.is_zero() {
            break (lock, Command::Import { key: to.clone(), row, clock_lead_ms, replaces });
        }
        // The lock must outlast the copy, whose size was not known before. A sorted set has each member twice.
        size_time = time_for_size(0, 2 * row.value.len());
        guarded.deadline = Instant::now() + COMMAND_TIMEOUT.get();
    };
    let reply = execute(executor, Transaction::of(target, import), options).await?;
    if let Some(lock) = lock.filter(|_| reply == Reply::from_bool(true))
        && let Err(failure) =
            store.batch(keyspace, &[lock.check()], &source.guard(RequestOptions::within(COMMAND_TIMEOUT.get()))).await
    {
        return Err(Failure::unknown(format!("the key was copied, but may have changed concurrently: {failure}")));
    }
    Ok(reply)
}

fn database_at(number: i64) -> Result<usize, Reply> {
    let number = usize::try_from(number).ok().filter(|number| *number < DATABASES.len());
    number.ok_or_else(|| Reply::error("DB index is out of range"))
}

/// Parses the arguments of COPY with the option `DB`.
fn copy(arguments: &[Bytes]) -> Result<DatabaseCommand, Reply> {
    let mut rest = Arguments::new("COPY", arguments);
    let (from, to) = (rest.key()?, rest.key()?);
    let (mut database, mut replaces) = (None, false);
    while let Some(option) = rest.option() {
        match &option[..] {
            "REPLACE" => replaces = true,
            "DB" if !rest.is_empty() => database = Some(database_at(rest.integer()?)?),
            _ => return Err(syntax_error()),
        }
    }
    Ok(DatabaseCommand::Copy { from, to, database: database.ok_or_else(syntax_error)?, replaces })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::glob::Glob;

    #[test]
    fn invalid_arguments_are_refused() {
        let parse = |line: &str| {
            let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            DatabaseCommand::parse(std::str::from_utf8(&words[0]).unwrap(), &words[1..])
        };
        let pattern = Glob::new(b"a*");
        let expected = DatabaseCommand::List(KeyListing::Scan {
            cursor: 5,
            pattern,
            count: 10_000,
            kind: Some(Bytes::from_static(b"hash")),
        });
        assert_eq!(parse("SCAN 5 match a* COUNT 99999 TYPE hash"), Ok(Some(expected)));
        for (line, error) in [
            ("SCAN x", "ERR invalid cursor"),
            ("SCAN 0 COUNT 0", "ERR syntax error"),
            ("SCAN 0 COUNT", "ERR syntax error"),
            ("SCAN 0 COUNT x", "ERR value is not an integer or out of range"),
            ("FLUSHDB NOW", "ERR syntax error"),
            ("SWAPDB a 0", "ERR invalid first DB index"),
            ("SWAPDB 0 1.5", "ERR invalid second DB index"),
            ("SWAPDB 0 16", "ERR DB index is out of range"),
            ("MOVE k x", "ERR value is not an integer or out of range"),
            ("KEYS", "ERR wrong number of arguments for 'keys' command"),
        ] {
            assert_eq!(parse(line), Err(Reply::Error(error.into())), "{line}");
        }
    }
}
