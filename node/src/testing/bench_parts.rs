//! Parts of a node for benchmarks: the rows of one replica, and Raft groups without rows.

#![expect(clippy::disallowed_methods, reason = "reads the clock: to measure")]

use crate::disk::LocalDisk;
use crate::log::records::RecordBatch;
use crate::log::{EntryId, Log};
use crate::machine::{self, EntryBuilder, EntryOrigin, WriteKind};
use crate::replica::{Outgoing, Replica};
use crate::rows::page::{self, PageLimits};
use crate::rows::shard_state::ShardState;
use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
use crate::rows::view::View;
use bytes::Bytes;
use shkv_proto::append_entries::Append;
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::message::{Condition, Consistency, Scan, SnapshotHead, Write, WriteId};
use shkv_proto::{KeyspaceId, NodeId, ReplicaId, ShardId};
use std::collections::VecDeque;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use crate::request_stats::RequestStats;

const SHARD: ShardId = ShardId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// The rows of one replica.
pub struct ShardRows {
    store: Store,
    view: View,
}

impl ShardRows {
    /// Creates an empty replica with its own redb file in a directory.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn new(folder: &Path, cache_bytes: usize) -> Result<Self, Box<dyn Error>> {
        let (store, _) = Store::open(&LocalDisk(folder.to_owned()), cache_bytes)?;
        store.create_replica(SHARD, &meta(0))?;
        let base = store.base(SHARD)?;
        Ok(Self { store, view: View::new(base, ShardState::default(), EntryId::default(), 0) })
    }

    /// Encodes a log entry with a put for each pair of key and value. Each put has a write id; `first` is the first sequence number.
    ///
    /// # Errors
    /// If a key is too long.
    pub fn entry(puts: &[(&[u8], &[u8])], client: u64, first: u64) -> Result<Bytes, Box<dyn Error>> {
        let mut builder = EntryBuilder::default();
        builder.begin(1);
        for ((key, value), sequence) in puts.iter().zip(first..) {
            let id = WriteId { client, sequence, answered: sequence - 1, age_ms: 0 };
            let write = Write { keyspace: KEYSPACE, key, condition: Condition::Always, id: Some(id.into()) };
            builder.add(WriteKind::Put, &codec::encode(&write)?, value);
        }
        Ok(builder.finish())
    }

    /// Applies an entry as a leader does. Returns the number of responses.
    ///
    /// # Errors
    /// If the entry is invalid.
    pub fn apply(&mut self, entry: &Bytes) -> Result<usize, Box<dyn Error>> {
        let mut answers = Vec::new();
        machine::apply(entry, EntryOrigin { shard: SHARD, term: 1 }, &mut self.view, Some(&mut answers))?;
        Ok(answers.len())
    }

    /// Flushes the memtable to redb.
    ///
    /// # Errors
    /// Errors of the disk.
    pub fn flush(&mut self) -> Result<(), Box<dyn Error>> {
        let table = Arc::new(std::mem::take(&mut self.view.active));
        let (meta, shard_state) = (meta(self.view.revision), ShardState::default());
        self.store.flush(&[ShardFlush { shard: SHARD, meta, table, shard_state }], &Default::default())?;
        self.view.base = self.store.base(SHARD)?;
        Ok(())
    }

    /// Returns whether a key has a row.
    ///
    /// # Errors
    /// Errors of the disk.
    pub fn has(&self, key: &[u8]) -> Result<bool, Box<dyn Error>> {
        Ok(self.view.get(key)?.is_some())
    }

    /// Reads a page of up to `rows` rows, starting at a key. Returns the number of rows read.
    ///
    /// # Errors
    /// Errors of the disk.
    pub fn page(&self, start: &[u8], rows: u32) -> Result<usize, Box<dyn Error>> {
        let scan = Scan {
            keyspace: KEYSPACE,
            start: start.to_vec(),
            end: None,
            reverse: false,
            keys_only: false,
            rows_max: rows,
            bytes_max: u32::MAX,
            consistency: Consistency::Linearizable,
            other_shards: vec![],
        };
        let limits = PageLimits { rows: rows as usize, bytes: usize::MAX };
        Ok(page::read_in_place(&[&self.view], &scan, limits)?.rows.len())
    }
}

fn meta(revision: u64) -> ReplicaMeta {
    let state = SnapshotHead { index: revision, term: 1, ..SnapshotHead::default() };
    let (keyspace, part) = (KEYSPACE, Part::all());
    ReplicaMeta { replica: ReplicaId(1), keyspace, part, replica_nodes: vec![], state, revision }
}

