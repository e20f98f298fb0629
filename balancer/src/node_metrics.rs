//! Metrics that the nodes report in their heartbeats. Clients with the native protocol talk to nodes directly, so only the nodes can
//! measure the requests to the cluster and their latency.

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder};
use prometheus_client::metrics::MetricType;
use shkv_proto::KeyspaceId;
use shkv_proto::message::{KindWork, LATENCY_BOUNDS_US, NodeLoad, NodeStatus, OUTCOMES};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The metrics of one node.
#[derive(Clone, Debug)]
pub struct NodeMetrics {
    pub(crate) id: String,
    pub(crate) name: String,
    /// Whether the node is up.
    pub(crate) is_up: bool,
    /// Its last status.
    pub(crate) status: Option<NodeStatus>,
    /// The shard statistics that it last reported.
    pub(crate) load: Option<Arc<NodeLoad>>,
    /// Log entries that the slowest replica on the node lags behind.
    pub(crate) behind: u64,
    /// Bytes of its disk that snapshots and histories take.
    pub(crate) history_bytes: Option<u64>,
    /// Rows and bytes of its replicas, by keyspace.
    pub(crate) stored: BTreeMap<String, (u64, u64)>,
    /// Names of the keyspaces.
    pub(crate) keyspaces: Arc<BTreeMap<KeyspaceId, String>>,
}

/// The metrics of all nodes, encoded when the metrics are requested.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllNodeMetrics(Arc<Mutex<Vec<NodeMetrics>>>);

impl AllNodeMetrics {
    /// Replaces the metrics.
    pub(crate) fn set(&self, nodes: Vec<NodeMetrics>) {
        *self.0.lock() = nodes;
    }
}

type Labels<'a> = Vec<(&'static str, &'a str)>;

/// A metric with one value for each node.
struct NodeMetric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    read_value: fn(&NodeMetrics) -> Option<f64>,
}

const NODE_METRICS: [NodeMetric; 22] = [
    gauge("up", "1 if the node has answered recently", |node| Some(f64::from(u8::from(node.is_up)))),
    counter("cpu_seconds", "Processor time of the node's process", |node| {
        node.status.as_ref().map(|it| it.cpu_us as f64 / 1e6)
    }),
    counter("log_syncs", "Times that the log was synced to the disk", |node| {
        node.status.as_ref().map(|it| it.log_syncs as f64)
    }),
    counter("snapshots_installed", "Replicas that were filled or brought up by a Raft snapshot", |node| {
        node.status.as_ref().map(|it| it.replicas.iter().map(|replica| replica.snapshots_installed as f64).sum())
    }),
    gauge("memory_rows_bytes", "Rows in memory that are not yet in the file of the rows", |node| {
        node.status.as_ref().map(|it| it.table_bytes as f64)
    }),
    gauge("log_bytes", "The log on the disk", |node| node.status.as_ref().map(|it| it.log_bytes as f64)),
    gauge("history_disk_bytes", "Replaced rows and changes on the disk, for snapshots and histories", |node| {
        node.history_bytes.map(|bytes| bytes as f64)
    }),
    gauge("history_bytes", "The same as history_disk_bytes", |node| node.history_bytes.map(|bytes| bytes as f64)),
    gauge("disk_free_bytes", "Free space on the disk", |node| node.status.as_ref().map(|it| it.disk_free_bytes as f64)),
    gauge("disk_full", "1 while puts are refused because the disk is full", |node| {
        node.status.as_ref().map(|it| f64::from(u8::from(it.disk_full)))
    }),
    gauge("replicas", "Replicas on the node", |node| node.status.as_ref().map(|it| it.replicas.len() as f64)),
    gauge("leads", "Shards that the node leads", |node| {
        node.status.as_ref().map(|it| it.replicas.iter().filter(|replica| replica.leads).count() as f64)
    }),
    gauge("entries_behind", "Log entries that the slowest replica on the node lacks", |node| Some(node.behind as f64)),
    counter(
        "busiest_thread_seconds",
        "Processor time of the thread that serves shards and has used the most",
        |node| node.load.as_ref()?.threads_us.iter().max().map(|us| *us as f64 / 1e6),
    ),
    gauge("start_time_seconds", "When the node started, in seconds since 1970", |node| {
        node.load.as_ref().map(|load| load.started_unix_s as f64)
    }),
    gauge("watchers", "Requests that wait for changes of rows", |node| {
        node.load.as_ref().map(|load| load.watchers as f64)
    }),
    gauge("expired_seconds", "How long the oldest expired row has waited for its removal", |node| {
        node.load.as_ref().map(|load| load.expired_ms as f64 / 1_000.0)
    }),
    counter("cache_hits", "Rows on the disk that were found in the cache", |node| {
        node.load.as_ref().map(|load| load.cached.0 as f64)
    }),
    counter("cache_misses", "Rows on the disk that were not", |node| {
        node.load.as_ref().map(|load| load.cached.1 as f64)
    }),
    counter("backup_rows", "Rows that backups have fetched", |node| {
        node.load.as_ref().map(|load| load.backed_up.0 as f64)
    }),
    gauge(
        "backup_time_seconds",
        "When a backup, which may have failed, last paused writes, in seconds since 1970; 0 if not since the start",
        |node| node.load.as_ref().map(|load| load.backed_up.1 as f64),
    ),
    gauge("unapplied_entries", "Committed log entries that the node has yet to apply", |node| {
        let unapplied =
            |it: &NodeStatus| it.replicas.iter().map(|it| it.committed.saturating_sub(it.applied)).sum::<u64>();
        node.status.as_ref().map(|it| unapplied(it) as f64)
    }),
];

