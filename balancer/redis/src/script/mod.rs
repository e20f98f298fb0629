//! Lua scripts: EVAL, FCALL, their variants, and SCRIPT.
//!
//! A script is a function over a [`RowSet`], like any command. It is evaluated again when it has missed rows or lost a conflict, so it has no
//! effects outside of the rows. `sandbox` runs it, `meter` limits it, and `source` caches its text.

mod binary;
mod convert;
mod function;
mod json;
mod library;
mod meter;
mod native;
mod pattern;
mod random;
mod sandbox;
#[cfg(test)]
mod sandbox_tests;
mod source;

use crate::commands::table::unknown_subcommand;
use crate::resp::arguments::{Arguments, not_an_integer, wrong_argument_count};
use crate::resp::numbers::integer;
use crate::resp::reply::Reply;
use crate::storage::capacity::{Capacity, ROW_STATE_BYTES};
use crate::storage::rows::RowSet;
use bytes::Bytes;
pub(crate) use function::{Libraries, Library};
use meter::{Budget, Stop};
use sandbox::Entry;
use shkv_proto::limits::LARGE_BATCH_OPS_MAX;
pub(crate) use source::{Digest, ScriptCache};
use source::{Script, compile_steps};
use std::sync::Arc;
use std::time::Duration;

/// Size up to which every script compiles quickly.
const FAST_TO_COMPILE_BYTES_MAX: usize = 3_000;
/// Number of rows at which a script is stopped. It could not commit them, even if many were only read in advance.
const ROWS_MAX: usize = LARGE_BATCH_OPS_MAX * 5 / 4;

/// Parses and evaluates one command, given as words. The flag says whether it may write.
type RunCommand = fn(&mut RowSet, &[Bytes], bool) -> Reply;

/// The code that a connection can call.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scripts {
    /// The scripts of the balancer.
    pub(crate) cache: Arc<ScriptCache>,
    /// The libraries of the cluster. The connection reads them before it parses FCALL.
    pub(crate) libraries: Arc<Libraries>,
}

/// What must be done before a command is parsed.
pub(crate) enum Preparation {
    /// Read the libraries.
    Libraries,
    /// Call [`precompile`] with this text on a separate thread.
    Compile(Bytes),
}

impl Preparation {
    /// Returns what a command needs. `words` start with its name.
    pub(crate) fn of(words: &[Bytes], cache: &ScriptCache) -> Option<Self> {
        let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        let text = match words {
            [name, _, _, ..] if is(name, "FCALL") || is(name, "FCALL_RO") => return Some(Self::Libraries),
            [name, text, _, ..] if is(name, "EVAL") || is(name, "EVAL_RO") => text,
            [name, subcommand, text] if is(name, "SCRIPT") && is(subcommand, "LOAD") => text,
            _ => return None,
        };
        let is_slow = text.len() > FAST_TO_COMPILE_BYTES_MAX
            && cache.get(Digest::of(text)).is_none()
            && compile_steps(text) > Budget::INLINE.steps;
        is_slow.then(|| Self::Compile(text.clone()))
    }
}

/// Checks the syntax of a script and adds it to the cache.
///
/// # Errors
/// The script is invalid.
pub(crate) fn precompile(text: &[u8], cache: &ScriptCache) -> Result<(), Reply> {
    load(text, cache).map(drop)
}

