//! Invalid input: decoding never panics, and never allocates more than the input justifies. Valid values of every type survive a round
//! trip.

use crate::harness;
use crate::values::*;
use bytes::BytesMut;
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::frame::{Frame, FrameError, HEADER_BYTES};
use shkv_proto::hashing::frame_checksum;
use shkv_proto::limits::{DEADLINE_MS_MAX, FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, HEAD_BYTES_MAX};
use shkv_proto::message::*;
use shkv_proto::{Header, KeyspaceId, Kind, ReplicaId};
use std::fmt::Debug;

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) -> Result<(), TestCaseError> {
    let bytes = codec::encode(value).expect("a small value");
    harness::message(&bytes);
    prop_assert_eq!(&codec::decode::<T>(&bytes).expect("the bytes are valid"), value);
    for cut in 0..bytes.len() {
        prop_assert!(codec::decode::<T>(&bytes[..cut]).is_err(), "{} of {} bytes are accepted", cut, bytes.len());
    }
    let longer = [&bytes[..], &[0]].concat();
    let refused = matches!(codec::decode::<T>(&longer), Err(CodecError::Trailing { extra: 1 }));
    prop_assert!(refused, "a trailing byte was accepted");
    Ok(())
}

fn encoded(frame: &Frame) -> BytesMut {
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes);
    bytes
}

