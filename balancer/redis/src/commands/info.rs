//! Replies about the server and the connection: HELLO, INFO, CLIENT, CONFIG and commands for monitoring. Pure.

use super::table::unknown_subcommand;
use crate::channels::EventFlags;
use crate::resp::arguments::wrong_argument_count;
use crate::resp::glob::Glob;
use crate::resp::reply::{Protocol, Reply};
use bytes::Bytes;
use std::time::Duration;

/// Redis version that is reported to clients. Some clients use only the commands of the reported version, and
/// redis-py caches nothing below 7.4.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// Settings that clients and tools read with CONFIG GET.
const SETTINGS: [(&str, &str); 8] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("proto-max-bulk-len", "16777216"),
    ("save", ""),
    ("timeout", "0"),
];

/// The only setting that can be changed. It is stored in the cluster.
const EVENT_FLAGS: &str = "notify-keyspace-events";
/// Maximum number of patterns of CONFIG GET; more are ignored.
const PATTERNS_MAX: usize = 64;

/// State of the server and of one connection, as it is reported to the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ServerInfo {
    /// Version of shkv.
    pub(crate) build: String,
    /// Process id.
    pub(crate) process_id: u32,
    /// Port of the listener.
    pub(crate) port: u16,
    /// Time since the start of the listener.
    pub(crate) uptime: Duration,
    /// Number of client connections.
    pub(crate) clients: i64,
    /// Number of blocked clients.
    pub(crate) blocked: usize,
    /// Id of this connection.
    pub(crate) id: u64,
    /// Protocol version of this connection.
    pub(crate) protocol: Protocol,
}

/// The memory of the process, and the counters of its listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) resident_bytes: u64,
    pub(crate) resident_bytes_max: u64,
    pub(crate) connections: u64,
    pub(crate) rejected_connections: u64,
    pub(crate) commands: u64,
    pub(crate) commands_per_second: u64,
    /// Keys that GET and MGET have found.
    pub(crate) hits: u64,
    /// Keys that they have not found.
    pub(crate) misses: u64,
}

impl Usage {
    fn memory(&self) -> String {
        let size = |name: &str, bytes: u64| {
            format!("{name}:{bytes}\r\n{name}_human:{:.2}M\r\n", bytes as f64 / f64::from(1 << 20))
        };
        [
            size("used_memory", self.resident_bytes),
            size("used_memory_rss", self.resident_bytes),
            size("used_memory_peak", self.resident_bytes_max),
            "maxmemory:0\r\nmaxmemory_human:0B\r\nmaxmemory_policy:noeviction\r\n".into(),
        ]
        .concat()
    }

    fn stats(&self) -> String {
        let counters = [
            ("total_connections_received", self.connections),
            ("total_commands_processed", self.commands),
            ("instantaneous_ops_per_sec", self.commands_per_second),
            ("rejected_connections", self.rejected_connections),
            ("expired_keys", 0), // nodes remove expired rows, not the listener
            ("evicted_keys", 0),
            ("keyspace_hits", self.hits),
            ("keyspace_misses", self.misses),
        ];
        counters.map(|(name, count)| format!("{name}:{count}\r\n")).concat()
    }
}

/// Returns the reply to HELLO for the connection `id` of a listener in this `mode`.
pub(crate) fn hello(protocol: Protocol, id: u64, mode: &'static str) -> Reply {
    let version = if protocol == Protocol::Resp3 { 3 } else { 2 };
    Reply::Map(vec![
        (Reply::text("server"), Reply::text("redis")),
        (Reply::text("version"), Reply::text(REDIS_VERSION)),
        (Reply::text("proto"), Reply::Int(version)),
        (Reply::text("id"), Reply::Int(id as i64)),
        (Reply::text("mode"), Reply::text(mode)),
        (Reply::text("role"), Reply::text("master")),
        (Reply::text("modules"), Reply::Array(vec![])),
    ])
}

impl ServerInfo {
    /// Returns the reply to HELLO.
    pub(crate) fn hello(&self) -> Reply {
        hello(self.protocol, self.id, "standalone")
    }

