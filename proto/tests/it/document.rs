//! Checks that `proto.md` documents the code: kinds, limits, variants, and the fields of every head in order.
//!
//! The definitions are read from the sources, so that a new one must be documented.

use serde::Serialize;
use shkv_proto::feature::{BELOW_FLOOR_REMEDY, FLOOR, LEVEL};
use shkv_proto::kind::{Class, Senders};
use shkv_proto::limits::*;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::reason::Reason;
use shkv_proto::{Epoch, Kind, codec};

const DOCUMENT: &str = include_str!("../../../proto.md");
const LIMITS: &str = include_str!("../../src/limits.rs");
const SOURCES: [&str; 22] = [
    include_str!("../../src/message/directory.rs"),
    include_str!("../../src/message/retry_id.rs"),
    include_str!("../../src/message/failure.rs"),
    include_str!("../../src/etcd/mod.rs"),
    include_str!("../../src/etcd/txn.rs"),
    include_str!("../../src/message/quotas.rs"),
    include_str!("../../src/message/snapshots.rs"),
    include_str!("../../src/message/mod.rs"),
    include_str!("../../src/message/about.rs"),
    include_str!("../../src/message/access.rs"),
    include_str!("../../src/message/backup.rs"),
    include_str!("../../src/message/change.rs"),
    include_str!("../../src/message/changes.rs"),
    include_str!("../../src/message/cluster.rs"),
    include_str!("../../src/message/consensus.rs"),
    include_str!("../../src/message/health.rs"),
    include_str!("../../src/message/ranges.rs"),
    include_str!("../../src/message/read_mode.rs"),
    include_str!("../../src/message/reshard.rs"),
    include_str!("../../src/message/write.rs"),
    include_str!("../../src/routing/map.rs"),
    LIMITS,
];

/// Definitions in the sources that are never sent as such.
const NOT_ON_THE_WIRE: [&str; 5] = ["RetryId", "OutcomeId", "KeyPrefix", "Chosen", "Effect"];

fn has_row(number: impl std::fmt::Display, name: &str) -> bool {
    let wanted = format!("| {number} | `{name}` |");
    DOCUMENT.lines().any(|line| line.starts_with(&wanted))
}

#[test]
fn frame_kinds_are_documented() {
    for kind in Kind::ALL {
        let (number, name) = (*kind as u8, format!("{kind:?}"));
        assert!(has_row(number, &name), "proto.md lacks a row `| {number} | `{name}` |`");
    }
}

#[test]
fn senders_of_requests_are_documented() {
    for kind in Kind::ALL.iter().filter(|kind| kind.class() != Class::NotRequest) {
        let start = format!("| {} | `{kind:?}` | ", *kind as u8);
        let row = DOCUMENT.lines().find_map(|line| line.strip_prefix(&start)).expect("a row for each kind");
        let is_documented = match kind.senders() {
            Senders::Anyone(_) => row.starts_with('C'),
            Senders::Members => row.starts_with("B →"),
            Senders::Nodes => row.starts_with("N →"),
        };
        assert!(is_documented, "{kind:?} is for {:?}, but proto.md says {row}", kind.senders());
    }
}

#[test]
fn reasons_are_documented() {
    for reason in Reason::ALL {
        let start = format!("| `{}` | ", reason.name());
        assert!(DOCUMENT.lines().any(|line| line.starts_with(&start)), "proto.md lacks a row {start}");
    }
}

#[test]
fn floor_is_the_level_of_the_last_release() {
    // Each release so far has added one level.
    let releases =
        Vec::from_iter(include_str!("../../../tests/releases.txt").lines().filter(|it| !it.starts_with('#')));
    assert_eq!(releases.len(), FLOOR as usize);
    let version = releases[releases.len() - 1].split(' ').nth(1).expect("a version");
    assert!(BELOW_FLOOR_REMEDY.contains(version));
    assert!(DOCUMENT.contains(&format!("This build has level {LEVEL}, and its floor is {FLOOR}.")));
}