/// Returns the bytes of a frame with one change and a recomputed checksum.
fn with_valid_checksum(mut bytes: BytesMut, change: impl FnOnce(&mut [u8])) -> BytesMut {
    change(&mut bytes);
    let checksum = frame_checksum(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn decode(mut bytes: BytesMut) -> Result<Option<Frame>, FrameError> {
    Frame::decode(&mut bytes, FRAME_BYTES_MAX)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn random_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..400)) {
        harness::frame(&bytes);
        harness::frame_put_right(&bytes);
        harness::message(&bytes);
    }

    #[test]
    fn frames_round_trip_in_any_fragments(frames in vec(frame(), 1..5), pieces in 1..50_usize) {
        let mut bytes = BytesMut::new();
        for frame in &frames {
            frame.encode(&mut bytes);
        }
        harness::frame(&bytes);
        let mut buffer = BytesMut::new();
        let mut decoded = Vec::new();
        for piece in bytes.chunks(bytes.len().div_ceil(pieces)) {
            buffer.extend_from_slice(piece);
            while let Some(frame) = Frame::decode(&mut buffer, FRAME_BYTES_MAX).expect("a valid frame") {
                decoded.push(frame);
            }
        }
        prop_assert_eq!(decoded, frames);
        prop_assert!(buffer.is_empty());
    }

    #[test]
    fn flipped_bit_is_detected(frame in frame(), at in any::<prop::sample::Index>(), bit in 0..8_u32) {
        let mut bytes = encoded(&frame);
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        harness::frame(&bytes);
        prop_assert!(!matches!(decode(bytes), Ok(Some(_))), "a change of byte {} is not detected", at);
    }

    #[test]
    fn incomplete_frame_stays_in_the_buffer(frame in frame(), cut in any::<prop::sample::Index>()) {
        let whole = encoded(&frame);
        let mut bytes = BytesMut::from(&whole[..cut.index(whole.len())]);
        let held = bytes.len();
        prop_assert_eq!(Frame::decode(&mut bytes, FRAME_BYTES_MAX), Ok(None));
        prop_assert_eq!(bytes.len(), held);
    }

    #[test]
    fn oversized_frame_is_refused_by_its_length(length in FRAME_BYTES_MAX as u32 + 1.., short in 0..36_u32) {
        for length in [length, short] {
            let mut bytes = BytesMut::from(&length.to_le_bytes()[..]);
            let room = bytes.capacity();
            let refused = matches!(Frame::decode(&mut bytes, FRAME_BYTES_MAX), Err(FrameError::Length { .. }));
            prop_assert!(refused && bytes.capacity() <= room);
        }
    }

    #[test]
    fn head_longer_than_its_frame_is_refused(frame in frame(), beyond in 1_u32..) {
        let held = (frame.head.len() + frame.tail.len()) as u32;
        let head_bytes = held.saturating_add(beyond);
        let bytes = with_valid_checksum(encoded(&frame), |bytes| bytes[36..40].copy_from_slice(&head_bytes.to_le_bytes()));
        prop_assert_eq!(decode(bytes), Err(FrameError::Head(head_bytes as usize)));
    }

    #[test]
    fn invalid_header_is_refused(frame in frame(), reserved in 1_u16.., version in 2_u8.., over in DEADLINE_MS_MAX + 1..) {
        let changed = |at: usize, new: &[u8]| {
            decode(with_valid_checksum(encoded(&frame), |bytes| bytes[at..at + new.len()].copy_from_slice(new)))
        };
        prop_assert_eq!(changed(8, &[version]), Err(FrameError::Version(version)));
        prop_assert_eq!(changed(8, &[0]), Err(FrameError::Version(0)));
        let kind = changed(9, &[200]).map(|frame| frame.map(|frame| frame.header.kind));
        prop_assert_eq!(kind, Ok(Some(Kind::Unknown)), "the connection continues, and the response is a refusal");
        prop_assert_eq!(changed(10, &reserved.to_le_bytes()), Err(FrameError::Reserved(reserved)));
        prop_assert_eq!(changed(32, &over.to_le_bytes()), Err(FrameError::Deadline(over)));
    }

    #[test]
    fn list_with_a_huge_length_is_refused(count in HEAD_BYTES_MAX as u64.., rest in vec(any::<u8>(), 0..40)) {
        let mut bytes = codec::encode(&count).expect("a number");
        bytes.extend_from_slice(&rest);
        harness::message(&bytes);
        prop_assert!(codec::decode::<Vec<RaftMessage>>(&bytes).is_err());
        prop_assert!(codec::decode::<SnapshotChunk>(&bytes).is_err());
        prop_assert!(codec::decode::<ScanDone>(&bytes).is_err());
        prop_assert!(codec::decode::<String>(&bytes).is_err());
        let mut keyed = vec![1];
        keyed.extend_from_slice(&bytes);
        prop_assert!(codec::decode_borrowed::<Get<'_>>(&keyed).is_err());
        prop_assert!(codec::decode_borrowed::<Batch<'_>>(&keyed).is_err());
    }

    #[test]
    fn valid_map_is_accepted_and_routes(map in sound_map()) {
        prop_assert_eq!(map.check(), Ok(()));
        harness::message(&codec::encode(&MapDone { map, leaders: vec![] }).expect("a small map"));
    }

    #[test]
    fn corrupt_map_is_refused_or_consistent(map in map_done(), at in any::<prop::sample::Index>(), bit in 0..8_u32) {
        let mut bytes = codec::encode(&map).expect("a small map");
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        harness::message(&bytes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn handshake_messages_round_trip(hello in hello(), welcome in welcome()) {
        round_trip(&hello)?;
        round_trip(&welcome)?;
    }

    #[test]
    fn reads_round_trip(scan in scan(), page in scan_done(), version in of(number()), revision in number(), consistency in consistency()) {
        round_trip(&scan)?;
        round_trip(&CountDone { rows: revision, next: page.next.clone() })?;
        round_trip(&page)?;
        round_trip(&GetDone { version, revision, consistency })?;
        let row = version.map_or(GetManyRow::Absent, |version| GetManyRow::Row { version, expires: Some(revision), value_bytes: revision as u32 });
        round_trip(&GetManyDone { rows: vec![GetManyRow::Skipped, row], revision, now: revision })?;
        let keys: Vec<&[u8]> = page.rows.iter().map(|row| &row.key[..]).collect();
        let many = codec::encode(&GetMany { keyspace: scan.keyspace, keys: keys.clone() }).expect("a small head");
        prop_assert_eq!(codec::decode_borrowed(&many).ok(), Some(GetMany { keyspace: scan.keyspace, keys }));
    }

    #[test]
    fn heads_with_a_key_share_their_first_fields(keyspace: u32, key in some_bytes(), consistency in consistency(), ops in batch_ops(), id in of(write_id()), revision in number(), removed: u32, done in batch_done(), txn in txn_id()) {
        let keyspace = KeyspaceId(keyspace);
        let get = codec::encode(&Get { keyspace, key: &key, consistency }).expect("a small head");
        let write = codec::encode(&Write { keyspace, key: &key, condition: Condition::Absent, id }).expect("a small head");
        prop_assert_eq!(codec::decode_borrowed(&get).ok(), Some(Get { keyspace, key: &key, consistency }));
        prop_assert_eq!(codec::decode_borrowed(&write).ok(), Some(Write { keyspace, key: &key, condition: Condition::Absent, id }));
        for head in [get, write] {
            let (prefix, _) = codec::decode_borrowed_prefix::<KeyPrefix<'_>>(&head).expect("a prefix");
            prop_assert_eq!(prefix, KeyPrefix { keyspace, key: &key });
        }
        let batch = Batch { keyspace, ops: ops.iter().map(batch_op).collect(), id };
        let head = codec::encode(&batch).expect("a small head");
        prop_assert_eq!(codec::decode_borrowed(&head).ok(), Some(batch));
        harness::message(&head);
        round_trip(&WriteDone { revision, removed })?;
        round_trip(&done)?;
        let prepare = Prepare { txn, keyspace, ops: ops.iter().map(batch_op).collect() };
        let head = codec::encode(&prepare).expect("a small head");
        prop_assert_eq!(codec::decode_borrowed(&head).ok(), Some(prepare));
        harness::message(&head);
        round_trip(&PrepareDone { removed, rows: done.rows })?;
        round_trip(&Finish { txn, commit: removed % 2 == 0 })?;
        round_trip(&FinishDone { revision })?;
        round_trip(&Resolve { txn })?;
        round_trip(&ResolveDone { commit: removed % 2 == 0 })?;
    }

    #[test]
    fn cluster_messages_round_trip(map in map_done(), create in create_replica(), heartbeat in heartbeat(), to in number(), change in change_replicas()) {
        round_trip(&map)?;
        round_trip(&change)?;
        round_trip(&RemoveReplica { replica: ReplicaId(to) })?;
        round_trip(&create)?;
        round_trip(&heartbeat)?;
        round_trip(&TransferLeader { to: ReplicaId(to) })?;
    }

    #[test]
    fn joins_and_admin_commands_round_trip(join in join(), admin in admin()) {
        round_trip(&join)?;
        round_trip(&admin)?;
    }

    #[test]
    fn status_messages_round_trip(status in status_done(), node in node_status(), replica in replica_status()) {
        round_trip(&status)?;
        round_trip(&node)?;
        round_trip(&replica)?;
    }

    #[test]
    fn raft_messages_and_snapshots_round_trip(messages in vec(raft_message(), 0..4), begin in snapshot_begin(), rows in vec(any::<(u32, u32)>(), 0..20), sent in number()) {
        round_trip(&messages)?;
        round_trip(&begin)?;
        round_trip(&SnapshotChunk { rows })?;
        round_trip(&SnapshotEnd { rows: sent })?;
    }

    #[test]
    fn failures_round_trip(failure in failure()) {
        round_trip(&failure)?;
    }
}

/// Initial inputs of the fuzz targets, and inputs that have revealed bugs.
#[test]
fn fuzz_corpus_does_not_panic() {
    for (target, run) in [("frame", harness::frame as fn(&[u8])), ("message", harness::message)] {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus").join(target);
        let files: Vec<_> = std::fs::read_dir(&folder).expect("the corpus is in the repository").collect();
        assert!(!files.is_empty(), "{} is empty", folder.display());
        for file in files {
            let bytes = std::fs::read(file.expect("a file").path()).expect("a readable file");
            run(&bytes);
            harness::frame_put_right(&bytes);
            if let Some((chosen, head)) = bytes.split_first() {
                harness::DECODERS[usize::from(*chosen) % harness::DECODERS.len()](head);
            }
        }
    }
}

#[test]
fn integer_wider_than_its_field_is_refused() {
    for wide in [&[253, 1, 0, 0, 0, 0, 0, 0, 0][..], &[254; 17], &[255]] {
        assert!(codec::decode::<u32>(wide).is_err(), "{wide:?}");
        harness::message(wide);
    }
    assert_eq!(codec::decode::<u32>(&[252, 7, 0, 0, 0]).ok(), Some(7), "a longer encoding than necessary is valid");
    assert!(codec::decode::<bool>(&[2]).is_err());
    assert!(codec::decode::<Option<u8>>(&[2, 0]).is_err());
    assert!(codec::decode::<Role>(&[3]).is_err());
    assert!(codec::decode::<String>(&[1, 0xff]).is_err());
}

#[test]
fn oversized_head_is_refused_by_both_sides() {
    let text = "x".repeat(HEAD_BYTES_MAX);
    let mut out = vec![7];
    assert!(matches!(codec::encode_into(&text, &mut out), Err(CodecError::TooLarge { .. })));
    assert_eq!(out, [7], "earlier bytes are unchanged");
    let frame = Frame::new(Header::new(Kind::Put), vec![0; HEAD_BYTES_MAX + 1], vec![]);
    assert!(!frame.fits());
    assert_eq!(decode(encoded(&frame)), Err(FrameError::Head(HEAD_BYTES_MAX + 1)));
    let frame = Frame::new(Header::new(Kind::Put), vec![0; HEAD_BYTES_MAX], vec![0; FRAME_BYTES_MAX]);
    assert!(!frame.fits());
    assert!(matches!(decode(encoded(&frame)), Err(FrameError::Length { .. })));
}

#[test]
fn frames_before_the_handshake_are_small() {
    let largest = Frame::new(Header::new(Kind::Hello), vec![0; HANDSHAKE_BYTES_MAX - HEADER_BYTES + 4], vec![]);
    let mut bytes = encoded(&largest);
    assert_eq!(Frame::decode(&mut bytes, HANDSHAKE_BYTES_MAX), Ok(Some(largest.clone())));
    let larger = Frame::new(largest.header, largest.head, vec![0]);
    let mut bytes = encoded(&larger);
    assert!(matches!(Frame::decode(&mut bytes, HANDSHAKE_BYTES_MAX), Err(FrameError::Length { .. })));
}
