//! The table of commands, for COMMAND and for checking the number of arguments; and errors for unsupported commands. Pure.

use crate::resp::reply::Reply;
use bytes::Bytes;
use std::sync::LazyLock;

/// Description of a command.
struct CommandSpec {
    name: &'static str,
    /// Number of words including the name; if negative, the minimum.
    arity: i64,
    flags: &'static [&'static str],
    /// Positions of the keys: first, last (negative counts from the end), and step.
    keys: (i64, i64, i64),
}

const READ: &[&str] = &["readonly", "fast"];
const SLOW_READ: &[&str] = &["readonly"];
const WRITE: &[&str] = &["write", "denyoom", "fast"];
const SLOW_WRITE: &[&str] = &["write", "denyoom"];
const REMOVE: &[&str] = &["write", "fast"];
const SLOW_REMOVE: &[&str] = &["write"];
// Flags of commands whose keys follow a key count.
const NUMBERED_READ: &[&str] = &["readonly", "movablekeys"];
const NUMBERED_WRITE: &[&str] = &["write", "denyoom", "movablekeys"];
const NUMBERED_REMOVE: &[&str] = &["write", "movablekeys"];
const SCRIPT: &[&str] = &["noscript", "movablekeys"];
const OTHER: &[&str] = &["loading", "stale", "fast"];
const PUBSUB: &[&str] = &["pubsub", "loading", "stale"];
const NO_KEYS: (i64, i64, i64) = (0, 0, 0);
const ONE: (i64, i64, i64) = (1, 1, 1);
const TWO: (i64, i64, i64) = (1, 2, 1);
const ALL: (i64, i64, i64) = (1, -1, 1);
const PAIRS: (i64, i64, i64) = (1, -1, 2);

