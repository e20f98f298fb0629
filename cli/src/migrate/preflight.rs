//! Finds out what will not work, before anything is written.

use super::command::{Command, Failure, Result, quoted};
use super::read::{self, Item, Key, Kind, Parts};
use super::server::{Scan, Server, Sides};
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use shkv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::NEVER;
use shkv_server::redis_collections::MARK;
use shkv_server::redis_libraries::LibrarySet;
use std::collections::BTreeSet;

/// Maximum number of keys that a report names.
pub const NAMED_KEYS_MAX: usize = 100;
/// Difference of two clocks or expiries that is ignored.
pub const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// Commands that replicas, Sentinels and migrations send. Functions and expiring fields have checks of their own.
const INTERNAL_COMMANDS: [&str; 9] =
    ["psync", "sync", "replconf", "slaveof", "replicaof", "function", "pexpiretime", "hpexpiretime", "hpexpireat"];

/// The commands that read a key, each with valid arguments.
const READS: [(&str, &str); 18] = [
    ("TYPE", ""),
    ("EXISTS", ""),
    ("PTTL", ""),
    ("GET", ""),
    ("STRLEN", ""),
    ("HLEN", ""),
    ("HGETALL", ""),
    ("HSCAN", "0"),
    ("SCARD", ""),
    ("SMEMBERS", ""),
    ("SSCAN", "0"),
    ("ZCARD", ""),
    ("ZRANGE", "0 0"),
    ("ZSCAN", "0"),
    ("LLEN", ""),
    ("LRANGE", "0 0"),
    ("XRANGE", "0 0"),
    ("XINFO STREAM", ""),
];
/// The same for the commands that write it.
const WRITES: [(&str, &str); 19] = [
    ("DEL", ""),
    ("PERSIST", ""),
    ("PEXPIREAT", "1"),
    ("RENAME", PROBED_KEY),
    ("SET", "1"),
    ("HSET", "1 1"),
    ("HDEL", "1"),
    ("SADD", "1"),
    ("SREM", "1"),
    ("ZADD", "1 1"),
    ("ZREM", "1"),
    ("LPUSH", "1"),
    ("RPUSH", "1"),
    ("LTRIM", "0 0"),
    ("XADD", "1 1 1"),
    ("XTRIM", "MAXLEN 1"),
    ("XSETID", "1"),
    ("XGROUP CREATE", "1 1"),
    ("XCLAIM", "1 1 1 1"),
];
const PROBED_KEY: &str = "shkv-migrate";

/// Returns why the target cannot store a key with these items.
pub fn obstacle(target: &Server, key: &Key, items: &[Item]) -> Option<String> {
    let is_string = key.kind == Some(Kind::String);
    let bytes = if is_string { key.bytes } else { items.iter().map(Item::bytes).max().unwrap_or(0) };
    Some(match key.kind {
        _ if !key.exists() => return None,
        None => format!("its type is {}, which is not supported", key.type_name),
        _ if !target.has_field_expiry && items.iter().any(|item| item.expires != NEVER) => {
            "it has expiring fields, which need Redis 7.4 or Valkey 9".into()
        }
        _ if target.shkv_cluster.is_none() => return None,
        _ if !target.accepts_name(&key.name) => format!("the key is empty, reserved, or above {KEY_BYTES_MAX} bytes"),
        _ if bytes > VALUE_BYTES_MAX => format!("a value is {bytes} bytes; the limit is {VALUE_BYTES_MAX}"),
        _ if is_string && items.iter().any(|it| it.words[0].starts_with(&MARK)) => {
            format!("its value starts with the reserved {}", quoted(&MARK))
        }
        Some(_) => return None,
    })
}

pub fn left_out_text(database: u32, key: &[u8], reason: &str) -> String {
    format!("{} of database {database} cannot be copied: {reason}", quoted(key))
}

/// Reports the keys that the target cannot store, and returns their number. `step` is called after each page of keys.
pub fn check_keys(
    Sides { source, target }: &mut Sides,
    warn: &impl Fn(&str),
    mut step: impl FnMut(usize) -> Result<()>,
) -> Result<usize> {
    let loses_fields = source.has_field_expiry && !target.has_field_expiry;
    let needs_items = |key: &Key| key.bytes > VALUE_BYTES_MAX || (loses_fields && key.kind == Some(Kind::Hash));
    let mut count = 0;
    let mut scan = Scan::of_all(source)?;
    while let Some((database, names)) = scan.next(source)? {
        for key in read::describe(source, &names)? {
            let mut reason = obstacle(target, &key, &[]);
            let mut parts = Parts::of(&key);
            while reason.is_none()
                && needs_items(&key)
                && let Some(part) = parts.next(source)?
            {
                reason = obstacle(target, &key, &part);
            }
            let Some(reason) = reason else { continue };
            count += 1;
            if count <= NAMED_KEYS_MAX {
                warn(&left_out_text(database, &key.name, &reason));
            }
        }
        step(names.len())?;
    }
    Ok(count)
}

/// Describes a database with keys besides the one in the address. A copy would write or empty it, too.
pub fn other_database(Sides { source, target }: &mut Sides, named: u32) -> Result<Option<String>> {
    for server in [source, target] {
        if let Some(other) = server.databases(BTreeSet::new())?.into_iter().find(|other| *other != named) {
            return Ok(Some(format!(
                "the address names database {named}, but {} has keys in database {other}",
                server.name
            )));
        }
    }
    Ok(None)
}

