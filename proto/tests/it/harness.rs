//! Fuzz harnesses for frames and messages, shared by the property tests of `proto` and the fuzz targets.
//!
//! No input may cause a panic. A decoded frame must respect all limits and encode to the same bytes again. A decoded message must encode to
//! an equal message that is not longer.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use shkv_proto::changes_page::ChangesPage;
use shkv_proto::codec;
use shkv_proto::frame::{Frame, HEADER_BYTES, Kind, VERSION};
use shkv_proto::hashing::frame_checksum;
use shkv_proto::limits::{DEADLINE_MS_MAX, FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, HEAD_BYTES_MAX};
use shkv_proto::map::Map;
use shkv_proto::merge::Page;
use shkv_proto::message::*;
use shkv_proto::route::Routes;
use shkv_proto::tail::{HeartbeatDoneTail, HeartbeatTail, StatusTail};
use std::fmt::Debug;

/// Decodes all frames in `bytes`, as received by a connection.
pub fn frame(bytes: &[u8]) {
    for bytes_max in [HANDSHAKE_BYTES_MAX, FRAME_BYTES_MAX] {
        frames(bytes, bytes_max);
    }
}

/// Like `frame`, but first repairs the length, version and checksum, so that decoding reaches the rest of the header and the head.
pub fn frame_put_right(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(HEADER_BYTES), 0);
    let length = (bytes.len() - 4) as u32;
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    bytes[8] = VERSION;
    let checksum = frame_checksum(&bytes[8..]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    frame(&bytes);
}

/// Decodes `bytes` as the head of every type of message.
pub fn message(bytes: &[u8]) {
    for decoder in DECODERS {
        decoder(bytes);
    }
}

/// A decoder for each type of message head.
pub const DECODERS: [fn(&[u8]); 36] = [
    |bytes| {
        if let Some(hello) = owned::<Hello>(bytes) {
            let _ = hello.common_version();
        }
    },
    decoder::<Welcome>,
    borrowed::<GetOf>,
    decoder::<GetDone>,
    decoder::<Scan>,
    |bytes| {
        if let Some(done) = owned::<ScanDone>(bytes) {
            let tail = vec![7; done.rows.iter().map(|row| row.value_bytes as usize).sum::<usize>().min(1 << 20)];
            if let Ok(page) = Page::decode(&Bytes::copy_from_slice(bytes), tail.into()) {
                assert_eq!((page.rows.len(), page.next, page.revision), (done.rows.len(), done.next, done.revision));
            }
        }
    },
    decoder::<CountDone>,
    decoder::<Changes>,
    |bytes| {
        if let Some(done) = owned::<ChangesDone>(bytes) {
            let values = done.changes.iter().filter_map(|change| change.value_bytes);
            let tail = vec![7; values.map(|bytes| bytes as usize).sum::<usize>().min(1 << 20)];
            if let Ok(page) = ChangesPage::decode(bytes, tail.into()) {
                assert_eq!((page.changes.len(), page.upto, page.first), (done.changes.len(), done.upto, done.first));
            }
        }
    },
    borrowed::<WriteOf>,
    borrowed::<BatchOf>,
    borrowed::<KeyPrefixOf>,
    decoder::<WriteDone>,
    decoder::<BatchDone>,
    borrowed::<PrepareOf>,
    decoder::<PrepareDone>,
    decoder::<Finish>,
    decoder::<FinishDone>,
    decoder::<Resolve>,
    decoder::<ResolveDone>,
    |bytes| {
        if let Some(done) = owned::<MapDone>(bytes) {
            map(done.map);
        }
    },
    decoder::<CreateReplica>,
    decoder::<TransferLeader>,
    |bytes| {
        if let Some(map_of_beat) = owned::<Heartbeat>(bytes).and_then(|beat| beat.map) {
            map(map_of_beat);
        }
    },
    decoder::<BuildInfo>,
    decoder::<AccessRequest>,
    decoder::<AccessDone>,
    decoder::<NodeStatus>,
    decoder::<ReplicaStatus>,
    decoder::<StatusDone>,
    decoder::<Vec<RaftMessage>>,
    decoder::<SnapshotBegin>,
    decoder::<SnapshotChunk>,
    decoder::<SnapshotEnd>,
    decoder::<Failure>,
    |bytes| {
        StatusTail::decode(bytes).encode().expect("a decoded tail can be encoded");
        HeartbeatDoneTail::decode(bytes).encode().expect("a decoded tail can be encoded");
        if let Some(tail) = HeartbeatTail::decode(bytes) {
            assert_eq!(HeartbeatTail::decode(&tail.encode().expect("a small tail")), Some(tail));
        }
    },
];

