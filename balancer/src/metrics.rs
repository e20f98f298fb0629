//! Metrics of a balancer in the OpenMetrics text format. Counting is one atomic addition. Each balancer has a separate registry, because
//! one process may run several balancers.

use crate::node_metrics::{AllNodeMetrics, NodeMetrics};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use shkv_net::platform::{LOG_LINES_DROPPED, unix_time};
use shkv_proto::Kind;
use shkv_proto::message::{Failure, OUTCOMES, Problem, RecordBackup};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The kinds of request that are counted separately; the last one is for all others.
const KINDS: [&str; 9] = ["get", "put", "delete", "batch", "scan", "count", "map", "status", "other"];

/// The metrics of a balancer.
#[derive(Debug)]
pub struct Metrics {
    registry: Mutex<Registry>,
    node_registry: Registry,
    /// Counters by kind, then by outcome. Unlike a lookup in a `Family`, access to this array needs no lock.
    requests: Vec<[Counter; OUTCOMES.len()]>,
    /// Attempts after the first one of a request.
    pub retries: Counter,
    /// Requests received and not yet answered.
    pub in_flight: Gauge,
    /// 1 while the work of clients waits for admission.
    pub overloaded: Gauge,
    /// Requests, and parts of pipelines, that have waited for it.
    pub delayed: Counter,
    /// Open client connections.
    pub connections: Gauge,
    /// Epoch of the map; 0 without a map.
    pub map_epoch: Gauge,
    /// Shards without a live leader.
    pub shards_without_leader: Gauge,
    /// 1 for each kind of problem that the cluster has.
    problems: Family<KindLabel, Gauge>,
    /// 1 if this balancer holds the controller lease.
    pub controls: Gauge,
    /// Replicas that are learners or are being removed.
    pub replicas_moving: Gauge,
    /// Sum of the terms of all shards; each election adds one.
    pub terms: Gauge,
    /// Rows that were copied to the target shards of a reshard, and the total, by keyspace.
    pub reshard_rows: Family<KeyspaceLabel, Gauge>,
    pub reshard_rows_wanted: Family<KeyspaceLabel, Gauge>,
    /// Nodes of the map, by health.
    pub nodes: Family<HealthLabel, Gauge>,
    /// Open links, by node.
    pub links_up: Family<NodeLabel, Gauge>,
    /// Seconds since a node last answered.
    pub answer_age: Family<NodeLabel, Gauge<f64, AtomicU64>>,
    /// The last moment that a backup has stored.
    pub last_backup: LastBackup,
    /// The metrics that the nodes reported.
    node_metrics: AllNodeMetrics,
}

/// Label of metrics of one node.
#[derive(Clone, Hash, PartialEq, Eq, Debug, EncodeLabelSet)]
pub struct NodeLabel {
    pub node: String,
}

/// Label of metrics of one keyspace.
#[derive(Clone, Hash, PartialEq, Eq, Debug, EncodeLabelSet)]
pub struct KeyspaceLabel {
    pub keyspace: String,
}

/// Label of a kind of problem.
#[derive(Clone, Hash, PartialEq, Eq, Debug, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

/// Label of the number of nodes by health.
#[derive(Clone, Hash, PartialEq, Eq, Debug, EncodeLabelSet)]
pub struct HealthLabel {
    /// `up`, `suspect` or `down`.
    pub health: &'static str,
}

#[derive(Clone, Hash, PartialEq, Eq, Debug, EncodeLabelSet)]
struct RequestLabel {
    kind: &'static str,
    outcome: &'static str,
}

/// Reads the process-wide counter of the log writer.
#[derive(Debug)]
struct LogLinesDropped;

impl Collector for LogLinesDropped {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        let counter = ConstCounter::new(LOG_LINES_DROPPED.load(Ordering::Relaxed));
        let help = "Lines of this process's log that could not be written";
        let metric_encoder = encoder.encode_descriptor("log_lines_dropped", help, None, counter.metric_type())?;
        counter.encode(metric_encoder)
    }
}

/// Reports the age of the last moment of a backup; nothing before the first one.
#[derive(Clone, Debug, Default)]
pub struct LastBackup(Arc<Mutex<Option<RecordBackup>>>);

impl LastBackup {
    /// Replaces the moment.
    pub fn set(&self, record: Option<RecordBackup>) {
        *self.0.lock() = record;
    }

    /// Returns the age of the moment, and the interval of its backup, which is zero if it is not known.
    pub(crate) fn age_and_interval(&self) -> Option<(Duration, Duration)> {
        let RecordBackup { unix_ms, every_ms } = (*self.0.lock())?;
        Some((unix_time().saturating_sub(Duration::from_millis(unix_ms)), Duration::from_millis(every_ms)))
    }
}