const fn spec(name: &'static str, arity: i64, flags: &'static [&'static str], keys: (i64, i64, i64)) -> CommandSpec {
    CommandSpec { name, arity, flags, keys }
}

/// All commands, sorted by name.
const COMMANDS: &[CommandSpec] = &[
    spec("acl", -2, OTHER, NO_KEYS),
    spec("append", 3, WRITE, ONE),
    spec("asking", 1, OTHER, NO_KEYS),
    spec("auth", -2, OTHER, NO_KEYS),
    spec("bitcount", -2, SLOW_READ, ONE),
    spec("bitfield", -2, SLOW_WRITE, ONE),
    spec("bitfield_ro", -2, READ, ONE),
    spec("bitop", -4, SLOW_WRITE, (2, -1, 1)),
    spec("bitpos", -3, SLOW_READ, ONE),
    spec("blmove", 6, SLOW_WRITE, TWO),
    spec("blmpop", -5, NUMBERED_REMOVE, NO_KEYS),
    spec("blpop", -3, REMOVE, (1, -2, 1)),
    spec("brpop", -3, REMOVE, (1, -2, 1)),
    spec("brpoplpush", 4, SLOW_WRITE, TWO),
    spec("bzmpop", -5, NUMBERED_REMOVE, NO_KEYS),
    spec("bzpopmax", -3, REMOVE, (1, -2, 1)),
    spec("bzpopmin", -3, REMOVE, (1, -2, 1)),
    spec("client", -2, OTHER, NO_KEYS),
    spec("cluster", -2, OTHER, NO_KEYS),
    spec("command", -1, OTHER, NO_KEYS),
    spec("config", -2, OTHER, NO_KEYS),
    spec("copy", -3, WRITE, TWO),
    spec("dbsize", 1, SLOW_READ, NO_KEYS),
    spec("decr", 2, WRITE, ONE),
    spec("decrby", 3, WRITE, ONE),
    spec("del", -2, REMOVE, ALL),
    spec("delex", -2, REMOVE, ONE),
    spec("delifeq", 3, REMOVE, ONE),
    spec("discard", 1, OTHER, NO_KEYS),
    spec("dump", 2, SLOW_READ, ONE),
    spec("echo", 2, OTHER, NO_KEYS),
    spec("eval", -3, SCRIPT, NO_KEYS),
    spec("eval_ro", -3, NUMBERED_READ, NO_KEYS),
    spec("evalsha", -3, SCRIPT, NO_KEYS),
    spec("evalsha_ro", -3, NUMBERED_READ, NO_KEYS),
    spec("exec", 1, OTHER, NO_KEYS),
    spec("exists", -2, READ, ALL),
    spec("expire", -3, REMOVE, ONE),
    spec("expireat", -3, REMOVE, ONE),
    spec("expiretime", 2, READ, ONE),
    spec("fcall", -3, SCRIPT, NO_KEYS),
    spec("fcall_ro", -3, NUMBERED_READ, NO_KEYS),
    spec("flushall", -1, &["write"], NO_KEYS),
    spec("flushdb", -1, &["write"], NO_KEYS),
    spec("function", -2, OTHER, NO_KEYS),
    spec("geoadd", -5, SLOW_WRITE, ONE),
    spec("geodist", -4, SLOW_READ, ONE),
    spec("geohash", -2, SLOW_READ, ONE),
    spec("geopos", -2, SLOW_READ, ONE),
    spec("georadius", -6, NUMBERED_WRITE, ONE),
    spec("georadius_ro", -6, SLOW_READ, ONE),
    spec("georadiusbymember", -5, NUMBERED_WRITE, ONE),
    spec("georadiusbymember_ro", -5, SLOW_READ, ONE),
    spec("geosearch", -7, SLOW_READ, ONE),
    spec("geosearchstore", -8, SLOW_WRITE, TWO),
    spec("get", 2, READ, ONE),
    spec("getbit", 3, READ, ONE),
    spec("getdel", 2, REMOVE, ONE),
    spec("getex", -2, REMOVE, ONE),
    spec("getrange", 4, SLOW_READ, ONE),
    spec("getset", 3, WRITE, ONE),
    spec("hdel", -3, REMOVE, ONE),
    spec("hello", -1, OTHER, NO_KEYS),
    spec("hexists", 3, READ, ONE),
    spec("hexpire", -6, REMOVE, ONE),
    spec("hexpireat", -6, REMOVE, ONE),
    spec("hexpiretime", -5, READ, ONE),
    spec("hget", 3, READ, ONE),
    spec("hgetall", 2, SLOW_READ, ONE),
    spec("hgetdel", -5, REMOVE, ONE),
    spec("hgetex", -5, REMOVE, ONE),
    spec("hincrby", 4, WRITE, ONE),
    spec("hincrbyfloat", 4, WRITE, ONE),
    spec("hkeys", 2, SLOW_READ, ONE),
    spec("hlen", 2, READ, ONE),
    spec("hmget", -3, READ, ONE),
    spec("hmset", -4, WRITE, ONE),
    spec("hpersist", -5, REMOVE, ONE),
    spec("hpexpire", -6, REMOVE, ONE),
    spec("hpexpireat", -6, REMOVE, ONE),
    spec("hpexpiretime", -5, READ, ONE),
    spec("hpttl", -5, READ, ONE),
    spec("hrandfield", -2, SLOW_READ, ONE),
    spec("hscan", -3, SLOW_READ, ONE),
    spec("hset", -4, WRITE, ONE),
    spec("hsetex", -6, WRITE, ONE),
    spec("hsetnx", 4, WRITE, ONE),
    spec("hstrlen", 3, READ, ONE),
    spec("httl", -5, READ, ONE),
    spec("hvals", 2, SLOW_READ, ONE),
    spec("incr", 2, WRITE, ONE),
    spec("incrby", 3, WRITE, ONE),
    spec("incrbyfloat", 3, WRITE, ONE),
    spec("info", -1, OTHER, NO_KEYS),
    spec("keys", 2, SLOW_READ, NO_KEYS),
    spec("lastsave", 1, OTHER, NO_KEYS),
    spec("latency", -2, OTHER, NO_KEYS),
    spec("lcs", -3, SLOW_READ, TWO),
    spec("lindex", 3, SLOW_READ, ONE),
    spec("linsert", 5, SLOW_WRITE, ONE),
    spec("llen", 2, READ, ONE),
    spec("lmove", 5, SLOW_WRITE, TWO),
    spec("lmpop", -4, NUMBERED_REMOVE, NO_KEYS),
    spec("lpop", -2, REMOVE, ONE),
    spec("lpos", -3, SLOW_READ, ONE),
    spec("lpush", -3, WRITE, ONE),
    spec("lpushx", -3, WRITE, ONE),
    spec("lrange", 4, SLOW_READ, ONE),
    spec("lrem", 4, SLOW_REMOVE, ONE),
    spec("lset", 4, SLOW_WRITE, ONE),
    spec("ltrim", 4, SLOW_REMOVE, ONE),
    spec("memory", -2, SLOW_READ, (2, 2, 1)),
    spec("mget", -2, READ, ALL),
    spec("move", 3, REMOVE, ONE),
    spec("mset", -3, WRITE, PAIRS),
    spec("msetnx", -3, WRITE, PAIRS),
    spec("multi", 1, OTHER, NO_KEYS),
    spec("object", -2, SLOW_READ, (2, 2, 1)),
    spec("persist", 2, REMOVE, ONE),
    spec("pexpire", -3, REMOVE, ONE),
    spec("pexpireat", -3, REMOVE, ONE),
    spec("pexpiretime", 2, READ, ONE),
    spec("pfadd", -2, WRITE, ONE),
    spec("pfcount", -2, SLOW_READ, ALL),
    spec("pfmerge", -2, SLOW_WRITE, ALL),
    spec("ping", -1, OTHER, NO_KEYS),
    spec("psetex", 4, WRITE, ONE),
    spec("psubscribe", -2, PUBSUB, NO_KEYS),
    spec("pttl", 2, READ, ONE),
    spec("publish", 3, PUBSUB, NO_KEYS),
    spec("pubsub", -2, PUBSUB, NO_KEYS),
    spec("punsubscribe", -1, PUBSUB, NO_KEYS),
    spec("quit", -1, OTHER, NO_KEYS),
    spec("randomkey", 1, SLOW_READ, NO_KEYS),
    spec("readonly", 1, OTHER, NO_KEYS),
    spec("readwrite", 1, OTHER, NO_KEYS),
    spec("rename", 3, WRITE, TWO),
    spec("renamenx", 3, WRITE, TWO),
    spec("reset", 1, OTHER, NO_KEYS),
    spec("restore", -4, SLOW_WRITE, ONE),
    spec("role", 1, OTHER, NO_KEYS),
    spec("rpop", -2, REMOVE, ONE),
    spec("rpoplpush", 3, SLOW_WRITE, TWO),
    spec("rpush", -3, WRITE, ONE),
    spec("rpushx", -3, WRITE, ONE),
    spec("sadd", -3, WRITE, ONE),
    spec("scan", -2, SLOW_READ, NO_KEYS),
    spec("scard", 2, READ, ONE),
    spec("script", -2, OTHER, NO_KEYS),
    spec("sdiff", -2, SLOW_READ, ALL),
    spec("sdiffstore", -3, SLOW_WRITE, ALL),
    spec("select", 2, OTHER, NO_KEYS),
    spec("set", -3, WRITE, ONE),
    spec("setbit", 4, SLOW_WRITE, ONE),
    spec("setex", 4, WRITE, ONE),
    spec("setnx", 3, WRITE, ONE),
    spec("setrange", 4, WRITE, ONE),
    spec("sinter", -2, SLOW_READ, ALL),
    spec("sintercard", -3, NUMBERED_READ, NO_KEYS),
    spec("sinterstore", -3, SLOW_WRITE, ALL),
    spec("sismember", 3, READ, ONE),
    spec("slowlog", -2, OTHER, NO_KEYS),
    spec("smembers", 2, SLOW_READ, ONE),
    spec("smismember", -3, READ, ONE),
    spec("smove", 4, REMOVE, TWO),
    spec("sort", -2, NUMBERED_WRITE, ONE),
    spec("sort_ro", -2, NUMBERED_READ, ONE),
    spec("spop", -2, REMOVE, ONE),
    spec("spublish", 3, PUBSUB, NO_KEYS),
    spec("srandmember", -2, SLOW_READ, ONE),
    spec("srem", -3, REMOVE, ONE),
    spec("sscan", -3, SLOW_READ, ONE),
    spec("ssubscribe", -2, PUBSUB, NO_KEYS),
    spec("strlen", 2, READ, ONE),
    spec("subscribe", -2, PUBSUB, NO_KEYS),
    spec("substr", 4, SLOW_READ, ONE),
    spec("sunion", -2, SLOW_READ, ALL),
    spec("sunionstore", -3, SLOW_WRITE, ALL),
    spec("sunsubscribe", -1, PUBSUB, NO_KEYS),
    spec("swapdb", 3, REMOVE, NO_KEYS),
    spec("time", 1, OTHER, NO_KEYS),
    spec("touch", -2, READ, ALL),
    spec("ttl", 2, READ, ONE),
    spec("type", 2, READ, ONE),
    spec("unlink", -2, REMOVE, ALL),
    spec("unsubscribe", -1, PUBSUB, NO_KEYS),
    spec("unwatch", 1, OTHER, NO_KEYS),
    spec("wait", 3, OTHER, NO_KEYS),
    spec("waitaof", 4, OTHER, NO_KEYS),
    spec("watch", -2, OTHER, ALL),
    spec("xack", -4, REMOVE, ONE),
    spec("xadd", -5, WRITE, ONE),
    spec("xautoclaim", -6, REMOVE, ONE),
    spec("xclaim", -6, REMOVE, ONE),
    spec("xdel", -3, REMOVE, ONE),
    spec("xgroup", -2, SLOW_WRITE, (2, 2, 1)),
    spec("xinfo", -2, SLOW_READ, (2, 2, 1)),
    spec("xlen", 2, READ, ONE),
    spec("xpending", -3, SLOW_READ, ONE),
    spec("xrange", -4, SLOW_READ, ONE),
    spec("xread", -4, NUMBERED_READ, NO_KEYS),
    spec("xreadgroup", -7, NUMBERED_REMOVE, NO_KEYS),
    spec("xrevrange", -4, SLOW_READ, ONE),
    spec("xsetid", -3, WRITE, ONE),
    spec("xtrim", -4, SLOW_REMOVE, ONE),
    spec("zadd", -4, WRITE, ONE),
    spec("zcard", 2, READ, ONE),
    spec("zcount", 4, READ, ONE),
    spec("zdiff", -3, NUMBERED_READ, NO_KEYS),
    spec("zdiffstore", -4, NUMBERED_WRITE, ONE),
    spec("zincrby", 4, WRITE, ONE),
    spec("zinter", -3, NUMBERED_READ, NO_KEYS),
    spec("zintercard", -3, NUMBERED_READ, NO_KEYS),
    spec("zinterstore", -4, NUMBERED_WRITE, ONE),
    spec("zlexcount", 4, READ, ONE),
    spec("zmpop", -4, NUMBERED_REMOVE, NO_KEYS),
    spec("zmscore", -3, READ, ONE),
    spec("zpopmax", -2, REMOVE, ONE),
    spec("zpopmin", -2, REMOVE, ONE),
    spec("zrandmember", -2, SLOW_READ, ONE),
    spec("zrange", -4, SLOW_READ, ONE),
    spec("zrangebylex", -4, SLOW_READ, ONE),
    spec("zrangebyscore", -4, SLOW_READ, ONE),
    spec("zrangestore", -5, SLOW_WRITE, TWO),
    spec("zrank", -3, READ, ONE),
    spec("zrem", -3, REMOVE, ONE),
    spec("zremrangebylex", 4, SLOW_REMOVE, ONE),
    spec("zremrangebyrank", 4, SLOW_REMOVE, ONE),
    spec("zremrangebyscore", 4, SLOW_REMOVE, ONE),
    spec("zrevrange", -4, SLOW_READ, ONE),
    spec("zrevrangebylex", -4, SLOW_READ, ONE),
    spec("zrevrangebyscore", -4, SLOW_READ, ONE),
    spec("zrevrank", -3, READ, ONE),
    spec("zscan", -3, SLOW_READ, ONE),
    spec("zscore", 3, READ, ONE),
    spec("zunion", -3, NUMBERED_READ, NO_KEYS),
    spec("zunionstore", -4, NUMBERED_WRITE, ONE),
];

/// Number of slots of [`BY_NAME`]. Most are empty, so a search ends early.
const SLOTS: usize = (4 * COMMANDS.len()).next_power_of_two();
/// Number of bytes of a name that determine its slot.
const HASHED_BYTES_MAX: usize = 16;

/// A hash table of the commands, with linear probing. Every request is looked up in it.
static BY_NAME: LazyLock<[Option<CommandId>; SLOTS]> = LazyLock::new(|| {
    let mut slots = [None; SLOTS];
    for command in CommandId::all() {
        let free = slots_of(command.name().as_bytes()).find(|slot| slots[*slot].is_none());
        slots[free.expect("there are more slots than commands")] = Some(command);
    }
    slots
});

/// Returns the slots in which a name is searched, whatever its case.
fn slots_of(name: &[u8]) -> impl Iterator<Item = usize> {
    let letters = name.iter().take(HASHED_BYTES_MAX).map(u8::to_ascii_lowercase);
    let first = letters.fold(0, |hash, letter| (hash * 31 + usize::from(letter)) % SLOTS);
    (first..first + SLOTS).map(|slot| slot % SLOTS)
}

/// The position of a command in the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CommandId(u16);

impl CommandId {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..COMMANDS.len() as u16).map(Self)
    }

    /// Returns the command with a name in any case.
    pub(crate) fn find(name: &[u8]) -> Option<Self> {
        let mut candidates = slots_of(name).map_while(|slot| BY_NAME[slot]);
        candidates.find(|command| name.eq_ignore_ascii_case(command.name().as_bytes()))
    }

    pub(crate) fn index(self) -> usize {
        self.0.into()
    }

    /// Returns the name in lower case.
    pub(crate) fn name(self) -> &'static str {
        COMMANDS[self.index()].name
    }

    pub(crate) fn arity(self) -> Arity {
        Arity(COMMANDS[self.index()].arity)
    }
}

