//! Finds out what will not work, before anything is written.

use super::command::{Command, Result, quoted};
use super::read::{self, Item, Key, Kind, Parts};
use super::server::{Scan, Server};
use crate::load::sources::redis::now_ms;
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use shkv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::NEVER;
use shkv_server::redis_collections::MARK;
use std::collections::BTreeSet;

/// Maximum number of keys that a report names.
pub const NAMED_KEYS_MAX: usize = 100;
/// Difference of two clocks or expiries that is ignored.
pub const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// Commands that replicas and Sentinels send, not applications.
const INTERNAL_COMMANDS: [&str; 5] = ["psync", "sync", "replconf", "slaveof", "replicaof"];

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

/// Reports the keys that exceed shkv's limits, and returns their number. `step` is called after each page of keys.
pub fn check_keys(
    source: &mut Server,
    target: &Server,
    warn: &impl Fn(&str),
    mut step: impl FnMut(usize) -> Result<()>,
) -> Result<usize> {
    let mut count = 0;
    for database in source.databases(BTreeSet::new())? {
        let mut scan = Scan::new(database);
        while let Some(names) = scan.next(source)? {
            for key in read::describe(source, &names)? {
                let mut reason = obstacle(target, &key, &[]);
                let mut parts = Parts::of(&key);
                while reason.is_none()
                    && key.bytes > VALUE_BYTES_MAX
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
    }
    Ok(count)
}

/// Reports the commands and settings of the source on which clients cannot rely in the target.
pub fn check_settings(source: &mut Server, target: &mut Server, warn: &impl Fn(&str)) -> Result<()> {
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
    if let Some((one, other)) = clock_offset_ms(source)?.zip(clock_offset_ms(target)?)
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

fn clock_offset_ms(server: &mut Server) -> Result<Option<i64>> {
    let time = server.masters[0].call(&Command::new("TIME").optional())?.each(|it| it.string()?.parse::<u32>().ok());
    let Some(&[seconds, micros]) = time.as_deref() else { return Ok(None) };
    Ok(Some(i64::from(seconds) * 1_000 + i64::from(micros / 1_000) - now_ms() as i64))
}