const fn gauge(name: &'static str, help: &'static str, read_value: fn(&NodeMetrics) -> Option<f64>) -> NodeMetric {
    NodeMetric { name, help, kind: MetricType::Gauge, read_value }
}

const fn counter(name: &'static str, help: &'static str, read_value: fn(&NodeMetrics) -> Option<f64>) -> NodeMetric {
    NodeMetric { name, help, kind: MetricType::Counter, read_value }
}

impl NodeMetrics {
    fn labels<'a>(&'a self, extra_labels: &[(&'static str, &'a str)]) -> Labels<'a> {
        [("node", &self.id[..]), ("name", &self.name[..])].iter().chain(extra_labels).copied().collect()
    }

    /// Returns the request statistics of each kind with the keyspace's name, which is empty for kinds that are not counted by keyspace.
    fn work(&self) -> impl Iterator<Item = (&str, &KindWork)> {
        // A node reports a dropped keyspace until its replicas are removed. Without a name, it would duplicate a series.
        let name = |id| self.keyspaces.get(&id).map(String::as_str).or((id == KeyspaceId::SYSTEM).then_some(""));
        self.load.iter().flat_map(|load| &load.work).filter_map(move |work| Some((name(work.keyspace)?, work)))
    }
}

/// No further labels.
type NoLabels = [(&'static str, &'static str); 0];

fn number(metric: &mut MetricEncoder<'_>, kind: MetricType, labels: &Labels<'_>, value: f64) -> fmt::Result {
    let labels = &labels[..];
    let mut one = metric.encode_family(&labels)?;
    match kind {
        MetricType::Counter => one.encode_counter::<NoLabels, f64, f64>(&value, None),
        _ => one.encode_gauge(&value),
    }
}

/// Encodes a latency histogram from the number of requests in each bucket and the sum of all latencies.
fn histogram(metric: &mut MetricEncoder<'_>, labels: &Labels<'_>, bucket_counts: &[u64], sum_us: u64) -> fmt::Result {
    let bounds = LATENCY_BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(bucket_counts.iter().copied()).collect();
    let labels = &labels[..];
    let mut one = metric.encode_family(&labels)?;
    one.encode_histogram::<NoLabels>(sum_us as f64 / 1e6, bucket_counts.iter().sum(), &buckets, None)
}

impl Collector for AllNodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let nodes = self.0.lock();
        for NodeMetric { name, help, kind, read_value } in NODE_METRICS {
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for (node, value) in nodes.iter().filter_map(|node| Some((node, read_value(node)?))) {
                number(&mut metric, kind, &node.labels(&[]), value)?;
            }
        }
        for (name, help, is_bytes) in [
            ("rows", "Rows that the node keeps on the disk", false),
            ("rows_bytes", "Keys and values of these rows", true),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for node in nodes.iter() {
                for (keyspace, (rows, bytes)) in &node.stored {
                    let value = if is_bytes { *bytes } else { *rows };
                    number(&mut metric, MetricType::Gauge, &node.labels(&[("keyspace", keyspace)]), value as f64)?;
                }
            }
        }
        let mut metric = encoder.encode_descriptor("requests", "Requests answered", None, MetricType::Counter)?;
        for node in nodes.iter() {
            for (keyspace, work) in node.work() {
                for (outcome, count) in OUTCOMES.into_iter().zip(&work.outcomes) {
                    let labels = node.labels(&[("keyspace", keyspace), ("kind", &work.kind), ("outcome", outcome)]);
                    number(&mut metric, MetricType::Counter, &labels, *count as f64)?;
                }
            }
        }
        let help = "How long writes of the log took, with their sync";
        let mut metric = encoder.encode_descriptor("log_sync_seconds", help, None, MetricType::Histogram)?;
        for node in nodes.iter() {
            if let Some((bucket_counts, sum_us)) = node.load.as_ref().map(|load| &load.log_syncs) {
                histogram(&mut metric, &node.labels(&[]), bucket_counts, *sum_us)?;
            }
        }
        let help = "How long requests took on the node";
        let mut metric = encoder.encode_descriptor("request_seconds", help, None, MetricType::Histogram)?;
        for node in nodes.iter() {
            for (keyspace, work) in node.work() {
                let labels = node.labels(&[("keyspace", keyspace), ("kind", &work.kind)]);
                histogram(&mut metric, &labels, &work.took, work.took_us)?;
            }
        }
        Ok(())
    }
}