/// Number of replicas in each group.
const REPLICAS: u64 = 3;
/// Timestamp of all messages. It can be constant, because the benchmark uses no leases.
const NOW: u64 = 1;
/// Size of a cache line of the processor.
const LINE_BYTES: usize = 64;

/// A message between two replicas.
enum Message {
    Raft(Outgoing),
    Append(Append, Option<Bytes>),
}

/// Raft groups of three replicas, without network and disk: messages are delivered immediately, and log writes are durable immediately.
pub struct Groups {
    /// Indexed by replica, then by group.
    replicas: Vec<Vec<Replica>>,
    messages: VecDeque<Message>,
    /// Number of log writes.
    writes: u64,
    records: RecordBatch,
    /// Memory that is written to between two steps, to evict the replicas from the processor's caches.
    other_memory: Vec<u8>,
    /// Total time of all steps.
    spent: Duration,
    /// Number of applied entries, summed over all replicas.
    pub applied: u64,
}

impl Groups {
    /// Creates `count` groups, each led by its first replica. `other_bytes` of memory are written to between two steps,
    /// as if the processor had other work. Only the header of a log is written to the directory.
    ///
    /// # Errors
    /// If the log cannot be created.
    pub fn new(folder: &Path, count: u32, other_bytes: usize) -> Result<Self, Box<dyn Error>> {
        let (log, _) = Log::open(Arc::new(LocalDisk(folder.to_owned())), NodeId(1), 64 << 10)?;
        let log = Arc::new(log);
        let state = SnapshotHead { term: 0, voters: (1..=REPLICAS).map(ReplicaId).collect(), ..meta(0).state };
        let open = |id, shard| Replica::open(ShardId(shard), ReplicaId(id), &log, Default::default(), state.clone());
        let replicas =
            (1..=REPLICAS).map(|id| (0..count).map(|shard| open(id, shard)).collect()).collect::<Result<_, _>>()?;
        let (messages, other_memory) = (VecDeque::new(), vec![0; other_bytes]);
        let mut groups = Self {
            replicas,
            messages,
            writes: 0,
            records: RecordBatch::default(),
            other_memory,
            spent: Duration::ZERO,
            applied: 0,
        };
        (0..count as usize).for_each(|group| groups.step(0, group, |replica, _| replica.campaign(0)));
        groups.deliver();
        Ok(groups)
    }

    /// Proposes an entry of `bytes` bytes in every group, and runs the replicas until all messages are delivered. Returns the total time of
    /// their steps.
    pub fn propose(&mut self, bytes: usize) -> Duration {
        let before = self.spent;
        let data = Bytes::from(vec![7; bytes]);
        for group in 0..self.replicas[0].len() {
            self.step(0, group, |replica, messages| {
                let mut direct = vec![];
                replica.propose(data.clone(), NOW, &mut direct);
                messages.extend(direct.into_iter().map(|append| Message::Append(append, Some(data.clone()))));
            });
        }
        self.deliver();
        self.spent - before
    }

    fn deliver(&mut self) {
        while let Some(message) = self.messages.pop_front() {
            let (to, shard) = match &message {
                Message::Raft(message) => (message.head.to, message.head.shard),
                Message::Append(append, _) => (append.to, append.shard),
            };
            self.step(to.0 as usize - 1, shard.0 as usize, |replica, _| match message {
                Message::Raft(Outgoing { head, data }) => drop(replica.step(&head, data, 0)),
                Message::Append(append, data) => {
                    if let Some((head, data)) = replica.receive_append(&append, data, 0) {
                        replica.step(&head, data, 0);
                    }
                }
            });
        }
    }

    fn step(&mut self, replica: usize, group: usize, event: impl FnOnce(&mut Replica, &mut VecDeque<Message>)) {
        self.other_memory.iter_mut().step_by(LINE_BYTES).for_each(|byte| *byte = byte.wrapping_add(1));
        let started = Instant::now();
        let replica = &mut self.replicas[replica][group];
        event(replica, &mut self.messages);
        let mut out = vec![];
        while replica.has_ready() {
            if let Some(output) = replica.output(NOW, &mut out, self.writes + 1, &mut self.records) {
                self.messages.extend(out.drain(..).chain(output.after_write).map(Message::Raft));
                self.messages.extend(output.answer.map(|answer| Message::Append(answer, None)));
                if output.writes {
                    self.writes += 1;
                    self.records.clear();
                    replica.persisted(self.writes);
                }
            }
            let committed = replica.take_committed(u64::MAX).expect("recent entries are in memory");
            if let Some(last) = committed.last() {
                self.applied += committed.len() as u64;
                replica.applied_to(last.index);
            }
        }
        self.spent += started.elapsed();
    }
}