    /// Returns the reply to INFO. `keys` lists each database with its key count; it is empty if the keys were not counted.
    pub(crate) fn info(&self, sections: &[Bytes], run_id: &str, keys: &[(usize, u64)], usage: &Usage) -> Reply {
        let Self { build, process_id, port, uptime, clients, blocked, .. } = self;
        let (seconds, days) = (uptime.as_secs(), uptime.as_secs() / 86_400);
        let parts = [
            (
                "Server",
                format!(
                    "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nserver_name:shkv\r\nshkv_version:{build}\r\n\
                     os:{}\r\narch_bits:{}\r\nprocess_id:{process_id}\r\nrun_id:{run_id}\r\ntcp_port:{port}\r\n\
                     uptime_in_seconds:{seconds}\r\nuptime_in_days:{days}\r\n",
                    std::env::consts::OS,
                    usize::BITS
                ),
            ),
            ("Clients", format!("connected_clients:{clients}\r\nblocked_clients:{blocked}\r\n")),
            ("Memory", usage.memory()),
            ("Persistence", "loading:0\r\nasync_loading:0\r\naof_enabled:1\r\naof_last_write_status:ok\r\n".into()),
            ("Stats", usage.stats()),
            ("Replication", "role:master\r\nconnected_slaves:0\r\n".into()),
            ("Cluster", "cluster_enabled:0\r\n".into()),
            ("Keyspace", keys.iter().map(|(db, keys)| format!("db{db}:keys={keys},expires=0,avg_ttl=0\r\n")).collect()),
        ];
        let wanted = parts.iter().filter(|(name, _)| includes(sections, name));
        let parts: Vec<String> = wanted.map(|(name, lines)| format!("# {name}\r\n{lines}")).collect();
        Reply::Bulk(parts.join("\r\n").into())
    }
}

/// Returns the reply to the subcommands of CLIENT that change nothing, for the connection with this id and name.
pub(crate) fn client(arguments: &[Bytes], id: u64, name: &Bytes) -> Reply {
    let Some((first, rest)) = arguments.split_first() else { return wrong_argument_count("CLIENT") };
    match (&first.to_ascii_uppercase()[..], rest) {
        (b"ID", []) => Reply::Int(id as i64),
        (b"GETNAME", []) if name.is_empty() => Reply::Null,
        (b"GETNAME", []) => Reply::Bulk(name.clone()),
        (b"SETINFO", [_, _]) | (b"NO-EVICT" | b"NO-TOUCH", [_]) | (b"UNPAUSE", []) => Reply::OK,
        (b"CACHING" | b"GETREDIR" | b"TRACKINGINFO", _) => {
            wrong_argument_count(&format!("CLIENT|{}", first.escape_ascii()))
        }
        _ => unknown_subcommand("CLIENT", first),
    }
}

/// Returns the reply to SLOWLOG, LATENCY or ACL; `name` is in upper case. shkv records neither slow commands nor latency events.
pub(crate) fn monitoring(name: &str, arguments: &[Bytes], user: &str) -> Reply {
    let Some((first, rest)) = arguments.split_first() else { return wrong_argument_count(name) };
    match (name, &first.to_ascii_uppercase()[..], rest) {
        ("SLOWLOG", b"GET", [] | [_]) | ("LATENCY", b"LATEST", []) | ("LATENCY", b"HISTORY", [_]) => {
            Reply::Array(vec![])
        }
        ("SLOWLOG", b"LEN", []) | ("LATENCY", b"RESET", _) => Reply::Int(0),
        ("SLOWLOG", b"RESET", []) => Reply::OK,
        ("ACL", b"WHOAMI", []) => Reply::Bulk(user.to_owned().into()),
        _ => unknown_subcommand(name, first),
    }
}

/// Returns whether the arguments of INFO contain the name of a section.
pub(crate) fn names(sections: &[Bytes], section: &str) -> bool {
    sections.iter().any(|name| name.eq_ignore_ascii_case(section.as_bytes()))
}

/// Returns whether the reply to INFO with these arguments has a section.
pub(crate) fn includes(sections: &[Bytes], section: &str) -> bool {
    sections.is_empty() || [section, "default", "all", "everything"].iter().any(|name| names(sections, name))
}

/// Returns whether `CONFIG SET` may succeed without effect: the setting has this value already, or only tunes how Redis stores collections.
fn accepts_value(name: &[u8], value: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    ["hash-max-", "list-max-", "list-compress-", "set-max-", "zset-max-"]
        .iter()
        .any(|start| name.starts_with(start.as_bytes()))
        || SETTINGS.iter().any(|(setting, current)| name == setting.as_bytes() && value == current.as_bytes())
}