/// The number of words that a command accepts, including its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Arity(i64);

impl Arity {
    /// Returns whether the command accepts this number of arguments.
    pub(crate) fn fits(self, arguments: usize) -> bool {
        let words = arguments as i64 + 1;
        if self.0 < 0 { words >= -self.0 } else { words == self.0 }
    }
}

/// Returns the arity of a command that has keys among its arguments. `name` is in upper case. Returns `None` for commands without keys and
/// for unknown commands.
pub(crate) fn arity(name: &str) -> Option<Arity> {
    let CommandSpec { arity, flags, keys, .. } = &COMMANDS[CommandId::find(name.as_bytes())?.index()];
    (*keys != NO_KEYS || flags.contains(&"movablekeys")).then_some(Arity(*arity))
}

/// Returns whether a command exists.
pub(crate) fn is_known(name: &str) -> bool {
    CommandId::find(name.as_bytes()).is_some()
}

/// Maximum number of bytes that an error message quotes of each word. Once the message is longer than this, it quotes no more arguments.
const SHOWN_BYTES_MAX: usize = 128;

/// Returns the error for an unknown command. It starts like the error of Redis, because clients match the text.
pub(crate) fn unknown_command(name: &[u8], arguments: &[Bytes]) -> Reply {
    let mut text = format!("unknown command '{}', with args beginning with: ", shown(name));
    for argument in arguments {
        if text.len() > SHOWN_BYTES_MAX {
            break;
        }
        text.push_str(&format!("'{}' ", shown(argument)));
    }
    Reply::error(text)
}

