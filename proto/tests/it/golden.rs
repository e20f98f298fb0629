//! Tests of the examples in `proto.md`: each decodes to the documented value, and encodes to exactly its bytes.
//!
//! If an example does not match, the failure prints the block that the document should contain.

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use shkv_proto::append_entries::Append;
use shkv_proto::codec;
use shkv_proto::limits::{FRAME_BYTES_MAX, Limits};
use shkv_proto::map::{KeyspaceInfo, NodeInfo, Part, ShardInfo};
use shkv_proto::message::{AdminOptions, PartitionRule, StatusSeparators};
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Change, ChangeDone, ChangeHead, ChangeOp, ChangeReplicas, Changes, ChangesDone,
    Condition, Consistency, EntryHead, ExpireIf, Expiry, Failure, Finish, FinishDone, Get, GetDone, GetMany,
    GetManyDone, GetManyRow, GetWithExpiryDone, Hello, MapDone, Prepare, PrepareDone, RaftMessage, RefusalCode,
    Resolve, ResolveDone, Role, RowHead, RowRead, Scan, ScanDone, SnapshotChunk, TxnId, Welcome, Write, WriteDone,
    WriteId,
};
use shkv_proto::partition::Separator;
use shkv_proto::{ClusterId, Epoch, Frame, Header, Kind, Map, NodeId, ReplicaId, ShardId};
use shkv_proto::{KeyspaceId, message::MAGIC};
use std::fmt::{Debug, Write as _};

const DOCUMENT: &str = include_str!("../../../proto.md");
const CLUSTER: ClusterId = ClusterId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// A frame with a function that decodes its head for display.
struct Example {
    name: &'static str,
    frame: Frame,
    read: fn(&[u8]) -> String,
}

fn read<'a, T: Deserialize<'a> + Debug>(head: &'a [u8]) -> String {
    format!("{:?}", codec::decode_borrowed::<T>(head).expect("the head of an example"))
}

fn example<T: Serialize>(
    name: &'static str,
    header: Header,
    head: &T,
    tail: &'static [u8],
    read: fn(&[u8]) -> String,
) -> Example {
    Example { name, frame: Frame::new(header, codec::encode(head).expect("a small head"), tail), read }
}

fn request(kind: Kind) -> Header {
    Header { shard: ShardId(3), epoch: Epoch(7), request: 1, deadline_ms: 500, ..Header::new(kind) }
}

fn response(kind: Kind) -> Header {
    request(kind).answer(kind)
}

fn handshake() -> [Example; 2] {
    let hello = Hello { magic: MAGIC, version_min: 1, version_max: 1, cluster: Some(CLUSTER), role: Role::Client };
    let welcome = Welcome {
        version: 1,
        cluster: Some(CLUSTER),
        role: Role::Node(NodeId(300)),
        name: "Server0".into(),
        limits: Limits::OURS,
    };
    [
        example("Hello", Header::new(Kind::Hello), &hello, b"", |head| read::<Hello>(head)),
        example("Welcome", Header::new(Kind::Welcome), &welcome, b"", |head| read::<Welcome>(head)),
    ]
}