fn frames(bytes: &[u8], bytes_max: usize) {
    let mut buffer = BytesMut::from(bytes);
    let room = buffer.capacity();
    loop {
        let held = buffer.len();
        let decoded = Frame::decode(&mut buffer, bytes_max);
        assert!(buffer.capacity() <= room, "decoding a frame must not allocate");
        match decoded {
            Ok(Some(frame)) => {
                let at = bytes.len() - held;
                let used = held - buffer.len();
                assert_eq!(frame.wire_bytes(), used);
                assert!(used - 4 <= bytes_max && frame.head.len() <= HEAD_BYTES_MAX && frame.fits());
                assert!(frame.header.deadline_ms <= DEADLINE_MS_MAX);
                if frame.header.kind != Kind::Unknown {
                    let mut again = BytesMut::new();
                    frame.encode(&mut again);
                    assert_eq!(again, bytes[at..at + used], "a frame has one encoding");
                }
                message(&frame.head);
            }
            Ok(None) => return assert_eq!(buffer.len(), held, "an incomplete frame stays in the buffer"),
            Err(_) => return,
        }
    }
}

fn decoder<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    owned::<T>(bytes);
}

/// Decodes the bytes as a `T`. Checks that encoding the value needs no more bytes, and that decoding those gives an equal value.
fn owned<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let whole = codec::decode::<T>(bytes).ok();
    match codec::decode_prefix::<T>(bytes) {
        Ok((value, used)) => {
            assert!(used <= bytes.len());
            let again = codec::encode(&value).expect("a decoded value can be encoded");
            assert!(again.len() <= used, "encoding a decoded value must not make it longer");
            assert_eq!(codec::decode::<T>(&again).expect("an encoded value can be decoded"), value);
            assert_eq!(whole.is_some(), used == bytes.len(), "`decode` fails only for trailing bytes");
        }
        Err(_) => assert!(whole.is_none()),
    }
    whole
}

/// A type that borrows from the bytes from which it is decoded.
trait Borrowing {
    type Of<'a>: serde::Deserialize<'a> + Serialize + PartialEq + Debug;
}

macro_rules! borrowing {
    ($($of:ident = $name:ident),*) => {
        $(struct $of; impl Borrowing for $of { type Of<'a> = $name<'a>; })*
    };
}
borrowing!(GetOf = Get, WriteOf = Write, BatchOf = Batch, KeyPrefixOf = KeyPrefix, PrepareOf = Prepare);

fn borrowed<B: Borrowing>(bytes: &[u8]) {
    let Ok((value, used)) = codec::decode_borrowed_prefix::<B::Of<'_>>(bytes) else {
        return assert!(codec::decode_borrowed::<B::Of<'_>>(bytes).is_err());
    };
    assert_eq!(codec::decode_borrowed::<B::Of<'_>>(bytes).is_ok(), used == bytes.len());
    let again = codec::encode(&value).expect("a decoded value can be encoded");
    assert!(again.len() <= used, "encoding a decoded value must not make it longer");
    // Values with different lifetimes cannot be compared, but their encodings can.
    let value = codec::decode_borrowed::<B::Of<'_>>(&again).expect("an encoded value can be decoded");
    assert_eq!(codec::encode(&value).expect("a decoded value can be encoded"), again);
}

/// Checks that routing works with every valid map.
fn map(map: Map) {
    if map.check().is_err() {
        return;
    }
    let keyspaces: Vec<_> = map.keyspaces.iter().map(|keyspace| keyspace.id).collect();
    let routes = Routes::new(map, None);
    for keyspace in keyspaces {
        let shard = routes.shard_of(keyspace, b"key").expect("a valid map has a shard for every key");
        assert!(shard.part.contains(b"key"));
        assert!(routes.target(shard, Consistency::Linearizable, b"key", 1).is_some());
    }
}