/// Returns the start of a client's word, for an error.
pub(crate) fn shown(word: &[u8]) -> String {
    word[..word.len().min(SHOWN_BYTES_MAX)].escape_ascii().to_string()
}

/// Returns the reply to COMMAND.
pub(crate) fn command(arguments: &[Bytes]) -> Reply {
    let Some((first, names)) = arguments.split_first() else {
        return Reply::Array(COMMANDS.iter().map(command_info).collect());
    };
    let found = |name: &Bytes| COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()));
    match &first.to_ascii_uppercase()[..] {
        b"COUNT" if names.is_empty() => Reply::Int(COMMANDS.len() as i64),
        b"LIST" if names.is_empty() => Reply::Array(COMMANDS.iter().map(|spec| Reply::text(spec.name)).collect()),
        b"INFO" if names.is_empty() => Reply::Array(COMMANDS.iter().map(command_info).collect()),
        b"INFO" => Reply::Array(names.iter().map(|name| found(name).map_or(Reply::NullArray, command_info)).collect()),
        _ => unknown_subcommand("COMMAND", first),
    }
}

/// Returns the error for an unknown subcommand.
pub(crate) fn unknown_subcommand(name: &str, subcommand: &[u8]) -> Reply {
    let shown = shown(subcommand);
    Reply::error(format_args!("unknown subcommand '{shown}' of {name}"))
}