#[test]
fn limits_are_documented() {
    let limits = [
        ("KEY_BYTES_MAX", KEY_BYTES_MAX as u64),
        ("VALUE_BYTES_MAX", VALUE_BYTES_MAX as u64),
        ("BATCH_OPS_MAX", BATCH_OPS_MAX as u64),
        ("CHANGE_OPS_MAX", CHANGE_OPS_MAX as u64),
        ("BATCH_BYTES_MAX", BATCH_BYTES_MAX as u64),
        ("LARGE_BATCH_OPS_MAX", LARGE_BATCH_OPS_MAX as u64),
        ("LARGE_BATCH_BYTES_MAX", LARGE_BATCH_BYTES_MAX as u64),
        ("BATCH_RANGES_MAX", BATCH_RANGES_MAX as u64),
        ("RANGE_ROWS_MAX", RANGE_ROWS_MAX as u64),
        ("VALIDATED_READS_MAX", VALIDATED_READS_MAX as u64),
        ("FRAME_BYTES_MAX", FRAME_BYTES_MAX as u64),
        ("HANDSHAKE_BYTES_MAX", HANDSHAKE_BYTES_MAX as u64),
        ("HEAD_BYTES_MAX", HEAD_BYTES_MAX as u64),
        ("PAGE_BYTES_DEFAULT", PAGE_BYTES_DEFAULT as u64),
        ("PAGE_BYTES_MAX", PAGE_BYTES_MAX as u64),
        ("PAGE_ROWS_MAX", PAGE_ROWS_MAX as u64),
        ("MERGED_ROWS_MAX", MERGED_ROWS_MAX as u64),
        ("MERGED_SHARDS_MAX", MERGED_SHARDS_MAX as u64),
        ("COUNT_ROWS_MAX", COUNT_ROWS_MAX as u64),
        ("REMOVED_ROWS_MAX", REMOVED_ROWS_MAX as u64),
        ("SHARD_CLOCK_LEAD_MS_MAX", SHARD_CLOCK_LEAD_MS_MAX),
        ("CLOCK_HOLD_MS", CLOCK_HOLD_MS),
        ("SHARD_CLOCK_SLOWDOWN", SHARD_CLOCK_SLOWDOWN),
        ("NAME_BYTES_MAX", NAME_BYTES_MAX as u64),
        ("MAP_NODES_MAX", MAP_NODES_MAX as u64),
        ("MAP_KEYSPACES_MAX", MAP_KEYSPACES_MAX as u64),
        ("MAP_SHARDS_MAX", MAP_SHARDS_MAX as u64),
        ("REPLICAS_MAX", u64::from(REPLICAS_MAX)),
        ("REPLICAS_DEFAULT", u64::from(REPLICAS_DEFAULT)),
        ("SHARDS_DEFAULT", u64::from(SHARDS_DEFAULT)),
        ("CAPACITY_DEFAULT", u64::from(CAPACITY_DEFAULT)),
        ("CAPACITY_MAX", u64::from(CAPACITY_MAX)),
        ("CONDITION_BYTES_MAX", CONDITION_BYTES_MAX as u64),
        ("CREDIT_REQUESTS", u64::from(CREDIT_REQUESTS)),
        ("OUTBOX_BYTES_SOFT", OUTBOX_BYTES_SOFT as u64),
        ("DEADLINE_MS_MAX", u64::from(DEADLINE_MS_MAX)),
        ("SNAPSHOT_CHUNK_BYTES", SNAPSHOT_CHUNK_BYTES as u64),
        ("APPEND_BYTES_MAX", APPEND_BYTES_MAX as u64),
        ("GROUP_BYTES_MAX", GROUP_BYTES_MAX as u64),
        ("HANDSHAKE_TIME_MAX", HANDSHAKE_TIME_MAX.as_millis() as u64),
        ("HALF_FRAME_TIME_MAX", HALF_FRAME_TIME_MAX.as_millis() as u64),
        ("WRITE_PAUSE_MS_MAX", u64::from(WRITE_PAUSE_MS_MAX)),
        ("SNAPSHOTS_MAX", SNAPSHOTS_MAX as u64),
        ("BACKUP_SNAPSHOTS_RESERVED", BACKUP_SNAPSHOTS_RESERVED as u64),
        ("SNAPSHOT_AGE_MS_MAX", u64::from(SNAPSHOT_AGE_MS_MAX)),
        ("HOLD_MS_MAX", u64::from(HOLD_MS_MAX)),
        ("HISTORY_MS_MIN", HISTORY_MS_MIN),
        ("HISTORY_MS_MAX", HISTORY_MS_MAX),
        ("ANNOUNCEMENT_BYTES_MAX", ANNOUNCEMENT_BYTES_MAX as u64),
        ("ANNOUNCEMENTS_MAX", ANNOUNCEMENTS_MAX as u64),
    ];
    let defined = LIMITS.lines().filter_map(|line| line.strip_prefix("pub const ")?.split_once(':'));
    for (name, _) in defined {
        assert!(limits.iter().any(|(known, _)| *known == name), "this test lacks {name}");
    }
    for (name, number) in limits {
        let wanted = format!("| `{name}` | {number} |");
        assert!(DOCUMENT.lines().any(|line| line.starts_with(&wanted)), "proto.md lacks a row {wanted:?}");
    }
}