/// A parsed EVAL, EVALSHA, FCALL or SCRIPT.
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
    pub(crate) fn parse(name: &str, words: &[Bytes], scripts: &Scripts) -> Result<Option<Self>, Reply> {
        let is_call = matches!(name, "EVAL" | "EVAL_RO" | "EVALSHA" | "EVALSHA_RO" | "FCALL" | "FCALL_RO");
        Ok(Some(match (name, words) {
            (_, [script, key_count, rest @ ..]) if is_call => {
                ScriptCall::parse(name, script, integer(key_count), rest, scripts).map_or_else(Self::Reply, Self::Call)
            }
            ("SCRIPT", [subcommand, rest @ ..]) => Self::Reply(run_subcommand(subcommand, rest, &scripts.cache)),
            _ if is_call || name == "SCRIPT" => return Err(wrong_argument_count(name)),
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
    /// The name of the function, if the script is a library.
    function: Option<Bytes>,
    /// The items of `KEYS`, followed by the items of `ARGV`.
    words: Box<[Bytes]>,
    key_count: usize,
}

impl ScriptCall {
    fn parse(
        name: &str,
        code: &Bytes,
        key_count: Option<i64>,
        words: &[Bytes],
        Scripts { cache, libraries }: &Scripts,
    ) -> Result<Self, Reply> {
        let is_function = name.starts_with("FCALL");
        let invalid = || if is_function { Reply::error("Bad number of keys provided") } else { not_an_integer() };
        let key_count = usize::try_from(key_count.ok_or_else(invalid)?);
        let key_count = key_count.map_err(|_| Reply::error("Number of keys can't be negative"))?;
        let keys = words
            .get(..key_count)
            .ok_or_else(|| Reply::error("Number of keys can't be greater than number of args"))?;
        let function = is_function.then(|| code.clone());
        let (no_writes, script) = if is_function {
            let library = libraries.of_function(code).ok_or_else(|| Reply::error("Function not found"))?;
            (Some(library.is_read_only(code)), library.script.clone())
        } else {
            let script = if name.starts_with("EVALSHA") { find(code, cache)? } else { load(code, cache)? };
            (script.no_writes, script)
        };
        let is_read_only = name.ends_with("_RO");
        if is_read_only && no_writes == Some(false) {
            return Err(Reply::error("Can not execute a script with write flag using *_ro command."));
        }
        let keys = keys.chunks(1).filter_map(|key| Arguments::new(name, key).key().ok()).collect();
        Ok(Self {
            keys,
            writes: !is_read_only && no_writes != Some(true),
            script,
            function,
            words: words.into(),
            key_count,
        })
    }

    /// Returns what identifies the code that is called.
    pub(crate) fn id(&self) -> Digest {
        self.function.as_ref().map_or(self.script.digest, |name| Digest::of(name))
    }

    /// Evaluates the script.
    ///
    /// A script that exceeds its budget raises `rows.needed_capacity`, or sets `rows.abort` if no capacity has more. It
    /// does neither while `rows.is_incomplete()`: absent rows may be the reason why it does not end.
    pub(crate) fn run(&self, rows: &mut RowSet, run_command: RunCommand) -> Reply {
        let (keys, arguments) = self.words.split_at(self.key_count);
        let budget = Budget::of(rows.capacity);
        let entry = self.function.as_deref().map_or(Entry::Script, Entry::Function);
        let input = sandbox::Input { script: &self.script, entry, keys, arguments, seed: rows.next_seed(), budget };
        rows.script_runs += 1;
        let commands = Box::new(Commands { rows: std::mem::take(rows), run_command, may_write: self.writes });
        let (result, commands) = sandbox::evaluate(&input, commands);
        *rows = commands.rows;
        let stop = match result {
            Ok(reply) => return reply,
            Err(stop) => stop,
        };
        let limit = match stop {
            Stop::Time => format!("{:.1?}", budget.time + rows.time_for_size()),
            Stop::Memory => format!("{} MiB of memory", budget.memory_bytes >> 20),
        };
        let text = format!("the script needs more than {limit}; it was stopped, and nothing was written");
        match rows.capacity.next().filter(|_| stop == Stop::Memory || rows.capacity == Capacity::Inline) {
            _ if rows.is_incomplete() || rows.abort.is_some() => {}
            Some(next) => rows.needed_capacity = next,
            None => rows.abort = Some(text.clone()),
        }
        Reply::error(text)
    }
}

/// Executes the commands of a script on rows.
struct Commands {
    rows: RowSet,
    run_command: RunCommand,
    may_write: bool,
}

impl sandbox::Host for Commands {
    fn run(&mut self, words: &[Bytes]) -> Reply {
        if self.rows.states.len() > ROWS_MAX {
            let text = format!(
                "the script uses more than {LARGE_BATCH_OPS_MAX} keys; it was stopped, and nothing was written"
            );
            return Reply::error(self.rows.abort.insert(text));
        }
        match (self.run_command)(&mut self.rows, words, self.may_write) {
            Reply::Error(text) if text.starts_with("ERR wrong number of arguments") => {
                Reply::error("Wrong number of args calling Redis command from script")
            }
            reply => reply,
        }
    }

    fn added_bytes(&self) -> usize {
        self.rows.added_bytes + self.rows.message_bytes + self.rows.states.len() * ROW_STATE_BYTES
    }

    fn extra_time(&self) -> Duration {
        match self.rows.capacity {
            Capacity::Inline => Duration::ZERO,
            Capacity::Thread | Capacity::Large => self.rows.time_for_size(),
        }
    }

    fn count_work(&mut self, steps: u64, time: Duration) {
        self.rows.script_steps += steps;
        // A nanosecond counts as a byte, so that many short scripts together also end a round.
        self.rows.processed_bytes += time.as_nanos() as usize;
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
        match ScriptCommand::parse(words[0], &arguments, &Scripts::default()) {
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
        assert!(rows.needed_capacity == Capacity::Inline && rows.abort.is_none());
        rows.load("a".into(), None);
        rows.reset();
        run(&words, &mut rows);
        assert!(rows.needed_capacity == Capacity::Thread && rows.abort.is_none());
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
            rows.capacity = Capacity::Thread; // the inline budget may be too short on a busy machine
            let reply = run(words, &mut rows);
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with(start)), "{words:?}: {reply:?}");
        }
    }
}
