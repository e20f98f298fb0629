//! Benchmarks of a node's parts: appending to the log, including fdatasync; committing an entry on three replicas; applying it; reading a
//! row and a page of rows, from memory and from redb. Run with `cargo bench -p shkv-node --features bench`.

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use shkv_node::bench_parts::{Groups, RequestStats, ShardRows};
use shkv_node::disk::LocalDisk;
use shkv_node::log::{Log, LogEntry, ShardWrite};
use shkv_proto::{KeyspaceId, Kind, NodeId, ShardId};
use std::sync::Arc;

/// Size of an entry with one put, as in the end-to-end benchmarks.
const ENTRY_BYTES: usize = 160;
/// Size of a log segment, in bytes.
const SEGMENT_BYTES: u64 = 64 << 20;
/// Minimum size of a core's private cache, in bytes.
const CACHE_OF_PROCESSOR: usize = 1 << 20;
/// Numbers of entries or rows per write that are measured.
const SIZES: [u64; 3] = [1, 16, 256];

fn entry(index: u64) -> LogEntry {
    LogEntry { index, term: 1, kind: 0, data: Bytes::from(vec![7; ENTRY_BYTES]) }
}

fn append(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log");
    for size in SIZES {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let (log, _) =
            Log::open(Arc::new(LocalDisk(folder.path().to_owned())), NodeId(1), SEGMENT_BYTES).expect("the log opens");
        let mut next = 1;
        group.throughput(Throughput::Elements(size));
        group.bench_function(format!("append and sync {size}"), |bencher| {
            let make = || {
                let entries = (next..next + size).map(entry).collect();
                next += size;
                [ShardWrite { shard: 1, entries, ..ShardWrite::default() }]
            };
            bencher.iter_batched(
                make,
                |writes| log.append(&writes).expect("space on the disk"),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn consensus(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("consensus");
    for (count, others, between) in [(1, 0, "nothing"), (256, 0, "nothing"), (256, CACHE_OF_PROCESSOR, "other work")] {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let mut groups = Groups::new(folder.path(), count, others).expect("the log opens");
        group.throughput(Throughput::Elements(u64::from(count)));
        group.bench_function(format!("an entry in each of {count} groups, {between} between turns"), |bencher| {
            bencher.iter_custom(|rounds| {
                let before = groups.applied;
                let spent = (0..rounds).map(|_| groups.propose(ENTRY_BYTES)).sum();
                assert!(groups.applied - before >= rounds * u64::from(count), "the leaders have applied all entries");
                spent
            });
        });
    }
    group.finish();
}

/// Number of rows in the shard.
const ROWS: u64 = 100_000;
/// Number of rows in a page.
const PAGE_ROWS: u32 = 100;
/// Size of the store's cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;

fn key(number: u64) -> [u8; 24] {
    let mut key = *b"user00000000000000000000";
    let digits = format!("{:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    key[4..].copy_from_slice(digits.as_bytes());
    key
}

/// Returns an entry that writes `count` rows, starting with the row `first`.
fn puts(first: u64, count: u64) -> Bytes {
    let keys: Vec<_> = (first..first + count).map(|number| key(number % ROWS)).collect();
    let puts: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (&key[..], &[7; 100][..])).collect();
    ShardRows::entry(&puts, 1, first + 1).expect("the keys are short")
}

fn filled(folder: &std::path::Path) -> ShardRows {
    let mut rows = ShardRows::new(folder, CACHE_BYTES).expect("space on the disk");
    for first in (0..ROWS).step_by(1_000) {
        rows.apply(&puts(first, 1_000)).expect("a valid entry");
    }
    rows
}

fn rows(criterion: &mut Criterion) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let mut rows = filled(folder.path());
    let mut next = ROWS;
    let mut group = criterion.benchmark_group("rows");
    for size in SIZES {
        group.throughput(Throughput::Elements(size));
        group.bench_function(format!("apply an entry of {size}"), |bencher| {
            let make = || {
                next += size;
                puts(next - size, size)
            };
            bencher.iter_batched(make, |entry| rows.apply(&entry).expect("a valid entry"), BatchSize::SmallInput);
        });
    }
    for source in ["memory", "redb"] {
        if source == "redb" {
            rows.flush().expect("space on the disk");
        }
        group.throughput(Throughput::Elements(1));
        group.bench_function(format!("get from {source}"), |bencher| {
            bencher.iter(|| {
                next += 1;
                rows.has(&key(next * 7 % ROWS)).expect("the file can be read")
            });
        });
        group.throughput(Throughput::Elements(u64::from(PAGE_ROWS)));
        group.bench_function(format!("page from {source}"), |bencher| {
            bencher.iter(|| {
                next += 1;
                rows.page(&key(next * 7 % ROWS), PAGE_ROWS).expect("the file can be read")
            });
        });
    }
    group.finish();
}

/// Counting may cost 2 % of the fastest request, a pipelined get, which is 34 ns.
fn counting(criterion: &mut Criterion) {
    let stats = RequestStats::default();
    stats.set_keyspace(ShardId(1), KeyspaceId(1));
    let mut latency_ns = 0;
    criterion.bench_function("count a request", |bencher| {
        bencher.iter(|| {
            latency_ns = (latency_ns + 1) % 10_000;
            stats.record(Kind::Get, ShardId(1), 0, latency_ns, 1);
        });
    });
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    append(&mut criterion);
    consensus(&mut criterion);
    rows(&mut criterion);
    counting(&mut criterion);
    criterion.final_summary();
}