/// How CONFIG is executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Config {
    /// Send this reply.
    Reply(Reply),
    /// Read `notify-keyspace-events`, and reply with it and these other settings.
    GetEventFlags(Vec<(Reply, Reply)>),
    /// Change `notify-keyspace-events`.
    SetEventFlags(EventFlags),
    /// Reset the counters of INFO.
    ResetStats,
}

/// Returns the reply to a CONFIG GET that includes `notify-keyspace-events`.
pub(crate) fn with_event_flags(mut others: Vec<(Reply, Reply)>, flags: EventFlags) -> Reply {
    others.push((Reply::text(EVENT_FLAGS), Reply::Bulk(flags.text())));
    Reply::Map(others)
}

/// Parses the arguments of CONFIG.
///
/// # Errors
/// The arguments are invalid, or would change a setting that cannot be changed.
pub(crate) fn config(arguments: &[Bytes]) -> Result<Config, Reply> {
    let (first, rest) = arguments.split_first().ok_or_else(|| wrong_argument_count("CONFIG"))?;
    let refusal = || Reply::error("CONFIG cannot change settings: they are options of the command that starts shkv");
    match (&first.to_ascii_uppercase()[..], rest) {
        (b"GET", [_, ..]) => {
            let patterns = rest.iter().map(|pattern| Glob::parse(&pattern.to_ascii_lowercase()));
            let patterns: Vec<Glob> = patterns.take(PATTERNS_MAX).collect::<Result<_, _>>()?;
            let is_wanted = |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
            let found = SETTINGS.iter().filter(|(name, _)| is_wanted(name));
            let found = found.map(|(name, value)| (Reply::text(name), Reply::text(value))).collect();
            Ok(if is_wanted(EVENT_FLAGS) { Config::GetEventFlags(found) } else { Config::Reply(Reply::Map(found)) })
        }
        (b"SET", [_, ..]) => rest.chunks(2).try_fold(Config::Reply(Reply::OK), |config, pair| match pair {
            [name, value] if name.eq_ignore_ascii_case(EVENT_FLAGS.as_bytes()) => {
                let text = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.";
                let invalid = || {
                    Reply::error(format_args!(
                        "CONFIG SET failed (possibly related to argument '{EVENT_FLAGS}') - {text}"
                    ))
                };
                EventFlags::parse(value).map(Config::SetEventFlags).ok_or_else(invalid)
            }
            [name, value] if accepts_value(name, value) => Ok(config),
            _ => Err(refusal()),
        }),
        (b"RESETSTAT", []) => Ok(Config::ResetStats),
        (b"SET" | b"REWRITE", _) => Err(refusal()),
        _ => Err(unknown_subcommand("CONFIG", first)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_contains_requested_sections() {
        let server = ServerInfo {
            build: "0.2.0".into(),
            process_id: 7,
            port: 6379,
            uptime: Duration::from_secs(90_000),
            clients: 2,
            blocked: 0,
            id: 5,
            protocol: Protocol::Resp2,
        };
        let info = |sections: &[&'static str]| {
            let sections: Vec<Bytes> = sections.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
            match server.info(&sections, "id", &[(1, 3)], &Usage { resident_bytes: 1 << 20, ..Usage::default() }) {
                Reply::Bulk(text) => String::from_utf8(text.to_vec()).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let all = info(&[]);
        for line in ["redis_version:7.4.0", "redis_mode:standalone", "loading:0", "role:master", "cluster_enabled:0"] {
            assert!(all.lines().any(|here| here == line), "{line} is not in\n{all}");
        }
        assert_eq!(info(&["keyspace"]), "# Keyspace\r\ndb1:keys=3,expires=0,avg_ttl=0\r\n");
        assert_eq!(info(&["commandstats"]), "");
        assert!(info(&["memory"]).contains("used_memory:1048576\r\nused_memory_human:1.00M\r\n"));
    }

    #[test]
    fn config_get_matches_patterns() {
        let get = |pattern: &'static str| config(&[Bytes::from_static(b"get"), Bytes::from_static(pattern.as_bytes())]);
        assert_eq!(get("SAVE"), Ok(Config::Reply(Reply::Map(vec![(Reply::text("save"), Reply::text(""))]))));
        assert!(matches!(get("append*"), Ok(Config::Reply(Reply::Map(found))) if found.len() == 2));
        assert_eq!(get("none"), Ok(Config::Reply(Reply::Map(vec![]))));
        assert_eq!(get("notify*"), Ok(Config::GetEventFlags(vec![])));
    }
}
