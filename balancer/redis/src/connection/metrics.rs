//! The metrics of a listener.

use super::server::Server;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shkv_proto::message::{ListenerKind, RedisLoad};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

impl Server {
    /// Returns a function that reads the totals of its clients, without the id of the balancer.
    pub fn load_source(self: &Arc<Self>) -> impl Fn() -> Option<RedisLoad> + Send + Sync + use<> {
        let server = Arc::downgrade(self);
        move || {
            let server = server.upgrade()?;
            Some(RedisLoad { clients: server.clients.count() as u64, ..server.stats.by_command.load() })
        }
    }
}

/// The reference is weak, because the server holds the balancer, which holds this.
#[derive(Debug)]
pub(super) struct ListenerMetrics(pub(super) Weak<Server>);

impl Collector for ListenerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        let Some(server) = self.0.upgrade() else { return Ok(()) };
        let clients = encoder.encode_descriptor("redis_clients", "Redis connections", None, MetricType::Gauge)?;
        ConstGauge::new(server.clients.count() as i64).encode(clients)?;

        let help = "Evaluations of Redis scripts, including repeated ones";
        let runs = encoder.encode_descriptor("redis_script_evaluations", help, None, MetricType::Counter)?;
        ConstCounter::new(server.executor.script_runs.load(Ordering::Relaxed)).encode(runs)?;

        let help = "1 for the master that Sentinel names";
        let mut master = encoder.encode_descriptor("redis_master", help, None, MetricType::Gauge)?;
        let directory = server.store.balancer().directory().get();
        let addr = directory.primary.as_ref().and_then(|primary| primary.addr(ListenerKind::Redis));
        // The encoder does not escape labels.
        if let Some(addr) = addr.filter(|_| directory.is_primary_ready).map(|addr| addr.replace(['"', '\\', '\n'], ""))
        {
            ConstGauge::new(1).encode(master.encode_family(&[("addr", addr)])?)?;
        }
        server.stats.by_command.encode(encoder)
    }
}
