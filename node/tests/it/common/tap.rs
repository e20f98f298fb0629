//! A proxy in front of a node that counts the messages between nodes, and can delay or drop the end of a snapshot.

#![expect(clippy::disallowed_methods, reason = "a test starts tasks")]

use bytes::BytesMut;
use shkv_net::session::FrameReader;
use shkv_proto::append_entries::Append;
use shkv_proto::message::RaftMessage;
use shkv_proto::{Frame, Kind, codec};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify};

/// The messages that a proxy has forwarded, in both directions.
#[derive(Default)]
pub struct Traffic {
    /// Raft messages with entries.
    pub appends: AtomicU64,
    /// Entries in these messages.
    pub entries: AtomicU64,
    /// Frames without Raft messages, except pings, which a timer sends. A request and its response count as one.
    pub others: AtomicU64,
    /// Notified when the last frame of a snapshot arrives.
    pub snapshot_end: Notify,
    /// That frame waits while this is locked.
    pub snapshot_gate: Mutex<()>,
    /// Whether the next such frame is dropped.
    pub drops_snapshot_end: AtomicBool,
}

impl Traffic {
    fn count(&self, frame: &Frame) {
        if frame.header.kind == Kind::AppendEntries {
            let mut rest = &frame.tail[..];
            let entries =
                std::iter::from_fn(|| Append::decode(&mut rest)).filter(|(_, data)| data.is_some()).count() as u64;
            self.appends.fetch_add(entries, Ordering::Relaxed);
            self.entries.fetch_add(entries, Ordering::Relaxed);
            return;
        }
        if frame.header.kind != Kind::Raft {
            self.others.fetch_add(u64::from(!matches!(frame.header.kind, Kind::Ping | Kind::Done)), Ordering::Relaxed);
            return;
        }
        let messages: Vec<RaftMessage> = codec::decode(&frame.head).unwrap();
        let entries = messages.iter().map(|message| message.entries.len()).filter(|entries| *entries > 0);
        self.appends.fetch_add(entries.clone().count() as u64, Ordering::Relaxed);
        self.entries.fetch_add(entries.sum::<usize>() as u64, Ordering::Relaxed);
    }

    /// Returns the totals: messages with entries, entries, other frames.
    pub fn totals(&self) -> [u64; 3] {
        [&self.appends, &self.entries, &self.others].map(|count| count.load(Ordering::Relaxed))
    }
}

/// Starts a proxy to `target` and returns its address. It runs until the runtime stops.
pub async fn proxy_to(target: String, traffic: Arc<Traffic>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(&target).await else { continue };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let ((near_reader, near_writer), (far_reader, far_writer)) = (near.into_split(), far.into_split());
            tokio::spawn(forward(near_reader, far_writer, traffic.clone()));
            tokio::spawn(forward(far_reader, near_writer, traffic.clone()));
        }
    });
    addr
}

async fn forward(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, traffic: Arc<Traffic>) {
    let mut reader = FrameReader::new(from);
    reader.handshake_done();
    let (mut frames, mut bytes) = (Vec::new(), BytesMut::new());
    while let Ok(true) = reader.next_batch(&mut frames).await {
        for frame in frames.drain(..) {
            traffic.count(&frame);
            if frame.header.kind == Kind::SnapshotEnd {
                traffic.snapshot_end.notify_one();
                drop(traffic.snapshot_gate.lock().await);
                if traffic.drops_snapshot_end.swap(false, Ordering::Relaxed) {
                    continue;
                }
            }
            frame.encode(&mut bytes);
        }
        if to.write_all(&bytes.split()).await.is_err() {
            return;
        }
    }
}
