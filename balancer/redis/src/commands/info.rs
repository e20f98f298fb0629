//! Replies about the server and the connection: HELLO, INFO, CLIENT and commands for monitoring. Pure.

use super::role::Role;
use super::table::unknown_subcommand;
use crate::resp::arguments::wrong_argument_count;
use crate::resp::reply::{Protocol, Reply};
use bytes::Bytes;
use shkv_proto::ClusterId;
use std::time::Duration;

/// Redis version that is reported to clients. Some clients use only the commands of the reported version, and
/// redis-py caches nothing below 7.4.
pub(crate) const REDIS_VERSION: &str = "7.4.0";
/// The only section that INFO omits by default.
const COMMAND_SECTION: &str = "Commandstats";

/// State of the server and of one connection, as it is reported to the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ServerInfo {
    /// Version of shkv.
    pub(crate) build: String,
    /// By this id, `shkv migrate` recognises the cluster.
    pub(crate) cluster: ClusterId,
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
    pub(crate) role: Role,
    /// Whether the listener is that for clients of Redis Cluster.
    pub(crate) is_cluster: bool,
    /// Id of this connection.
    pub(crate) id: u64,
    /// Protocol version of this connection.
    pub(crate) protocol: Protocol,
}

/// The number of keys in a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DatabaseSize {
    pub(crate) keys: u64,
    /// Keys with a time to live.
    pub(crate) expiring: u64,
}

/// The memory of the process, and the counters of its listener.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) resident_bytes: u64,
    pub(crate) resident_bytes_max: u64,
    pub(crate) cached_scripts: usize,
    pub(crate) connections: u64,
    pub(crate) rejected_connections: u64,
    pub(crate) commands: u64,
    pub(crate) commands_per_second: u64,
    /// Keys that GET and MGET have found.
    pub(crate) hits: u64,
    /// Keys that they have not found.
    pub(crate) misses: u64,
    pub(crate) report: CommandReport,
}

/// The statistics of commands and errors.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct CommandReport {
    pub(crate) command_lines: String,
    pub(crate) error_lines: String,
    pub(crate) errors: u64,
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
            format!("number_of_cached_scripts:{}\r\n", self.cached_scripts),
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
            ("total_error_replies", self.report.errors),
        ];
        counters.map(|(name, count)| format!("{name}:{count}\r\n")).concat()
    }
}

/// Returns the reply to HELLO for the connection `id` of a listener in this `mode`.
pub(crate) fn hello(protocol: Protocol, id: u64, mode: &'static str, role: &Role) -> Reply {
    let version = if protocol == Protocol::Resp3 { 3 } else { 2 };
    Reply::Map(vec![
        (Reply::text("server"), Reply::text("redis")),
        (Reply::text("version"), Reply::text(REDIS_VERSION)),
        (Reply::text("proto"), Reply::Int(version)),
        (Reply::text("id"), Reply::Int(id as i64)),
        (Reply::text("mode"), Reply::text(mode)),
        (Reply::text("role"), Reply::text(role.name())),
        (Reply::text("modules"), Reply::Array(vec![])),
    ])
}

impl ServerInfo {
    /// Returns the reply to HELLO.
    pub(crate) fn hello(&self) -> Reply {
        hello(self.protocol, self.id, self.mode(), &self.role)
    }

    fn mode(&self) -> &'static str {
        if self.is_cluster { "cluster" } else { "standalone" }
    }

    /// Returns the reply to INFO. `keys` lists each database with its key count; it is empty if the keys were not counted.
    pub(crate) fn info(
        &self,
        sections: &[Bytes],
        run_id: &str,
        keys: &[(usize, DatabaseSize)],
        usage: &Usage,
    ) -> Reply {
        let Self { build, cluster, process_id, port, uptime, clients, blocked, .. } = self;
        let (seconds, days) = (uptime.as_secs(), uptime.as_secs() / 86_400);
        let size_line = |(database, DatabaseSize { keys, expiring }): &(usize, DatabaseSize)| {
            format!("db{database}:keys={keys},expires={expiring},avg_ttl=0\r\n")
        };
        let parts = [
            (
                "Server",
                format!(
                    "redis_version:{REDIS_VERSION}\r\nredis_mode:{}\r\nserver_name:shkv\r\nshkv_version:{build}\r\n\
                     os:{}\r\narch_bits:{}\r\nprocess_id:{process_id}\r\nrun_id:{run_id}\r\ntcp_port:{port}\r\n\
                     uptime_in_seconds:{seconds}\r\nuptime_in_days:{days}\r\nshkv_cluster:{cluster}\r\n",
                    self.mode(),
                    std::env::consts::OS,
                    usize::BITS
                ),
            ),
            ("Clients", format!("connected_clients:{clients}\r\nblocked_clients:{blocked}\r\n")),
            ("Memory", usage.memory()),
            ("Persistence", "loading:0\r\nasync_loading:0\r\naof_enabled:1\r\naof_last_write_status:ok\r\n".into()),
            ("Stats", usage.stats()),
            ("Replication", self.role.info()),
            (COMMAND_SECTION, usage.report.command_lines.clone()),
            ("Errorstats", usage.report.error_lines.clone()),
            ("Cluster", format!("cluster_enabled:{}\r\n", u8::from(self.is_cluster))),
            ("Keyspace", keys.iter().map(size_line).collect()),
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

/// Returns the reply to LATENCY or ACL; `name` is in upper case. shkv records no latency events.
pub(crate) fn monitoring(name: &str, arguments: &[Bytes], user: &str) -> Reply {
    let Some((first, rest)) = arguments.split_first() else { return wrong_argument_count(name) };
    match (name, &first.to_ascii_uppercase()[..], rest) {
        ("LATENCY", b"LATEST", []) | ("LATENCY", b"HISTORY", [_]) => Reply::Array(vec![]),
        ("LATENCY", b"RESET", _) => Reply::Int(0),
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
    let is_default = sections.is_empty() || names(sections, "default");
    (is_default && section != COMMAND_SECTION)
        || [section, "all", "everything"].iter().any(|name| names(sections, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_contains_requested_sections() {
        let server = ServerInfo {
            build: "0.2.0".into(),
            cluster: ClusterId(1),
            process_id: 7,
            port: 6379,
            uptime: Duration::from_secs(90_000),
            clients: 2,
            blocked: 0,
            role: Role::Master,
            is_cluster: false,
            id: 5,
            protocol: Protocol::Resp2,
        };
        let info = |sections: &[&'static str]| {
            let sections: Vec<Bytes> = sections.iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
            let keys = [(1, DatabaseSize { keys: 3, expiring: 2 })];
            match server.info(&sections, "id", &keys, &Usage { resident_bytes: 1 << 20, ..Usage::default() }) {
                Reply::Bulk(text) => String::from_utf8(text.to_vec()).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let all = info(&[]);
        for line in ["redis_version:7.4.0", "redis_mode:standalone", "loading:0", "role:master", "cluster_enabled:0"] {
            assert!(all.lines().any(|here| here == line), "{line} is not in\n{all}");
        }
        assert_eq!(info(&["keyspace"]), "# Keyspace\r\ndb1:keys=3,expires=2,avg_ttl=0\r\n");
        assert!(!all.contains("# Commandstats") && info(&["all"]).contains("# Commandstats"));
        assert!(info(&["memory"]).contains("used_memory:1048576\r\nused_memory_human:1.00M\r\n"));
    }
}