impl Collector for LastBackup {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        let Some((age, interval)) = self.age_and_interval() else { return Ok(()) };
        for (name, help, time) in [
            ("backup_age_seconds", "Age of the last moment that a backup has stored", age),
            ("backup_interval_seconds", "Time between the moments of that backup; 0 if not known", interval),
        ] {
            let gauge = ConstGauge::new(time.as_millis() as f64 / 1_000.0);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

impl Metrics {
    /// Creates and registers the metrics.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("shkv_balancer");
        let by_label = Family::<RequestLabel, Counter>::default();
        let counter = |kind, outcome| by_label.get_or_create_owned(&RequestLabel { kind, outcome });
        let requests = KINDS.map(|kind| OUTCOMES.map(|outcome| counter(kind, outcome))).to_vec();
        let metrics = Self {
            requests,
            retries: Counter::default(),
            in_flight: Gauge::default(),
            overloaded: Gauge::default(),
            delayed: Counter::default(),
            connections: Gauge::default(),
            map_epoch: Gauge::default(),
            shards_without_leader: Gauge::default(),
            problems: Family::default(),
            controls: Gauge::default(),
            replicas_moving: Gauge::default(),
            terms: Gauge::default(),
            reshard_rows: Family::default(),
            reshard_rows_wanted: Family::default(),
            nodes: Family::default(),
            links_up: Family::default(),
            answer_age: Family::default(),
            last_backup: LastBackup::default(),
            node_metrics: AllNodeMetrics::default(),
            registry: Mutex::default(),
            node_registry: Registry::default(),
        };
        registry.register("requests", "Requests answered", by_label);
        registry.register("retries", "Attempts beyond the first", metrics.retries.clone());
        registry.register("in_flight", "Requests taken and not yet answered", metrics.in_flight.clone());
        registry.register("overloaded", "1 if clients send more than it can start", metrics.overloaded.clone());
        registry.register("delayed", "Times that work has waited 0.1 s or more to start", metrics.delayed.clone());
        registry.register("connections", "Connections of clients", metrics.connections.clone());
        registry.register("map_epoch", "Epoch of the shard map, 0 for none", metrics.map_epoch.clone());
        let without = metrics.shards_without_leader.clone();
        registry.register("shards_without_leader", "Shards that no live node leads", without);
        registry.register("problems", "1 for each kind of problem that `shkv status` shows", metrics.problems.clone());
        registry.register("controls", "1 if this balancer controls the cluster", metrics.controls.clone());
        let moving = metrics.replicas_moving.clone();
        registry.register("replicas_moving", "Replicas that are being filled or are to go", moving);
        let terms = metrics.terms.clone();
        registry.register("terms", "The terms of all shards together: each election adds one", terms);
        let (rows, expected) = (metrics.reshard_rows.clone(), metrics.reshard_rows_wanted.clone());
        registry.register("reshard_rows", "Rows that were copied to the new shards of a keyspace", rows);
        registry.register("reshard_rows_wanted", "Estimated number of rows to copy to the new shards", expected);
        registry.register("nodes", "Nodes by health", metrics.nodes.clone());
        registry.register("links_up", "Links that are up", metrics.links_up.clone());
        registry.register("heard_age_seconds", "Time since the last answer of a node", metrics.answer_age.clone());
        registry.register_collector(Box::new(LogLinesDropped));
        registry.register_collector(Box::new(metrics.last_backup.clone()));
        let mut node_registry = Registry::with_prefix("shkv_node");
        node_registry.register_collector(Box::new(metrics.node_metrics.clone()));
        Self { registry: Mutex::new(registry), node_registry, ..metrics }
    }

    /// Adds the metrics of a front end.
    pub fn register(&self, collector: Box<dyn Collector>) {
        self.registry.lock().register_collector(collector);
    }

    /// Replaces the metrics of the nodes.
    pub fn set_nodes(&self, nodes: Vec<NodeMetrics>) {
        self.node_metrics.set(nodes);
    }

    /// Sets the gauge of each of `kinds` to whether such a problem was `found`.
    pub fn set_problems(&self, kinds: impl Iterator<Item = &'static str>, found: &[Problem]) {
        for kind in kinds {
            let is_found = found.iter().any(|problem| problem.kind == kind);
            self.problems.get_or_create(&KindLabel { kind }).set(i64::from(is_found));
        }
    }

    /// Counts a completed request; `None` is a success.
    pub fn count(&self, kind: Kind, failure: Option<&Failure>) {
        self.count_all(kind, failure, 1);
    }

    /// Counts `count` completed requests with the same outcome.
    pub fn count_all(&self, kind: Kind, failure: Option<&Failure>, count: u64) {
        let outcome = failure.map_or(0, Failure::outcome);
        let kind = match kind {
            Kind::Get | Kind::EtcdRead => 0,
            Kind::Put => 1,
            Kind::Delete => 2,
            Kind::Batch
            | Kind::DecideBatch
            | Kind::FreeingBatch
            | Kind::ReplacingBatch
            | Kind::MaintainingBatch
            | Kind::EtcdWrite => 3,
            Kind::Scan => 4,
            Kind::Count => 5,
            Kind::Map => 6,
            Kind::Status => 7,
            _ => KINDS.len() - 1,
        };
        self.requests[kind][outcome].inc_by(count);
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn text(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        encode_registry(&mut text, &self.registry.lock())?;
        encode_registry(&mut text, &self.node_registry)?;
        encode_eof(&mut text)?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counter_is_exported() {
        let metrics = Metrics::new();
        metrics.count(Kind::Put, None);
        metrics.count(Kind::Put, Some(&Failure::unknown("x")));
        metrics.count(Kind::Heartbeat, Some(&Failure::NotLeader { hint: None }));
        let text = metrics.text().unwrap();
        for line in [
            "shkv_balancer_requests_total{kind=\"put\",outcome=\"done\"} 1",
            "shkv_balancer_requests_total{kind=\"put\",outcome=\"unknown\"} 1",
            "shkv_balancer_requests_total{kind=\"other\",outcome=\"busy\"} 1",
            "shkv_balancer_requests_total{kind=\"get\",outcome=\"done\"} 0",
            "shkv_balancer_log_lines_dropped_total ",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
