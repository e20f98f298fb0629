//! Lua scripts: EVAL, its variants, and SCRIPT.
//!
//! A script is a function over a [`RowSet`], like any command. It is evaluated again when it has missed rows or lost a conflict, so it has no
//! effects outside of the rows. `sandbox` runs it, `meter` limits it, and `source` caches its text.

mod binary;
mod convert;
mod json;
mod library;
mod meter;
mod native;
mod pattern;
mod sandbox;
#[cfg(test)]
mod sandbox_tests;
mod source;

use crate::commands::table::unknown_subcommand;
use crate::resp::arguments::{Arguments, not_an_integer, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use meter::{Budget, Stop};
pub(crate) use source::ScriptCache;
use source::{Digest, Script};
use std::sync::Arc;
use tokio::time::Instant;

/// Parses and evaluates one command, given as words. The flag says whether it may write.
type RunCommand = fn(&mut RowSet, &[Bytes], bool) -> Reply;

/// A parsed EVAL, EVALSHA or SCRIPT.
pub(crate) enum ScriptCommand {
    /// A script to evaluate.
    Call(ScriptCall),
    /// The reply to a command that needs no rows. An error here does not abort a transaction.
    Reply(Reply),
}

impl ScriptCommand {
    /// Parses the arguments of the command `name`, which is in upper case. Returns `None` if it is another kind of command.
    ///
    /// Changes of the cache take effect at once, so the next command of a pipeline or a transaction finds a script that this one has loaded.
    ///
    /// # Errors
    /// The number of arguments is wrong.
    pub(crate) fn parse(name: &str, words: &[Bytes], cache: &ScriptCache) -> Result<Option<Self>, Reply> {
        Ok(Some(match (name, words) {
            ("EVAL" | "EVAL_RO" | "EVALSHA" | "EVALSHA_RO", [script, key_count, rest @ ..]) => {
                ScriptCall::parse(name, script, integer(key_count), rest, cache).map_or_else(Self::Reply, Self::Call)
            }
            ("SCRIPT", [subcommand, rest @ ..]) => Self::Reply(run_subcommand(subcommand, rest, cache)),
            ("EVAL" | "EVAL_RO" | "EVALSHA" | "EVALSHA_RO" | "SCRIPT", _) => return Err(wrong_argument_count(name)),
            _ => return Ok(None),
        }))
    }
}

/// Executes SCRIPT.
fn run_subcommand(subcommand: &[u8], words: &[Bytes], cache: &ScriptCache) -> Reply {
    let is_mode = |word: &Bytes| word.eq_ignore_ascii_case(b"SYNC") || word.eq_ignore_ascii_case(b"ASYNC");
    match (&subcommand.to_ascii_uppercase()[..], words) {
        (b"LOAD", [text]) => {
            load(text, cache).map_or_else(|error| error, |script| Reply::Bulk(script.digest.to_string().into()))
        }
        (b"EXISTS", [_, ..]) => {
            Reply::Array(words.iter().map(|name| Reply::from_bool(find(name, cache).is_ok())).collect())
        }
        (b"FLUSH", [] | [_]) if words.iter().all(is_mode) => {
            cache.clear();
            Reply::OK
        }
        (b"FLUSH", _) => Reply::error("SCRIPT FLUSH only support SYNC|ASYNC option"),
        // A script is stopped when its budget is used up.
        (b"KILL", []) => Reply::Error("NOTBUSY No scripts in execution right now.".into()),
        (b"LOAD" | b"EXISTS" | b"KILL", _) => wrong_argument_count(&format!("script|{}", subcommand.escape_ascii())),
        _ => unknown_subcommand("SCRIPT", subcommand),
    }
}

/// Returns the script with this text, and adds it to the cache if it compiles.
fn load(text: &[u8], cache: &ScriptCache) -> Result<Arc<Script>, Reply> {
    let script = Script::new(text)?;
    if let Some(cached) = cache.get(script.digest) {
        // SHA-1 has collisions.
        return if *cached == script {
            Ok(cached)
        } else {
            Err(Reply::error("another script has the same SHA-1 digest"))
        };
    }
    sandbox::compile(&script)?;
    let script = Arc::new(script);
    cache.insert(&script);
    Ok(script)
}

fn find(name: &[u8], cache: &ScriptCache) -> Result<Arc<Script>, Reply> {
    let script = Digest::parse(name).and_then(|digest| cache.get(digest));
    script.ok_or_else(|| Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()))
}

/// A call of a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScriptCall {
    /// The declared keys that are valid; libraries declare an empty key for one that they do not use. The executor reads them before the
    /// first evaluation.
    pub(crate) keys: Vec<Bytes>,
    /// Whether the script may write.
    pub(crate) writes: bool,
    script: Arc<Script>,
    /// The items of `KEYS`, followed by the items of `ARGV`.
    words: Box<[Bytes]>,
    key_count: usize,
}

impl ScriptCall {
    fn parse(
        name: &str,
        script: &[u8],
        key_count: Option<i64>,
        words: &[Bytes],
        cache: &ScriptCache,
    ) -> Result<Self, Reply> {
        let key_count = usize::try_from(key_count.ok_or_else(not_an_integer)?);
        let key_count = key_count.map_err(|_| Reply::error("Number of keys can't be negative"))?;
        let keys = words
            .get(..key_count)
            .ok_or_else(|| Reply::error("Number of keys can't be greater than number of args"))?;
        let script = if name.starts_with("EVALSHA") { find(script, cache)? } else { load(script, cache)? };
        let is_read_only = name.ends_with("_RO");
        if is_read_only && script.no_writes == Some(false) {
            return Err(Reply::error("Can not execute a script with write flag using *_ro command."));
        }
        let keys = keys.chunks(1).filter_map(|key| Arguments::new(name, key).key().ok()).collect();
        Ok(Self {
            keys,
            writes: !is_read_only && script.no_writes != Some(true),
            script,
            words: words.into(),
            key_count,
        })
    }