/// Returns the encoded number of a variant.
fn index(value: &impl Serialize) -> u8 {
    codec::encode(value).expect("a small value")[0]
}

#[test]
fn failures_and_refusals_are_documented() {
    use RefusalCode::{
        BatchLimits, Conflict, DiskFull, Exists, Forgotten, KeyEmpty, KeyTooLarge, Malformed, NotAllowed,
        NotBootstrapped, NotFound, Retired, UnknownKeyspace, Unsupported, ValueTooLarge, Version, WouldLose,
        WrongCluster,
    };
    let codes = [
        Malformed,
        KeyEmpty,
        KeyTooLarge,
        ValueTooLarge,
        BatchLimits,
        UnknownKeyspace,
        WrongCluster,
        Version,
        NotAllowed,
        DiskFull,
        NotBootstrapped,
        Conflict,
        NotFound,
        Exists,
        WouldLose,
        Retired,
        Unsupported,
        Forgotten,
    ];
    for (at, code) in codes.iter().enumerate() {
        assert_eq!(usize::from(index(code)), at, "the number of {code:?} has changed");
        assert!(has_row(at, &format!("{code:?}")), "proto.md lacks refusal {at} {code:?}");
    }
    let failures = [
        ("Refusal", Failure::refusal(Malformed, "")),
        ("NotLeader", Failure::NotLeader { hint: None }),
        ("WrongShard", Failure::WrongShard { epoch: Epoch(0) }),
        ("Busy", Failure::Busy { retry_after_ms: 0, text: String::new() }),
        ("Behind", Failure::Behind { revision: 0 }),
        ("Unknown", Failure::unknown("")),
        ("Condition", Failure::Condition { operation: 0, version: None }),
        ("Aborted", Failure::aborted(String::new())),
    ];
    for (at, (name, failure)) in failures.iter().enumerate() {
        assert_eq!(usize::from(index(failure)), at, "the number of {name} has changed");
        assert!(has_row(at, name), "proto.md lacks failure {at} {name}");
    }
}

#[test]
fn message_heads_are_documented() {
    let described: String = DOCUMENT.split_whitespace().collect::<Vec<_>>().join(" ");
    let missing: Vec<String> = SOURCES
        .iter()
        .flat_map(|source| definitions(source))
        .filter(|text| !NOT_ON_THE_WIRE.iter().any(|name| text.starts_with(&format!("{name} "))))
        .map(|text| text.replace(", reason: option Reason", "")) // it is in the tail
        .filter(|text| !described.contains(text))
        .collect();
    assert!(missing.is_empty(), "proto.md lacks:\n{}\n", missing.join("\n"));
}

