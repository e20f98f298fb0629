//! What nodes report about the other parts of members: files that cannot be used, and the Redis clients of balancers.

use crate::cluster::Cluster;
use parking_lot::Mutex;
use shkv_proto::NodeId;
use shkv_proto::message::RedisLoad;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

/// Returns the statistics of a Redis listener, while it runs.
type RedisSource = Box<dyn Fn() -> Option<RedisLoad> + Send + Sync>;

/// The last report of each node, and the source of this balancer's own.
#[derive(Default)]
pub struct MemberReports {
    by_node: Mutex<BTreeMap<NodeId, Report>>,
    own_redis: OnceLock<RedisSource>,
}

#[derive(Clone)]
pub(crate) struct Report {
    pub(crate) unusable_files: Vec<String>,
    pub(crate) redis_loads: Vec<RedisLoad>,
}

impl MemberReports {
    /// Sets the source of this balancer's Redis statistics. Later calls have no effect.
    pub fn set_redis_source(&self, source: RedisSource) {
        let _ = self.own_redis.set(source);
    }

    pub(crate) fn record(&self, node: NodeId, report: Report) {
        self.by_node.lock().insert(node, report);
    }
}

impl fmt::Debug for MemberReports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberReports").finish_non_exhaustive()
    }
}

/// Returns the reports of the live nodes, and drops the others.
fn current(cluster: &Cluster) -> BTreeMap<NodeId, Report> {
    let mut reports = cluster.member_reports.by_node.lock();
    cluster.health(|health, now| reports.retain(|node, _| health.is_live(*node, now)));
    reports.clone()
}

/// Returns the options of each live node whose files it cannot use.
pub(crate) fn unusable_files(cluster: &Cluster) -> BTreeMap<NodeId, Vec<String>> {
    current(cluster).into_iter().map(|(node, report)| (node, report.unusable_files)).collect()
}

pub(crate) fn own_redis_load(cluster: &Cluster) -> Option<RedisLoad> {
    let load = cluster.member_reports.own_redis.get()?()?;
    Some(RedisLoad { balancer: cluster.setup.balancer_id, ..load })
}

/// Returns the newest statistics of each balancer that has a Redis listener.
pub(crate) fn redis_loads(cluster: &Cluster) -> Vec<RedisLoad> {
    let mut loads = Vec::from_iter(current(cluster).into_values().flat_map(|report| report.redis_loads));
    loads.sort_by_key(|load| load.commands);
    loads.extend(own_redis_load(cluster));
    BTreeMap::from_iter(loads.into_iter().map(|load| (load.balancer, load))).into_values().collect()
}