    /// Evaluates the script.
    ///
    /// A script that exceeds [`Budget::INLINE`] sets `rows.needs_own_thread`, and one that exceeds [`Budget::LARGE`] sets `rows.abort`. It
    /// sets neither while `rows.is_incomplete()`: absent rows may be the reason why it does not end.
    #[expect(clippy::disallowed_methods, reason = "reads the clock: counts the work of the script")]
    pub(crate) fn run(&self, rows: &mut RowSet, run_command: RunCommand) -> Reply {
        let (keys, arguments) = self.words.split_at(self.key_count);
        let budget = if rows.is_on_own_thread { Budget::LARGE } else { Budget::INLINE };
        let input = sandbox::Input { script: &self.script, keys, arguments, seed: rows.next_seed(), budget };
        let began = Instant::now();
        let result = sandbox::evaluate(&input, &mut Commands { rows, run_command, may_write: self.writes });
        // A nanosecond counts as a byte, so that many short scripts together also move to a separate thread.
        rows.processed_bytes += began.elapsed().as_nanos() as usize;
        let stop = match result {
            Ok(reply) => return reply,
            Err(stop) => stop,
        };
        let limit = match stop {
            Stop::Time => format!("{:?}", budget.time),
            Stop::Memory => format!("{} MiB of memory", budget.memory_bytes >> 20),
        };
        let text = format!("the script needs more than {limit}; it was stopped, and nothing was written");
        match (rows.is_incomplete(), rows.is_on_own_thread) {
            (true, _) => {}
            (false, false) => rows.needs_own_thread = true,
            (false, true) => rows.abort = Some(text.clone()),
        }
        Reply::error(text)
    }
}

/// Executes the commands of a script on rows.
struct Commands<'a> {
    rows: &'a mut RowSet,
    run_command: RunCommand,
    may_write: bool,
}

impl sandbox::Host for Commands<'_> {
    fn run(&mut self, words: &[Bytes]) -> Reply {
        match (self.run_command)(self.rows, words, self.may_write) {
            Reply::Error(text) if text.starts_with("ERR wrong number of arguments") => {
                Reply::error("Wrong number of args calling Redis command from script")
            }
            reply => reply,
        }
    }

    fn added_bytes(&self) -> usize {
        self.rows.added_bytes
    }

    fn is_speculative(&self) -> bool {
        self.rows.is_incomplete()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command::Command;

    fn run(words: &[&'static str], rows: &mut RowSet) -> Reply {
        let arguments: Vec<Bytes> = words[1..].iter().map(|&word| word.into()).collect();
        match ScriptCommand::parse(words[0], &arguments, &ScriptCache::default()) {
            Ok(Some(ScriptCommand::Call(call))) => rows.run(&Command::Script(call)),
            Ok(Some(ScriptCommand::Reply(reply))) | Err(reply) => reply,
            Ok(None) => panic!("{words:?} is unknown"),
        }
    }

    #[test]
    fn budget_counts_only_when_no_row_is_missing() {
        let words = ["EVAL", "while redis.call('EXISTS', 'a') == 0 do end", "0"];
        let mut rows = RowSet::default();
        rows.row(&"a".into());
        run(&words, &mut rows);
        assert!(!rows.needs_own_thread && rows.abort.is_none());
        rows.load("a".into(), None);
        rows.reset();
        run(&words, &mut rows);
        assert!(rows.needs_own_thread && rows.abort.is_none());
    }

    #[test]
    fn time_of_a_script_counts_as_work() {
        let mut rows = RowSet::default();
        run(&["EVAL", "for i = 1, 2e5 do end", "0"], &mut rows);
        assert!(rows.processed_bytes > 20_000, "{}", rows.processed_bytes);
    }

    #[test]
    fn values_that_commands_create_count_as_memory() {
        let mut rows = RowSet::default();
        run(&["EVAL", "for i = 1, 9 do redis.call('SETBIT', i, 2^27 - 1, 1) end", "0"], &mut rows);
        assert_eq!(rows.added_bytes, 16 << 20);
    }

    #[test]
    fn invalid_calls_are_refused() {
        for (words, start) in [
            (&["EVAL", "return 1"][..], "ERR wrong number of arguments for 'eval' command"),
            (&["EVAL", "return 1", "x"], "ERR value is not an integer"),
            (&["EVAL", "#!lua", "0"], "ERR Invalid script shebang"),
            (&["EVAL", "#!lua flags=x\n", "0"], "ERR Unexpected flag in script shebang: x"),
            (&["EVAL_RO", "#!lua\n", "0"], "ERR Can not execute a script with write flag"),
            (&["EVAL", "#!lua flags=no-writes\nredis.call('DEL', 'a')", "0"], "ERR Write commands are not allowed"),
            (&["EVAL", "redis.call('EVAL', '', 0)", "0"], "ERR This Redis command is not allowed from script"),
            (&["EVAL", "redis.call('GET')", "0"], "ERR Wrong number of args calling Redis command from script"),
            (&["SCRIPT", "LOAD", "return ("], "ERR Error compiling script"),
            (&["SCRIPT", "load"], "ERR wrong number of arguments for 'script|load' command"),
        ] {
            let mut rows = RowSet::default();
            rows.is_on_own_thread = true; // the inline budget may be too short on a busy machine
            let reply = run(words, &mut rows);
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with(start)), "{words:?}: {reply:?}");
        }
    }
}
