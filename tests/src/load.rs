//! Write load: clients that write continuously and record which writes were acknowledged.

#![expect(clippy::disallowed_methods, clippy::expect_used, reason = "tests wait, read the clock, and panic on failure")]

use crate::wait_for;
use shkv_client::{Client, Error};
use shkv_net::task::boxed;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Pause between two writes of a writer while the test waits for something other than writes. Without it, the writers
/// would take the processors from all other tests.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(10);

/// Running writers.
pub struct Load {
    progress: Arc<Progress>,
    writers: Vec<JoinHandle<Report>>,
}

#[derive(Default)]
struct Progress {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    /// Number of acknowledged writes up to which the writers do not pause.
    wanted: AtomicU64,
}

/// The outcomes of all writes.
#[derive(Debug, Default)]
pub struct Report {
    /// Acknowledged rows: the key, and the number that was written as the value.
    pub written: Vec<(String, u64)>,
    /// Errors of writes whose outcome is unknown.
    pub unknown: Vec<Error>,
    /// Errors of writes that were not done.
    pub failed: Vec<Error>,
    /// Longest time between two acknowledged writes of one writer.
    pub longest_gap: Duration,
}

impl Load {
    /// Starts `count` writers with distinct keys. Each row is written once.
    #[must_use]
    pub fn start(client: &Client, name: &str, count: usize) -> Self {
        let progress = Arc::new(Progress::default());
        let writer = |number: usize| {
            let client = client.clone();
            let progress = progress.clone();
            let name = format!("{name}/{number}");
            tokio::spawn(boxed(async move { write(&client, &name, &progress).await }))
        };
        Self { writers: (0..count).map(writer).collect(), progress }
    }

    /// Returns the number of acknowledged writes so far.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.progress.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `more` further writes have been acknowledged.
    pub async fn progress(&self, more: u64) {
        let wanted = self.acknowledged() + more;
        self.progress.wanted.store(wanted, Ordering::Relaxed);
        let event = format!("{wanted} writes are acknowledged");
        wait_for(&event, async || self.acknowledged(), |acknowledged| *acknowledged >= wanted).await;
    }

    /// Stops the writers and returns their results.
    pub async fn stop(self) -> Report {
        self.progress.stop.store(true, Ordering::Relaxed);
        let mut all = Report::default();
        for writer in self.writers {
            let one = writer.await.expect("a writer does not panic");
            all.written.extend(one.written);
            all.unknown.extend(one.unknown);
            all.failed.extend(one.failed);
            all.longest_gap = all.longest_gap.max(one.longest_gap);
        }
        all
    }
}

async fn write(client: &Client, name: &str, progress: &Progress) -> Report {
    let mut report = Report::default();
    let mut last = Instant::now();
    for number in 0_u64.. {
        if progress.stop.load(Ordering::Relaxed) {
            break;
        }
        if progress.acknowledged.load(Ordering::Relaxed) >= progress.wanted.load(Ordering::Relaxed) {
            tokio::time::sleep(BACKGROUND_PAUSE).await;
        }
        let key = format!("{name}/{number:08}");
        match client.put(&key, number.to_string()).await {
            Ok(_) => {
                progress.acknowledged.fetch_add(1, Ordering::Relaxed);
                report.longest_gap = report.longest_gap.max(last.elapsed());
                last = Instant::now();
                report.written.push((key, number));
            }
            Err(error @ Error::Unknown { .. }) => report.unknown.push(error),
            Err(error) => report.failed.push(error),
        }
    }
    report
}

impl Report {
    /// Asserts that every acknowledged row can be read.
    pub async fn check(&self, client: &Client) {
        assert!(!self.written.is_empty(), "no write was acknowledged");
        for rows in self.written.chunks(256) {
            let checks = rows.iter().map(async |(key, number)| {
                let read = async || client.get(key).await;
                let row = wait_for("a row can be read", read, Result::is_ok).await.expect("it was read");
                assert_eq!(row.map(|row| row.value), Some(number.to_string().into()), "acknowledged row {key}");
            });
            futures_util::future::join_all(checks).await;
        }
    }
}
