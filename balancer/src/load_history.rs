//! Request rates and resources of the last hour: one sample every ten seconds, in memory, for the diagnosis of recent problems.

#![expect(clippy::disallowed_methods, reason = "waits between two samples")]

use crate::cluster::{Cluster, unix_ms};
use crate::node_metrics::NodeMetrics;
use parking_lot::Mutex;
use shkv_net::local::{RequestRates, Sample};
use shkv_proto::KeyspaceId;
use shkv_proto::message::{KindWork, LATENCY_BOUNDS_US};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Interval between two samples.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// Maximum number of samples: one hour.
const SAMPLES_MAX: usize = 360;
/// Kinds of request that modify nothing.
const READS: [&str; 3] = ["get", "scan", "count"];

/// Counters of one kind of request on a node: successful, failed, and the latency histogram.
type Counts = (u64, u64, Vec<u64>);

/// The samples of the last hour.
#[derive(Debug, Default)]
pub struct LoadHistory {
    samples: Mutex<VecDeque<Sample>>,
}

impl LoadHistory {
    /// Returns all samples, the oldest first.
    pub fn samples(&self) -> Vec<Sample> {
        self.samples.lock().iter().copied().collect()
    }

    fn add(&self, sample: Sample) {
        let mut samples = self.samples.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

/// Takes samples until the balancer stops.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut before = BTreeMap::new();
    let mut is_first = true;
    while cluster.stop.run_until_cancelled(tokio::time::sleep(SAMPLE_EVERY)).await.is_some() {
        let routes = cluster.routes();
        let nodes = cluster.health(|health, now| health.node_metrics(routes.map(), now));
        let sample = take_sample(&nodes, &mut before, SAMPLE_EVERY.as_secs_f64(), unix_ms() / 1_000);
        if !std::mem::take(&mut is_first) {
            cluster.history.add(sample); // the first sample has no predecessor to compute rates from
        }
    }
}

fn counts(work: &KindWork) -> Counts {
    let done = work.outcomes.first().copied().unwrap_or(0);
    (done, work.outcomes.iter().skip(1).sum(), work.took.clone())
}

/// Returns a sample with the rates since the previous call. `before` has the counters of that call, and is updated. The counters of a
/// restarted node start at 0.
fn take_sample(
    nodes: &[NodeMetrics],
    before: &mut BTreeMap<(String, KeyspaceId, String), Counts>,
    seconds: f64,
    unix_s: u64,
) -> Sample {
    let (mut reads, mut writes) = (CounterSum::default(), CounterSum::default());
    // Counters of dropped keyspaces and removed nodes are not carried over.
    let mut earlier = std::mem::take(before);
    for node in nodes {
        for work in node.load.iter().flat_map(|load| &load.work) {
            let current = counts(work);
            let sum = if READS.contains(&&work.kind[..]) { &mut reads } else { &mut writes };
            let key = (node.id.clone(), work.keyspace, work.kind.clone());
            let previous = earlier.remove(&key);
            before.insert(key, current.clone());
            match previous.filter(|previous| previous.0 <= current.0 && previous.1 <= current.1) {
                Some(previous) => sum.add(&current, &previous),
                None => sum.add(&current, &(0, 0, vec![])),
            }
        }
    }
    let statuses = nodes.iter().filter_map(|node| node.status.as_ref());
    Sample {
        unix_s,
        reads: reads.rates(seconds),
        writes: writes.rates(seconds),
        nodes_up: nodes.iter().filter(|node| node.is_up).count(),
        memory_rows_bytes: statuses.clone().map(|status| status.table_bytes).sum(),
        disk_free_bytes: statuses.map(|status| status.disk_free_bytes).min(),
    }
}

#[derive(Default)]
struct CounterSum {
    done: u64,
    failed: u64,
    latency_counts: [u64; LATENCY_BOUNDS_US.len() + 1],
}

impl CounterSum {
    fn add(&mut self, current: &Counts, previous: &Counts) {
        self.done += current.0 - previous.0;
        self.failed += current.1 - previous.1;
        for (at, sum) in self.latency_counts.iter_mut().enumerate() {
            let of = |counts: &Counts| counts.2.get(at).copied().unwrap_or(0);
            *sum += of(current).saturating_sub(of(previous));
        }
    }

    fn rates(&self, seconds: f64) -> RequestRates {
        let (total, mut cumulative) = (self.latency_counts.iter().sum::<u64>(), 0);
        let bucket = self.latency_counts.iter().position(|count| {
            cumulative += count;
            cumulative * 100 >= total * 99
        });
        let p99_ms = bucket
            .filter(|_| total > 0)
            .and_then(|bucket| LATENCY_BOUNDS_US.get(bucket))
            .map(|us| *us as f64 / 1_000.0);
        RequestRates { per_s: self.done as f64 / seconds, failed_per_s: self.failed as f64 / seconds, p99_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::NodeLoad;

    fn node(gets: u64, slow_puts: u64) -> NodeMetrics {
        let work = |kind: &str, done, bucket: usize| {
            let mut latency_counts = vec![0; LATENCY_BOUNDS_US.len() + 1];
            latency_counts[bucket] = done;
            KindWork {
                keyspace: KeyspaceId(1),
                kind: kind.into(),
                outcomes: vec![done, 0, 0],
                took: latency_counts,
                took_us: 0,
            }
        };
        let load = NodeLoad { work: vec![work("get", gets, 1), work("put", slow_puts, 6)], ..NodeLoad::default() };
        let (id, name, is_up) = ("b".into(), "Server1".into(), true);
        NodeMetrics {
            id,
            name,
            is_up,
            status: None,
            load: Some(Arc::new(load)),
            behind: 0,
            history_bytes: None,
            stored: BTreeMap::new(),
            keyspaces: Arc::default(),
        }
    }

    #[test]
    fn rates_cover_time_between_samples() {
        let mut before = BTreeMap::new();
        take_sample(&[node(100, 7)], &mut before, 10.0, 0);
        let sample = take_sample(&[node(300, 27)], &mut before, 10.0, 10);
        assert_eq!((sample.reads.per_s, sample.reads.p99_ms), (20.0, Some(0.1)));
        assert_eq!((sample.writes.per_s, sample.writes.p99_ms), (2.0, Some(5.0)));
        assert_eq!((sample.nodes_up, sample.unix_s), (1, 10));
        let sample = take_sample(&[node(50, 27)], &mut before, 10.0, 20);
        assert_eq!((sample.reads.per_s, sample.writes), (5.0, RequestRates::default()), "node restarted; no new puts");
        take_sample(&[], &mut before, 10.0, 30);
        assert!(before.is_empty(), "the node was removed");
    }

    #[test]
    fn history_holds_one_hour() {
        let history = LoadHistory::default();
        (0..2 * SAMPLES_MAX as u64).for_each(|unix_s| history.add(Sample { unix_s, ..Sample::default() }));
        let samples = history.samples();
        assert_eq!((samples.len(), samples[0].unix_s), (SAMPLES_MAX, SAMPLES_MAX as u64));
    }
}
