//! Backups that run for long: their costs, and compactions beside moments and readers.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test reads the clock, and panics on errors")]

use crate::backup::start;
use rand::RngExt;
use serde_json::Value;
use shkv_client::Client;
use shkv_tests::bucket::{MemoryBucket, Role};
use shkv_tests::{Cluster, TIMEOUT, wait_for, wait_until};
use std::ops::RangeInclusive;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

const URL: &str = "s3://copies/shkv";

/// A cluster, a bucket, and a cluster for restores.
struct Setup {
    cluster: Cluster,
    client: Client,
    bucket: MemoryBucket,
    target: Cluster,
    _data: [tempfile::TempDir; 2],
}

/// A running `backup --follow`.
struct Follower {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Setup {
    async fn start(shards: &str) -> Self {
        let (data, cluster) = start(&["--nodes", "1", "--shards", shards]);
        let (target_data, target) = start(&["--nodes", "1", "--shards", "1"]);
        Self {
            client: cluster.client().await,
            cluster,
            bucket: MemoryBucket::start().await,
            target,
            _data: [data, target_data],
        }
    }

    fn spawn(&self, role: Role, args: &[&str]) -> Child {
        let cluster = if role == Role::Writer { &self.cluster } else { &self.target };
        let mut command = Command::from(cluster.command(args));
        command.args(["--output", "json"]).envs(self.bucket.environment(role));
        command.stdout(Stdio::piped()).stderr(shkv_tests::captured()).kill_on_drop(true).spawn().unwrap()
    }

    fn follow(&self, keep: &str) -> Follower {
        let mut process = self.spawn(Role::Writer, &["backup", URL, "--follow", "--every", "1ms", "--keep", keep]);
        Follower { lines: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }

    fn restore(&self, into: &str, flags: &[&str]) -> Child {
        self.spawn(Role::Reader, &[&["restore", URL, "--only", "default", "--into", into], flags].concat())
    }

    /// Overwrites `rows` rows at once, with values that start with the round and do not compress.
    async fn write(&self, prefix: &str, rows: u32, bytes: usize, round: u32) {
        let mut batch = self.client.batch();
        for row in 0..rows {
            let mut value = vec![0; bytes];
            rand::rng().fill(&mut value[..]);
            value[..4].copy_from_slice(&round.to_le_bytes());
            batch = batch.put(format!("{prefix}/{row}"), value);
        }
        batch.await.unwrap();
    }

    /// Returns the round of the rows with the prefix `hot`, which must be the same in all.
    async fn round_in(&self, keyspace: &str, rows: u32) -> u32 {
        let keyspace = self.target.client().await.keyspace(keyspace).await.unwrap();
        let mut rounds = Vec::new();
        for row in 0..rows {
            let value = keyspace.get(format!("hot/{row}")).await.unwrap().unwrap().value;
            rounds.push(u32::from_le_bytes(value[..4].try_into().unwrap()));
        }
        assert!(rounds.iter().all(|round| *round == rounds[0]), "{rounds:?}");
        rounds[0]
    }

    fn row_files(&self) -> Vec<String> {
        self.bucket.contents().objects.keys().filter(|key| key.ends_with(".rows")).cloned().collect()
    }
}

impl Follower {
    /// Returns the next moment that it has reported.
    async fn next(&mut self) -> Value {
        let line = tokio::time::timeout(TIMEOUT, self.lines.next_line()).await.expect("no moment is added");
        serde_json::from_str(&line.unwrap().unwrap()).unwrap()
    }