/// Fails if the target cannot take the writes, the databases or the functions of the source.
pub fn check_target(Sides { source, target }: &mut Sides, warn: &impl Fn(&str)) -> Result<()> {
    if target.info("replication", "role")?.iter().any(|role| role != "master") {
        return Err(Failure::Fatal(format!("{} is a replica; give the address of its master", target.name)));
    }
    if target.info("clients", "paused_actions")?.iter().any(|actions| actions == "write") {
        return Err(Failure::Fatal(format!("{} is paused; CLIENT UNPAUSE executes its waiting writes", target.name)));
    }
    if !target.allows_transactions()? {
        warn("the target refuses MULTI, so a key is incomplete while it is written; allow +@transaction");
    }
    for database in source.databases(BTreeSet::new())? {
        target.select(database).inspect_err(|_| warn(&format!("database {database} cannot be copied")))?;
    }
    let mut loaded = LibrarySet::default();
    for (name, code) in source.libraries()? {
        let checked = match target.shkv_cluster {
            Some(_) => loaded.add(&code),
            None if target.has_version_7 => Ok(()),
            None => Err("functions need Redis 7".into()),
        };
        checked.map_err(|why| Failure::Fatal(format!("the library {} cannot be copied: {why:?}", quoted(&name))))?;
    }
    Ok(())
}

/// Fails if a user lacks the right to a command that a copy can need. Writes are only queued, and then discarded.
pub fn check_rights(Sides { source, target }: &mut Sides) -> Result<()> {
    let key = Bytes::from(PROBED_KEY);
    let probe = |(name, arguments): &(&'static str, &'static str)| {
        let command = Command::on(name, &key).expecting(&["NOPERM", "ERR", "WRONGTYPE"]);
        if arguments.is_empty() { command } else { command.with(arguments) }
    };
    let reads = Vec::from_iter(READS.iter().map(probe));
    let mut writes = reads.clone();
    if target.allows_transactions()? {
        writes.push(reads[0].beside("MULTI"));
        writes.extend(WRITES.iter().map(probe));
        writes.extend(source.libraries()?.keys().take(1).map(|_| reads[0].beside("FUNCTION LOAD code").optional()));
        writes.push(reads[0].beside("DISCARD"));
    }
    for (server, commands) in [(source, reads), (target, writes)].into_iter().filter(|it| it.0.shkv_cluster.is_none()) {
        for reply in server.write(&commands)? {
            // The user may be limited to the keys that the source has.
            if let Value::Error(text) = reply
                && text.contains("no permissions to run")
            {
                return Err(Failure::Fatal(format!("{}: {text}", server.name)));
            }
        }
    }
    Ok(())
}

/// Reports the commands and settings of the source on which clients cannot rely in the target.
pub fn check_settings(Sides { source, target }: &mut Sides, warn: &impl Fn(&str)) -> Result<()> {
    let lacking = lacking_commands(source, target)?;
    if !lacking.is_empty() {
        warn(&format!("clients of the source have used commands that the target lacks: {}", lacking.join(", ")));
    }
    match (eviction_policy(source)?, eviction_policy(target)?) {
        (_, Some(policy)) => warn(&format!("the target has the eviction policy {policy}, so it may delete keys")),
        (Some(policy), None) => {
            warn(&format!("the source has the eviction policy {policy}, but the target never evicts keys"));
        }
        (None, None) => {}
    }
    match event_flags(source)? {
        None => warn("notify-keyspace-events of the source cannot be read, and is not copied"),
        Some(flags) if flags.is_empty() || event_flags(target)?.as_ref() == Some(&flags) => {}
        Some(flags) => {
            warn(&format!(
                "notifications are not copied; in the target, run CONFIG SET notify-keyspace-events {flags}"
            ));
        }
    }
    if let Some((one, other)) = source.clock_offset_ms.zip(target.clock_offset_ms)
        && one.abs_diff(other) > CLOCK_TOLERANCE_MS
    {
        warn(&format!("the clocks differ by {} ms, so keys expire that much early or late", one.abs_diff(other)));
    }
    Ok(())
}

fn lacking_commands(source: &mut Server, target: &mut Server) -> Result<Vec<String>> {
    let mut used = BTreeSet::new();
    for master in &mut source.masters {
        let stats = master.info("commandstats")?;
        let names = stats.counts("cmdstat_").filter(|(_, calls)| *calls > 0).filter_map(|it| it.0.split('|').next());
        used.extend(names.filter(|name| !INTERNAL_COMMANDS.contains(name)).map(str::to_uppercase));
    }
    let replies = target
        .read(used.iter().map(|name| Command::new("COMMAND INFO").args([&Bytes::from(name.clone())]).optional()))?;
    Ok(used
        .into_iter()
        .zip(replies)
        .filter(|(_, it)| matches!(it.array(), Some([Value::Null])))
        .map(|it| it.0)
        .collect())
}

fn eviction_policy(server: &mut Server) -> Result<Option<String>> {
    Ok(server.info("memory", "maxmemory_policy")?.into_iter().find(|it| !it.is_empty() && it != "noeviction"))
}

fn event_flags(server: &mut Server) -> Result<Option<String>> {
    let reply = server.masters[0].call(&Command::new("CONFIG GET notify-keyspace-events").optional())?;
    Ok(reply.field("notify-keyspace-events").and_then(Value::string))
}