#[test]
fn definitions_are_converted_to_the_notation_of_the_document() {
    let source = "/// A.\npub struct Get<'a> {\n    /// B.\n    pub keyspace: KeyspaceId,\n    pub key: &'a [u8],\n    pub rows: Vec<(u32, NodeId)>,\n}\npub enum Role {\n    Client,\n    Node(NodeId),\n    #[error(\"{x}\")]\n    Causal {\n        revision: u64,\n        hint: Option<Box<NodeId>>,\n    },\n}\n";
    let expected = [
        "Get { keyspace: u32, key: bytes, rows: list (u32, u64) }",
        "Role = 0 Client | 1 Node(u64) | 2 Causal { revision: u64, hint: option u64 }",
    ];
    assert_eq!(definitions(source), expected);
}

/// Returns the structs and enums of a source file in the notation of the document.
fn definitions(source: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut lines = source.split("#[cfg(test)]").next().unwrap_or_default().lines();
    while let Some(line) = lines.next() {
        let (word, rest) = match (line.strip_prefix("pub struct "), line.strip_prefix("pub enum ")) {
            (Some(rest), _) => ("struct", rest),
            (_, Some(rest)) => ("enum", rest),
            (None, None) => continue,
        };
        let name = rest.split(['<', ' ']).next().unwrap_or_default();
        let body: Vec<&str> = lines
            .by_ref()
            .map(str::trim)
            .take_while(|line| *line != "}")
            .filter(|line| !line.starts_with("//") && !line.starts_with('#'))
            .collect();
        found.push(if word == "struct" {
            format!("{name} {{ {} }}", fields(&body))
        } else {
            format!("{name} = {}", variants(&body))
        });
    }
    found
}

fn fields(body: &[&str]) -> String {
    let field = |line: &&str| {
        let (name, kind) = line.trim_start_matches("pub ").trim_end_matches(',').split_once(": ").expect("a field");
        format!("{name}: {}", notation(kind))
    };
    body.iter().map(field).collect::<Vec<_>>().join(", ")
}

fn variants(body: &[&str]) -> String {
    let mut variants = Vec::new();
    let mut lines = body.iter();
    while let Some(line) = lines.next() {
        let at = variants.len();
        variants.push(if let Some(name) = line.strip_suffix(" {") {
            let inner: Vec<&str> = lines.by_ref().take_while(|line| **line != "},").copied().collect();
            format!("{at} {name} {{ {} }}", fields(&inner))
        } else if let Some((name, kind)) = line.trim_end_matches("),").split_once('(') {
            let kind = kind.split_once("] ").map_or(kind, |(_attribute, kind)| kind);
            format!("{at} {name}({})", notation(kind))
        } else {
            format!("{at} {}", line.trim_end_matches(','))
        });
    }
    variants.join(" | ")
}

/// Converts a Rust type to the notation of the document.
fn notation(kind: &str) -> String {
    let inner = |prefix: &str, suffix: &str| kind.strip_prefix(prefix)?.strip_suffix(suffix);
    if let Some(items) = inner("(", ")") {
        let (first, second) = items.split_once(", ").expect("a pair");
        return format!("({}, {})", notation(first), notation(second));
    }
    if let Some(items) = inner("Result<", ">") {
        let (ok, error) = items.split_once(", ").expect("two types");
        return format!("result {} or {}", notation(ok), notation(error));
    }
    if let Some(item) = inner("Option<", ">") {
        return format!("option {}", notation(item));
    }
    if let Some(value) = inner("Box<", ">") {
        return notation(value); // a box is encoded like its value
    }
    match kind {
        "Vec<u8>" | "Bytes" | "&'a [u8]" => return "bytes".into(),
        "String" => return "text".into(),
        "ClusterId" => return "u128".into(),
        "NodeId" | "ReplicaId" | "Epoch" | "AccessId" | "SnapshotId" | "HoldId" => return "u64".into(),
        "ShardId" | "KeyspaceId" => return "u32".into(),
        _ => {}
    }
    match inner("Vec<", ">") {
        Some(item) => format!("list {}", notation(item)),
        None => kind.trim_end_matches("<'a>").to_owned(),
    }
}