fn rows() -> [Example; 11] {
    let get = Get { keyspace: KEYSPACE, key: b"key", consistency: Consistency::Causal { revision: 250 } };
    let got = GetDone { version: Some(251), revision: 65_536, consistency: get.consistency };
    let id = WriteId { client: 1 << 40, sequence: 9, answered: 7, age_ms: 250 };
    let write = Write { keyspace: KEYSPACE, key: b"key", condition: Condition::Always, id: Some(id.into()) };
    let delete = Write { condition: Condition::Version(300), id: None, ..write };
    let written = WriteDone { revision: 1 << 32, removed: 0 };
    let ops = vec![
        BatchOp::Put { key: b"a", value_bytes: 2, condition: Condition::Absent },
        BatchOp::Delete { key: b"b", condition: Condition::Always },
        BatchOp::Check { key: b"c", condition: Condition::Value(b"v") },
        BatchOp::Read { key: b"d" },
    ];
    let batch = Batch { keyspace: KEYSPACE, ops, id: Some(id.into()) };
    let batched = BatchDone {
        removed: 1,
        revisions: vec![(ShardId(3), 12), (ShardId(4), 300)],
        rows: vec![Some(RowRead { version: 11, value_bytes: 2 })],
    };
    let scan = Scan {
        keyspace: KEYSPACE,
        start: b"a".to_vec(),
        end: Some(b"b".to_vec()),
        reverse: false,
        keys_only: false,
        rows_max: 2,
        bytes_max: 0,
        consistency: Consistency::Linearizable,
        other_shards: vec![ShardId(4)],
    };
    let row = |key: &[u8], version, value_bytes| RowHead { key: key.to_vec().into(), version, value_bytes };
    let page = ScanDone {
        rows: vec![row(b"a", 5, 2), row(b"aa", 9, 1)],
        next: Some(b"aa\0".to_vec()),
        revision: 9,
        other_revisions: vec![300],
    };
    let changes = Changes {
        keyspace: KEYSPACE,
        start: b"a".to_vec(),
        end: Some(b"b".to_vec()),
        after: Some(250),
        wait: true,
        bytes_max: 0,
        consistency: Consistency::Linearizable,
    };
    let txn = TxnId { shard: ShardId(3), term: 4, number: 300 };
    let change =
        |key: &[u8], version, value_bytes, txn| ChangeHead { key: key.to_vec().into(), version, value_bytes, txn };
    let changed = ChangesDone {
        changes: vec![change(b"a", 251, Some(2), None), change(b"b", 252, None, Some(txn))],
        upto: 260,
        first: 9,
        opened: 0,
        is_over: false,
    };
    [
        example("Get", request(Kind::Get), &get, b"", |head| read::<Get<'_>>(head)),
        example("GetDone", response(Kind::Done), &got, b"value", |head| read::<GetDone>(head)),
        example("Put", request(Kind::Put), &write, b"value", |head| read::<Write<'_>>(head)),
        example("Delete", request(Kind::Delete), &delete, b"", |head| read::<Write<'_>>(head)),
        example("WriteDone", response(Kind::Done), &written, b"", |head| read::<WriteDone>(head)),
        example("Batch", request(Kind::Batch), &batch, b"v1", |head| read::<Batch<'_>>(head)),
        example("BatchDone", response(Kind::Done), &batched, b"v2", |head| read::<BatchDone>(head)),
        example("Scan", request(Kind::Scan), &scan, b"", |head| read::<Scan>(head)),
        example("ScanDone", response(Kind::Done), &page, b"v1w", |head| read::<ScanDone>(head)),
        example("Changes", request(Kind::Changes), &changes, b"", |head| read::<Changes>(head)),
        example("ChangesDone", response(Kind::Done), &changed, b"v1", |head| read::<ChangesDone>(head)),
    ]
}

fn updates() -> [Example; 5] {
    let id = WriteId { client: 1 << 40, sequence: 9, answered: 7, age_ms: 0 };
    let expire = ChangeOp::Expire { expiry: Expiry::After { ms: 60_000 }, only: ExpireIf::Unset };
    let ops = vec![ChangeOp::Add { by: -1 }, expire, ChangeOp::Append { value_bytes: 1 }];
    let change = Change { keyspace: KEYSPACE, key: b"n", condition: Condition::Always, id: Some(id.into()), ops };
    let (expires, now) = (Some(1_766_240_060_000), 1_766_240_000_000);
    let changed = ChangeDone { revision: 12, version: Some(12), expires, now, results: vec![-1, 1, 3] };
    let got = GetWithExpiryDone { version: Some(12), revision: 13, expires, now };
    let many = GetMany { keyspace: KEYSPACE, keys: vec![b"a", b"b", b"c"] };
    let found_rows =
        vec![GetManyRow::Row { version: 12, expires, value_bytes: 2 }, GetManyRow::Absent, GetManyRow::Skipped];
    let got_many = GetManyDone { rows: found_rows, revision: 13, now };
    [
        example("Change", request(Kind::Change), &change, b"0", |head| read::<Change<'_>>(head)),
        example("ChangeDone", response(Kind::Done), &changed, b"", |head| read::<ChangeDone>(head)),
        example("GetWithExpiryDone", response(Kind::Done), &got, b"-10", |head| read::<GetWithExpiryDone>(head)),
        example("GetMany", request(Kind::GetMany), &many, b"", |head| read::<GetMany<'_>>(head)),
        example("GetManyDone", response(Kind::Done), &got_many, b"v1", |head| read::<GetManyDone>(head)),
    ]
}

fn transactions() -> [Example; 6] {
    let txn = TxnId { shard: ShardId(3), term: 4, number: 300 };
    let ops =
        vec![BatchOp::Put { key: b"z", value_bytes: 2, condition: Condition::Absent }, BatchOp::Read { key: b"y" }];
    let prepare = Prepare { txn, keyspace: KEYSPACE, ops };
    let prepared = PrepareDone { removed: 0, rows: vec![Some(RowRead { version: 11, value_bytes: 1 })] };
    [
        example("Prepare", request(Kind::Prepare), &prepare, b"v1", |head| read::<Prepare<'_>>(head)),
        example("PrepareDone", response(Kind::Done), &prepared, b"w", |head| read::<PrepareDone>(head)),
        example("Finish", request(Kind::Finish), &Finish { txn, commit: true }, b"", |head| read::<Finish>(head)),
        example("FinishDone", response(Kind::Done), &FinishDone { revision: 12 }, b"", |head| read::<FinishDone>(head)),
        example("Resolve", request(Kind::Resolve), &Resolve { txn }, b"", |head| read::<Resolve>(head)),
        example("ResolveDone", response(Kind::Done), &ResolveDone { commit: true }, b"", |head| {
            read::<ResolveDone>(head)
        }),
    ]
}

fn failures() -> [Example; 8] {
    let failed = |name, failure: &Failure| {
        example(name, response(Kind::Failed), failure, b"", |head| {
            format!("{:?}", codec::decode::<Failure>(head).expect("a failure"))
        })
    };
    [
        failed("Refusal", &Failure::refusal(RefusalCode::KeyTooLarge, "too long")),
        failed("NotLeader", &Failure::NotLeader { hint: Some(NodeId(300)) }),
        failed("WrongShard", &Failure::WrongShard { epoch: Epoch(8) }),
        failed("Busy", &Failure::Busy { retry_after_ms: 50, text: "full".into() }),
        failed("Behind", &Failure::Behind { revision: 12 }),
        failed("Unknown", &Failure::unknown("lost")),
        failed("Condition", &Failure::Condition { operation: 2, version: Some(9) }),
        failed("Aborted", &Failure::aborted("locked")),
    ]
}

fn cluster() -> [Example; 4] {
    let shard = |id, keyspace, part| ShardInfo::new(ShardId(id), keyspace, part, &[NodeId(300)]);
    let map = Map {
        cluster: CLUSTER,
        epoch: Epoch(7),
        nodes: vec![NodeInfo::new(NodeId(300), "Server0", "h:1")],
        keyspaces: vec![KeyspaceInfo { id: KEYSPACE, name: "default".into(), replicas: 3 }],
        shards: vec![
            shard(0, KeyspaceId::SYSTEM, Part::all()),
            shard(1, KEYSPACE, Part::Hash { low: 0, high: u64::MAX }),
        ],
        next_shard: ShardId(2),
        next_keyspace: KeyspaceId(2),
    };
    let from = [1, 2, 3].map(ReplicaId).to_vec();
    let change = ChangeReplicas { from, learn: vec![], promote: vec![ReplicaId(4)], remove: vec![ReplicaId(1)] };
    let map = MapDone { map, leaders: vec![(ShardId(1), NodeId(300))] };
    let append = RaftMessage {
        shard: ShardId(3),
        kind: 3,
        to: ReplicaId(2),
        from: ReplicaId(1),
        term: 4,
        log_term: 4,
        index: 10,
        commit: 10,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        request_snapshot: 0,
        context: vec![],
        priority: -1,
        stamp: 1_000_000,
        entries: vec![
            EntryHead { kind: 0, term: 4, index: 11, data_bytes: 3 },
            EntryHead { kind: 0, term: 4, index: 12, data_bytes: 2 },
        ],
        snapshot: None,
    };
    let chunk = SnapshotChunk { rows: vec![(1, 4), (2, 3)] };
    [
        example("MapDone", Header::new(Kind::Done), &map, b"", |head| read::<MapDone>(head)),
        example("ChangeReplicas", request(Kind::ChangeReplicas), &change, b"", |head| read::<ChangeReplicas>(head)),
        example("Raft", Header::new(Kind::Raft), &vec![append], b"onetw", |head| {
            format!("{:?}", codec::decode::<Vec<RaftMessage>>(head).expect("Raft messages"))
        }),
        example("SnapshotChunk", request(Kind::SnapshotChunk), &chunk, b"arow1bbrow", |head| {
            read::<SnapshotChunk>(head)
        }),
    ]
}

fn appends() -> Example {
    let (to, from) = (ReplicaId(2), ReplicaId(1));
    let entry = Append { shard: ShardId(3), to, from, term: 4, index: 11, commit: 10, stamp: 1_000_000 };
    let mut tail = BytesMut::new();
    entry.encode(Some(b"data"), &mut tail);
    Example {
        name: "AppendEntries",
        frame: Frame::new(Header::new(Kind::AppendEntries), vec![], tail),
        read: |_| "none".into(),
    }
}

fn examples() -> Vec<Example> {
    let all =
        handshake().into_iter().chain(rows()).chain(updates()).chain(transactions()).chain(failures()).chain(cluster());
    all.chain([appends()]).collect()
}

/// Returns the block that documents a frame.
fn block(name: &str, frame: &Frame, head: &str) -> String {
    let Header { kind, version, shard, epoch, request, deadline_ms } = frame.header;
    let shard = if shard == ShardId::UNROUTED { "none".to_owned() } else { shard.to_string() };
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes);
    let mut hex = String::new();
    for (at, byte) in bytes.iter().enumerate() {
        let space = if at % 32 == 0 {
            "\n       "
        } else if at % 4 == 0 {
            " "
        } else {
            ""
        };
        write!(hex, "{space}{byte:02x}").expect("writing to a string");
    }
    format!(
        "{name}\nheader kind {kind:?} {}, version {version}, shard {shard}, epoch {epoch}, request {request}, deadline {deadline_ms} ms\nhead   {head}\ntail   {:?}\nbytes{}",
        kind as u8,
        String::from_utf8_lossy(&frame.tail),
        hex,
    )
}

/// Returns the `example` blocks of the document, by name.
fn blocks() -> Vec<(String, String)> {
    let mut blocks = Vec::new();
    for part in DOCUMENT.split("\n```example\n").skip(1) {
        let (text, _) = part.split_once("\n```").expect("an example block has an end");
        let name = text.lines().next().unwrap_or_default().trim().to_owned();
        blocks.push((name, text.to_owned()));
    }
    blocks
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

/// Parses the bytes of a block, ignoring whitespace.
fn bytes_of(block: &str) -> Vec<u8> {
    let (_, hex) = block.rsplit_once("bytes").expect("an example has bytes");
    let digits: Vec<char> = hex.chars().filter(|c| !c.is_whitespace()).collect();
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).expect("hexadecimal digits");
    digits.chunks(2).map(byte).collect()
}

#[test]
fn examples_encode_to_the_documented_bytes() {
    let blocks = blocks();
    for Example { name, frame, read } in examples() {
        let expected = block(name, &frame, &read(&frame.head));
        let Some((_, text)) = blocks.iter().find(|(found, _)| found == name) else {
            panic!("proto.md lacks the example\n{expected}");
        };
        assert_eq!(words(text), words(&expected), "proto.md should say\n{expected}\n");
        let mut bytes = BytesMut::new();
        frame.encode(&mut bytes);
        assert_eq!(bytes_of(text), bytes, "{name}");
    }
}

#[test]
fn examples_decode_to_the_documented_values() {
    let examples = examples();
    let blocks = blocks();
    assert_eq!(blocks.len(), examples.len(), "proto.md and this test have different examples");
    for (name, text) in blocks {
        let example = examples.iter().find(|example| example.name == name);
        let Example { frame, read, .. } = example.unwrap_or_else(|| panic!("this test lacks the example {name}"));
        let mut bytes = BytesMut::from(&bytes_of(&text)[..]);
        let decoded = Frame::decode(&mut bytes, FRAME_BYTES_MAX).expect("a valid frame").expect("a complete frame");
        assert!(bytes.is_empty(), "{name} is followed by {} bytes", bytes.len());
        assert_eq!(&decoded, frame, "{name}");
        assert_eq!(words(&block(&name, &decoded, &read(&decoded.head))), words(&text), "{name}");
    }
}

#[test]
fn frame_with_a_flipped_bit_does_not_decode() {
    let (name, text) = blocks().into_iter().next().expect("an example");
    let bytes = bytes_of(&text);
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        let mut buffer = BytesMut::from(&changed[..]);
        let decoded = Frame::decode(&mut buffer, FRAME_BYTES_MAX);
        assert!(!matches!(decoded, Ok(Some(_))), "a change of byte {at} of {name} is not detected");
    }
}

#[test]
fn splice_and_refuse_prefix_encode_as_documented() {
    let splice = ChangeOp::Splice { at: 1, replaced_bytes: 2, value_bytes: 3 };
    let ops = vec![splice, ChangeOp::RefusePrefix { value_bytes: 5 }];
    assert_eq!(codec::encode(&ops).unwrap(), [2, 6, 1, 2, 3, 7, 5]);
}

#[test]
fn restore_steps_encode_as_documented() {
    use shkv_proto::message::RestoreStep::{Begin, Complete, Open, Query, Replace};
    let steps = vec![Query, Begin { revision: 7 }, Complete, Open, Replace { revision: 9 }];
    assert_eq!(codec::encode(&steps).unwrap(), [5, 0, 1, 7, 2, 3, 4, 9]);
}

#[test]
fn claims_encode_as_documented() {
    use shkv_proto::message::{ClaimKeyspace, ClaimStep};
    use shkv_proto::{KeyspaceId, ShardId};
    let encode = |step| codec::encode(&ClaimKeyspace { keyspace: KeyspaceId(3), moment: "m".into(), step }).unwrap();
    let shards = vec![(ShardId(4), Some(9)), (ShardId(5), None)];
    assert_eq!(encode(ClaimStep::Acquire { name: "k".into(), shards }), [3, 1, b'm', 0, 1, b'k', 2, 4, 1, 9, 5, 0]);
    assert_eq!(encode(ClaimStep::Release), [3, 1, b'm', 1]);
}

#[test]
fn shard_clock_messages_encode_as_documented() {
    use shkv_proto::ids::HoldId;
    use shkv_proto::message::{ClockStep, ShardClock, ShardClockDone};
    let encode = |step| codec::encode(&ShardClock { keyspace: KeyspaceId(3), step }).unwrap();
    assert_eq!(encode(ClockStep::Read), [3, 0]);
    assert_eq!(encode(ClockStep::Hold { at_ms: 8 }), [3, 1, 8]);
    assert_eq!(encode(ClockStep::Reset { hold: HoldId(9) }), [3, 2, 9]);
    let done =
        ShardClockDone { now_ms: 300, lead_ms: 7, hold: Some(HoldId(9)), late_writes: 2, late_keys: vec!["k".into()] };
    assert_eq!(codec::encode(&done).unwrap(), [251, 44, 1, 7, 1, 9, 2, 1, 1, b'k']);
}

#[test]
fn read_mode_messages_encode_as_documented() {
    use shkv_proto::message::{ReadMode, ReadModeDone, ReadModeRequest, UseReadMode, UseReadModeDone};
    let mode = ReadMode::Quorum;
    assert_eq!(codec::encode(&ReadModeRequest { set: Some(ReadMode::Lease) }).unwrap(), [1, 0]);
    assert_eq!(codec::encode(&ReadModeDone { mode, pending: vec!["a".into()] }).unwrap(), [1, 1, 1, b'a']);
    assert_eq!(codec::encode(&UseReadMode { process: 9, version: 300, mode }).unwrap(), [9, 251, 44, 1, 1]);
    assert_eq!(codec::encode(&UseReadModeDone { process: 9, version: Some(5) }).unwrap(), [9, 1, 5]);
}

#[test]
fn announcements_encode_as_documented() {
    use shkv_proto::message::{AnnounceDone, Announcement, Listener, ListenerKind, ListenerTls, Relayed};
    let announcement = Announcement {
        process: 9,
        sequence: 8,
        member: 7,
        node: Some(NodeId(6)),
        is_ready: true,
        term: 5,
        tls: ListenerTls::Required,
        listeners: vec![Listener { kind: ListenerKind::Etcd, addr: "a:1".into(), keyspace: Some("k".into()) }],
    };
    let done = AnnounceDone { balancers: vec![Relayed { announcement, is_same_host: false }] };
    assert_eq!(codec::encode(&done).unwrap(), [1, 9, 8, 7, 1, 6, 1, 5, 2, 1, 2, 3, b'a', b':', b'1', 1, 1, b'k', 0]);
}

#[test]
fn leader_messages_encode_as_documented() {
    use shkv_proto::message::{LeaderMode, LeaderPlacement, LeadersRequest};
    assert_eq!(codec::encode(&LeadersRequest { set: Some(LeaderMode::Spread) }).unwrap(), [1, 1]);
    let placement: LeaderPlacement = codec::decode(&[0, 0, 1, 5, 1, b'r']).unwrap();
    assert_eq!((placement.mode, placement.all_spread), (LeaderMode::Auto, None));
    assert_eq!(placement.spread, [(KeyspaceId(5), "r".to_owned())]);
}

#[test]
fn fence_encodes_as_documented() {
    assert_eq!(codec::encode(&shkv_proto::message::Fence { epoch: Epoch(300) }).unwrap(), [251, 44, 1]);
}

#[test]
fn node_details_and_problems_encode_as_documented() {
    use shkv_proto::message::{JoinProcess, NodeDetails, NodeOptions, Problem, StatusProblems};
    let options = NodeOptions { addr_outside: None, domain: "r".into(), capacity: 100, instance: "i".into() };
    let details = NodeDetails { run: 7, options, peers: vec![(NodeId(2), true)] };
    assert_eq!(codec::encode(&details).unwrap(), [7, 0, 1, b'r', 100, 1, b'i', 1, 2, 1]);
    assert_eq!(codec::encode(&JoinProcess { run: 7 }).unwrap(), [7]);
    assert_eq!(codec::encode(&StatusProblems { all: vec![Problem::new("k", "t")] }).unwrap(), [1, 1, b'k', 1, b't']);
}

#[test]
fn partition_rule_and_separators_encode_as_documented() {
    let separator = Separator::try_from("::".to_owned()).unwrap();
    let rule = PartitionRule { separator: separator.clone(), auto: true };
    assert_eq!(codec::encode(&(AdminOptions::default(), Some(rule))).unwrap(), [0, 1, 2, b':', b':', 1]);
    assert_eq!(
        codec::encode(&StatusSeparators { all: vec![(KeyspaceId(5), separator)] }).unwrap(),
        [1, 5, 2, b':', b':']
    );
}

#[test]
fn revisions_in_tails_encode_as_documented() {
    assert_eq!(codec::encode(&shkv_proto::message::Renumber { revision: 300 }).unwrap(), [251, 44, 1]);
    assert_eq!(codec::encode(&shkv_proto::message::FirstRevision { revision: 300 }).unwrap(), [251, 44, 1]);
    for (revision, is_closed, bytes) in [(0, false, &[][..]), (300, false, &[251, 44, 1]), (0, true, &[0, 1])] {
        let start = shkv_proto::message::ShardStart { revision, is_closed };
        assert_eq!(start.encode().unwrap(), bytes);
        assert_eq!(shkv_proto::message::ShardStart::decode(bytes).unwrap(), start);
    }
}