fn command_info(spec: &CommandSpec) -> Reply {
    let (first, last, step) = spec.keys;
    let flags = spec.flags.iter().map(|flag| Reply::Simple(flag)).collect();
    let numbers = [first, last, step].map(Reply::Int);
    let start = [Reply::text(spec.name), Reply::Int(spec.arity), Reply::Array(flags)];
    // Categories, hints, key specifications and subcommands are not provided.
    let rest = std::iter::repeat_n(Reply::Array(vec![]), 4);
    Reply::Array(start.into_iter().chain(numbers).chain(rest).collect())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::blocking::BlockingCommand;
    use super::super::command::Command;
    use super::super::databases::DatabaseCommand;
    use super::*;
    use crate::resp::arguments::wrong_argument_count;
    use shkv_proto::message::Effect;

    #[test]
    fn command_table_matches_the_parsers() {
        assert!(COMMANDS.is_sorted_by_key(|spec| spec.name));
        assert!(CommandId::all().all(|id| CommandId::find(id.name().to_uppercase().as_bytes()) == Some(id)));
        let mut count = 0;
        for CommandSpec { name, arity, keys, flags } in COMMANDS {
            let name = name.to_uppercase();
            let words = |count: i64| vec![Bytes::from_static(b"1"); count as usize];
            let parse = |count: i64| {
                let command = Command::parse(&name, &words(count)).map(|command| command.is_some());
                let command =
                    command.and_then(|found| Ok(found || BlockingCommand::parse(&name, &words(count))?.is_some()));
                command.and_then(|found| Ok(found || DatabaseCommand::parse(&name, &words(count))?.is_some()))
            };
            if parse(arity.abs() - 1) == Ok(false) || *flags == PUBSUB {
                continue; // a command on the connection or the server
            }
            count += 1;
            assert_ne!(parse(arity.abs() - 1), Err(wrong_argument_count(&name)), "{name}");
            if arity.abs() > 1 {
                assert_eq!(parse(arity.abs() - 2), Err(wrong_argument_count(&name)), "{name}");
            }
            if *arity > 0 {
                assert_eq!(parse(*arity), Err(wrong_argument_count(&name)), "{name}");
            }
            let is_database_command =
                DatabaseCommand::parse(&name, &words(arity.abs() - 1)) != Ok(None) && name != "MOVE";
            assert_eq!(*keys == NO_KEYS && !flags.contains(&"movablekeys"), is_database_command, "{name}");
        }
        assert!(count >= 136, "{count}");
    }

    /// Arguments of the commands that ones alone do not satisfy.
    const ARGUMENTS: [&str; 28] = [
        "1 2",
        "1 0 0",
        "1 2 LEFT LEFT",
        "1 2 LEFT LEFT 1",
        "1 1 LEFT",
        "1 1 1 LEFT",
        "1 1 MIN",
        "1 1 1 MIN",
        "1 BEFORE 1 1",
        "1 FIELDS 1 1",
        "1 1 FIELDS 1 1",
        "1 FIELDS 1 1 1",
        "1 - +",
        "1 * 1 1",
        "1 MAXLEN 1",
        "AND 1 1",
        "USAGE 1",
        "ENCODING 1",
        "STREAM 1",
        "CREATE 1 1 0",
        "STREAMS 1 0",
        "GROUP 1 1 STREAMS 1 >",
        "1 FROMMEMBER 1 BYRADIUS 1 m",
        "1 1 FROMMEMBER 1 BYRADIUS 1 m",
        "1 1 1 m",
        "1 1 1 1 m",
        "1 PERSIST",
        "1 EX 1 FIELDS 1 1",
    ];

    /// Returns the name, the flags and the parsed forms of each command on keys.
    pub(crate) fn samples() -> impl Iterator<Item = (&'static str, &'static [&'static str], Vec<Command>)> {
        let on_keys = |spec: &&CommandSpec| spec.keys != NO_KEYS || spec.flags.contains(&"movablekeys");
        let is_parsed_elsewhere = |name: &str| ["eval", "fcall", "watch", "move"].iter().any(|it| name.starts_with(it));
        let specs =
            COMMANDS.iter().filter(on_keys).filter(move |it| it.flags != PUBSUB && !is_parsed_elsewhere(it.name));
        specs.map(|CommandSpec { name, flags, .. }| {
            let ones = (1..7).map(|count| vec!["1"; count]);
            let lists = ones.chain(ARGUMENTS.map(|line| line.split(' ').collect()));
            let parse = |list: Vec<&'static str>| {
                super::super::nested::parse(&name.to_uppercase(), &Vec::from_iter(list.into_iter().map(Bytes::from)))
                    .ok()?
            };
            (*name, *flags, lists.filter_map(parse).filter(|it| !matches!(it, Command::Reply(_))).collect())
        })
    }

    #[test]
    fn flags_agree_with_what_commands_do() {
        let mut wrong = Vec::new();
        for (name, flags, forms) in samples() {
            let grows = forms.iter().any(|command| command.effect() == Effect::Grows);
            let only_frees = forms.iter().all(|command| command.effect() == Effect::Frees);
            let pops = ["pop", "lmove", "getdel", "xreadgroup"].iter().any(|part| name.contains(part));
            let checks = [
                ("has a sample", !forms.is_empty()),
                ("writes", forms.iter().any(Command::writes) == flags.contains(&"write")),
                ("effect", if flags.contains(&"denyoom") { !only_frees } else { !grows }),
                ("takes", forms.iter().any(Command::takes) == pops),
            ];
            wrong.extend(checks.into_iter().filter(|(_, holds)| !holds).map(|(check, _)| (name, check)));
        }
        assert_eq!(wrong, []);
    }

    #[test]
    fn error_quotes_little_of_an_unknown_command() {
        let text = |name: &str, arguments: &[Bytes]| match unknown_command(name.as_bytes(), arguments) {
            Reply::Error(text) => text,
            other => panic!("{other:?}"),
        };
        let arguments = [Bytes::from_static(b"bar"), Bytes::from(vec![0; 10_000])];
        let text = text("foo", &arguments);
        assert!(text.starts_with("ERR unknown command 'foo', with args beginning with: 'bar' '") && text.len() < 1_000);
    }
}