    /// Waits for a moment that has all earlier writes, and returns its time.
    async fn catch_up(&mut self) -> String {
        let now_ms = shkv_net::platform::unix_time().as_millis() as u64;
        while self.next().await["unix_ms"].as_u64().unwrap() < now_ms {}
        self.next().await["time"].as_str().unwrap().to_owned()
    }
}

async fn succeeds(process: Child) {
    assert!(process.wait_with_output().await.unwrap().status.success());
}

fn is_of_compacted_base(key: &str) -> bool {
    key.matches('/').count() == 4
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_survives_a_compaction() {
    check_readers_beside_compactions(&[true], 5..=5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step processes: takes long"]
async fn readers_survive_a_compaction_before_any_request() {
    check_readers_beside_compactions(&[true, false], 1..=u64::MAX).await;
}

/// Replaces all files after each number of `requests` of a restore or of `verify`, until it needs fewer.
async fn check_readers_beside_compactions(are_restores: &[bool], requests: RangeInclusive<u64>) {
    let setup = Setup::start("1").await;
    let bucket = &setup.bucket;
    let mut round = 0;
    setup.write("hot", 4, 10_000, round).await;
    let mut follower = setup.follow("2");
    follower.next().await;
    for &is_restore in are_restores {
        for allowed in requests.clone() {
            // The reader and the backup take turns.
            let last = bucket.usage(Role::Reader).requests + allowed;
            bucket.hold(move |role, number, _| role == Role::Writer || number > last);
            let into = format!("after{allowed}");
            let mut reader = if is_restore {
                setup.restore(&into, &[])
            } else {
                setup.spawn(Role::Reader, &["backup", "verify", URL])
            };
            let is_held = || bucket.usage(Role::Reader).requests > last;
            wait_until("the reader is held or done", async || is_held() || reader.try_wait().unwrap().is_some()).await;
            if !is_held() {
                assert!(allowed > 5, "{allowed}");
                succeeds(reader).await;
                break;
            }
            let old = setup.row_files();
            round += 1;
            setup.write("hot", 4, 10_000, round).await;
            bucket.hold(|role, _, _| role == Role::Reader);
            follower.catch_up().await;
            let is_replaced = |now: &Vec<String>| now.iter().all(|key| !old.contains(key));
            wait_for("all files are replaced", async || setup.row_files(), is_replaced).await;
            bucket.hold(|role, _, _| role == Role::Writer);
            succeeds(reader).await;
            assert!(!is_restore || setup.round_in(&into, 4).await == round);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn moments_are_added_during_a_compaction() {
    let setup = Setup::start("1").await;
    setup.bucket.hold(|_, _, key| is_of_compacted_base(key));
    let mut follower = setup.follow("1");
    for round in 0..5 {
        setup.write("hot", 4, 10_000, round).await;
        follower.catch_up().await;
    }
    setup.bucket.hold(|_, _, _| false);
    let read = async || {
        follower.catch_up().await;
        setup.row_files()
    };
    wait_for("the copy is compacted", read, |files| is_of_compacted_base(&files[0])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_without_room_blocks_no_backup() {
    let setup = Setup::start("1").await;
    let backup = async || succeeds(setup.spawn(Role::Writer, &["backup", URL, "--keep", "1"])).await;
    let write = async |bytes, round| {
        setup.write("hot", 4, bytes, round).await;
        setup.write("other", 5, bytes, round).await;
    };
    write(1 << 20, 0).await;
    backup().await;
    // Room for the changes, and for the first part of a new base.
    setup.bucket.contents().quota_bytes = Some((26 << 20) + 100_000);
    write(1 << 20, 1).await;
    backup().await;
    assert!(!setup.row_files().iter().any(|key| is_of_compacted_base(key)));
    assert!(setup.bucket.contents().bytes() < 19 << 20, "the failed compaction has kept its space");

    // A killed compaction has taken the room for the next moment.
    let leftover = setup.row_files()[0].replace("000000000000.rows", "000000000999/000000000000.rows");
    setup.bucket.contents().objects.insert(leftover, vec![0; 8 << 20].into());
    write(20_000, 2).await;
    backup().await;
    succeeds(setup.restore("copy", &[])).await;
    assert_eq!(setup.round_in("copy", 4).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step processes: takes long"]
async fn damage_that_a_compaction_finds_is_repaired() {
    let setup = Setup::start("1").await;
    let backup = || setup.spawn(Role::Writer, &["backup", URL, "--keep", "1"]);
    setup.write("hot", 4, 10_000, 0).await;
    succeeds(backup()).await;
    setup.write("other", 1, 4, 0).await;
    succeeds(backup()).await;
    let first = setup.row_files().remove(0);
    setup.bucket.contents().objects.entry(first).and_modify(|object| *object = vec![0; object.len()].into());
    setup.write("hot", 4, 10_000, 1).await;
    assert!(!backup().wait_with_output().await.unwrap().status.success());
    succeeds(backup()).await;
    succeeds(setup.spawn(Role::Reader, &["backup", "verify", URL])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn costs_do_not_grow_with_age() {
    check_costs("5", 4).await; // small changes that no compaction removes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step processes: takes long"]
async fn costs_do_not_grow_with_kept_moments() {
    check_costs("10000", 100_000).await; // changes of many times the rows
}

/// Counts the requests of moments and restores, after many changes of a row with this size.
async fn check_costs(keep: &str, bytes: usize) {
    const ROUNDS: u32 = 40;
    let setup = Setup::start("1").await;
    let bucket = &setup.bucket;
    setup.write("cold", 1, 100_000, 0).await;
    let mut follower = setup.follow(keep);
    let mut times = Vec::new();
    for round in 0..ROUNDS {
        setup.write("hot", 1, bytes, round).await;
        times.push(follower.catch_up().await);
    }
    follower.process.kill().await.unwrap();
    let last = bucket.contents().objects.keys().rfind(|key| key.starts_with("shkv/moments/")).cloned().unwrap();
    let moments: u64 = last["shkv/moments/n".len()..][..10].parse().unwrap();
    let followed = bucket.usage(Role::Writer).requests;
    assert!(followed <= 14 * moments, "{followed} requests for {moments} moments");

    // Another process has no more to do. This one also finishes the work of the killed one.
    bucket.contents().objects.remove("shkv/writing");
    succeeds(setup.spawn(Role::Writer, &["backup", URL, "--keep", keep])).await;
    let single = bucket.usage(Role::Writer).requests - followed;
    assert!(single <= 60, "{single} requests for one moment");
    assert!(keep != "5" || setup.row_files().len() <= 10, "{:?}", setup.row_files());

    succeeds(setup.restore("newest", &[])).await;
    assert_eq!(setup.round_in("newest", 1).await, ROUNDS - 1);
    let usage = bucket.usage(Role::Reader);
    assert!(usage.requests <= 16 && usage.read_bytes < 2 << 20, "{usage:?}");
    if keep != "5" {
        bucket.contents().delay = Duration::from_millis(20);
        succeeds(setup.restore("earlier", &["--at", &times[25]])).await;
        assert_eq!(setup.round_in("earlier", 1).await, 25);
        assert!(bucket.usage(Role::Reader).requests <= usage.requests + 24);
        succeeds(setup.spawn(Role::Reader, &["backup", "verify", URL])).await;
        assert!(bucket.usage(Role::Reader).in_flight_max > 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step processes: takes long"]
async fn old_backup_in_a_slow_bucket_stays_fast() {
    const ROWS: u32 = 100_000;
    const HOT_ROWS: u32 = 32;
    let setup = Setup::start("8").await;
    let bucket = &setup.bucket;
    for part in 0..ROWS / 1_000 {
        setup.write(&format!("cold/{part}"), 1_000, 1_000, 0).await;
    }
    let mut follower = setup.follow("1440");
    for round in 0..5_000 {
        setup.write("hot", HOT_ROWS, 1_000, round).await;
        follower.next().await;
    }
    bucket.contents().delay = Duration::from_millis(20);
    follower.catch_up().await;
    let earlier_requests = bucket.usage(Role::Writer).requests;
    let began = Instant::now();
    let restore = setup.restore("copy", &[]);
    let restore = tokio::spawn(async move {
        succeeds(restore).await;
        began.elapsed()
    });
    let mut moments = Vec::new();
    while moments.len() < 30 || !restore.is_finished() {
        let began = Instant::now();
        setup.write("hot", HOT_ROWS, 1_000, 5_000).await;
        follower.next().await;
        moments.push(began.elapsed());
    }
    let restore = restore.await.unwrap();
    let requests = (bucket.usage(Role::Writer).requests - earlier_requests) / moments.len() as u64;
    moments.sort_unstable();
    let slowest = moments[moments.len() - 1];
    println!("moment: {requests} requests, median {:?}, slowest {slowest:?}", moments[moments.len() / 2]);
    println!("restore: {restore:?}, {:?}; {} files with rows", bucket.usage(Role::Reader), setup.row_files().len());
    assert!(setup.round_in("copy", HOT_ROWS).await >= 4_999);
    assert_eq!(
        setup.target.client().await.keyspace("copy").await.unwrap().count(..).await.unwrap(),
        u64::from(ROWS + HOT_ROWS)
    );
    assert!(slowest <= Duration::from_secs(2) && restore <= Duration::from_secs(60));
}
