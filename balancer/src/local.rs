//! Serves the front ends in this process: implements [`LocalBalancer`].

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::cluster::Cluster;
use crate::control::{self, admin, auto_sharding, emptying, removal, retiring, swap};
use crate::dispatch::Stage;
use crate::forward::{Completion, Request};
use crate::load_history::SAMPLE_EVERY;
use crate::system::SystemError;
use crate::system_rows::SystemState;
use crate::{dispatch, problems, status, system};
use shkv_net::direct::DirectReads;
use shkv_net::directory::SharedDirectory;
use shkv_net::link::done_or_failure;
use shkv_net::local::{
    BalancerReadiness, ClusterStatus, History, LocalBalancer, LocalCall, LocalRequest, MapEdit, MapEditor, OnResponse,
    Process,
};
use shkv_net::platform::notify::Subscription;
use shkv_proto::map::Part;
use shkv_proto::message::{Admin, AdminDone, AdminOptions, Failure, NewShard, NodeHealth, Problem};
use shkv_proto::route::Routes;
use shkv_proto::tail::AdminTail;
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, Map, NodeId, ShardId};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// A balancer, for the front ends in its process.
#[derive(Debug)]
pub struct Local {
    cluster: Arc<Cluster>,
    process: Process,
    stage: Stage,
}

impl Local {
    /// Creates the interface to a running balancer.
    #[must_use]
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let process = Process {
            withdraw: cluster.withdraw.clone(),
            stop: cluster.stop.clone(),
            tasks: cluster.tasks.clone(),
            keyring: cluster.setup.keyring.clone(),
            flow_control: cluster.flow_control.clone(),
        };
        Self { cluster, process, stage: Stage::Waiting }
    }

    /// Returns the interface for a front end that admits its commands itself, so that their requests do not wait again.
    #[must_use]
    pub fn for_admitted(self) -> Self {
        Self { stage: Stage::Admitted, ..self }
    }
}

impl LocalBalancer for Local {
    fn process(&self) -> &Process {
        &self.process
    }

    fn routes(&self) -> Arc<Routes> {
        self.cluster.routes()
    }

    fn level(&self) -> u32 {
        self.cluster.level()
    }

    fn awaits_restore(&self) -> bool {
        self.cluster.awaits_restore()
    }

    fn send(&self, request: LocalRequest, on_response: OnResponse) {
        let cluster = &self.cluster;
        let LocalRequest {
            frame,
            received,
            deadline,
            link_index,
            counted_as,
            resolved_at,
            is_tentative,
            yields_to_locks,
            outcome_wait,
        } = request;
        cluster.metrics.in_flight.inc();
        let completion = LocalCompletion { cluster: cluster.clone(), counted_as, on_response };
        // Other reads, such as those of a watch, take long by design: they show no progress, and their deadline is meant.
        let is_usually_quick = frame.header.kind.is_write() || frame.header.kind.is_prompt();
        let request = Request {
            resolved_at,
            client_epoch: Epoch::NONE,
            is_tentative,
            yields_to_locks,
            outcome_wait,
            is_patient: self.stage == Stage::Admitted && is_usually_quick,
            ..Request::new(frame, received, deadline, link_index)
        };
        dispatch::start(cluster, &cluster.routes(), &cluster.pool.nodes(), request, self.stage, completion);
    }

    fn own_leader(&self, shard: ShardId) -> Option<Weak<dyn DirectReads>> {
        self.cluster.pool.get(self.cluster.routes().leader(shard)?)?.link(0).own_node()
    }

    fn count_gets(&self, count: u64) {
        self.cluster.metrics.count_all(Kind::Get, None, count);
    }

    fn catch_up(&self, deadline: Instant) -> LocalCall<'_, ()> {
        Box::pin(system::catch_up(&self.cluster, deadline))
    }

    fn request_refresh(&self) {
        self.cluster.map_read_requested.notify_one();
    }

    fn subscribe(&self) -> Subscription<'_> {
        self.cluster.subscribe()
    }

    fn admin(&self, command: Admin, tail: AdminTail) -> LocalCall<'_, AdminDone> {
        Box::pin(control::execute_admin_command(&self.cluster, command, tail))
    }

    fn swap_keyspaces(&self, names: [String; 2], deadline: Instant) -> LocalCall<'_, ()> {
        Box::pin(swap::run(&self.cluster, names, deadline))
    }

    fn empty_keyspace(&self, keyspace: KeyspaceId, deadline: Instant) -> LocalCall<'_, ()> {
        Box::pin(emptying::run(&self.cluster, keyspace, deadline))
    }

    fn edit_map<'a>(&'a self, edit: MapEdit<'a>) -> LocalCall<'a, ()> {
        let cluster = &self.cluster;
        Box::pin(retiring::update(cluster, move |state| edit(&mut StateEditor { cluster, state }), false))
    }

    fn node_health(&self, node: NodeId) -> (NodeHealth, bool) {
        let is_connected = self.cluster.pool.get(node).is_some_and(|links| links.links_up() > 0);
        (self.cluster.health(|health, now| health.state_of(node, now)), is_connected)
    }

    fn ping(&self, node: NodeId, deadline: Instant) -> LocalCall<'_, ()> {
        let link = self.cluster.pool.get(node).map(|links| links.link(0).clone());
        let busy = |text: String| Failure::Busy { retry_after_ms: 0, text };
        Box::pin(async move {
            let link = link.ok_or_else(|| busy(format!("the address of node {node} is missing")))?;
            let response = link.send(Frame::new(Header::new(Kind::Status), vec![], vec![]), deadline).await;
            drop(link); // a link that is removed from the pool must close
            let response = response.await.map_err(|_| busy("the link was closed".into()))?;
            done_or_failure(response.map_err(|error| busy(error.to_string()))?).map(drop)
        })
    }

    fn readiness(&self) -> BalancerReadiness {
        let readiness = self.cluster.own_readiness();
        if !self.cluster.withdraw.is_cancelled() {
            return readiness;
        }
        BalancerReadiness { ready: false, trouble: Some("the balancer is stopping".into()), ..readiness }
    }

    fn directory(&self) -> &SharedDirectory {
        &self.cluster.directory
    }

    fn leader_of(&self, keyspace: KeyspaceId) -> Option<NodeId> {
        self.cluster.leader_of(keyspace)
    }

    fn shard_leaders(&self, keyspace: KeyspaceId) -> BTreeMap<ShardId, NodeId> {
        self.cluster.note_links();
        let routes = self.cluster.routes();
        let shards = || routes.map().shards_of(keyspace).map(|shard| shard.id);
        let leaders: BTreeMap<_, _> =
            self.cluster.health(|health, now| shards().filter_map(|id| Some((id, health.leader(id, now)?))).collect());
        if leaders.len() < shards().count() {
            self.cluster.heartbeat_requested.notify_one();
        }
        leaders
    }

    fn read_slots(&self, known: Option<u64>) -> LocalCall<'_, Option<(u64, Vec<u8>)>> {
        Box::pin(async move { system::read_slots(&self.cluster, known).await.map_err(SystemError::into_failure) })
    }

    fn write_slots(&self, version: Option<u64>, value: Vec<u8>) -> LocalCall<'_, Option<u64>> {
        Box::pin(
            async move { system::write_slots(&self.cluster, version, value).await.map_err(SystemError::into_failure) },
        )
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.cluster.pool.get(node).is_some_and(|links| links.links_up() > 0)
    }

    fn reported_rows(&self, keyspace: KeyspaceId) -> u64 {
        let routes = self.cluster.routes();
        let shards = routes.map().shards_of(keyspace);
        shards.map(|shard| self.cluster.health(|health, now| health.rows_of(shard, now))).sum()
    }

    fn refuses_puts(&self, keyspace: KeyspaceId) -> bool {
        let quota = self.cluster.keyspaces().and_then(|keyspaces| keyspaces.quota(keyspace));
        let has_full_leader = |shard| {
            self.cluster.health(|health, now| {
                health.leader(shard, now).and_then(|node| health.status(node)).is_some_and(|status| status.disk_full)
            })
        };
        quota.is_some_and(|quota| quota.is_exceeded())
            || self.cluster.routes().map().shards_of(keyspace).any(|shard| has_full_leader(shard.id))
    }

    fn problems(&self) -> Vec<Problem> {
        status::problems(&self.cluster)
    }

    fn warnings(&self) -> Vec<Problem> {
        status::warnings(&self.cluster)
    }

    fn status(&self) -> ClusterStatus {
        let cluster = &self.cluster;
        cluster.note_links();
        let (controller, state) = (cluster.controller(), cluster.state());
        let reshards = state.iter().flat_map(|state| &state.reshards).filter(|it| it.opened_unix_s.is_none());
        let pending = state.iter().flat_map(|state| &state.pending_nodes);
        let leaving_names = state.iter().flat_map(|state| {
            let names = state.pending_nodes.keys().chain(state.map.nodes.iter().map(|node| &node.name));
            names.filter(|name| admin::is_leaving(state, name))
        });
        ClusterStatus {
            is_controller: controller.as_ref().is_some_and(|it| it.balancer == cluster.setup.balancer_id),
            controller: controller.map(|controller| controller.addr),
            shards: cluster.health(|health, _| health.shards()),
            clocks_ahead_ms: cluster.health(|health, now| health.clocks_ahead(now)),
            reshards: reshards.map(|reshard| (reshard.keyspace, reshard.status())).collect(),
            separators: state.as_ref().map(|state| state.separators.clone()).unwrap_or_default(),
            restores: cluster.health(|health, now| health.restores(now)),
            histories: cluster.health(|health, now| health.histories(now)),
            keyspaces: cluster.keyspaces().unwrap_or_default(),
            foreign_members: cluster.foreign_members.all(Instant::now()),
            start_errors: pending.filter_map(|(name, pending)| Some((name.clone(), pending.error.clone()?))).collect(),
            leaving_names: leaving_names.cloned().collect(),
            storage: status::storage(cluster),
            domains: status::domains(cluster),
            redis_loads: crate::member_reports::redis_loads(cluster),
            can_start_nodes: cluster.setup.provisioner.can_start(),
        }
    }

    fn history(&self) -> History {
        let state = self.cluster.state();
        let events = state.iter().flat_map(|state| &state.events).map(|(_, it)| (it.at_unix_s, it.text.clone()));
        History { sample_every: SAMPLE_EVERY, samples: self.cluster.history.samples(), events: events.collect() }
    }

    fn metrics(&self) -> Result<String, std::fmt::Error> {
        self.cluster.update_gauges();
        self.cluster.metrics.set_problems(problems::kinds(), &self.problems());
        self.cluster.metrics.text()
    }

    fn add_connections(&self, change: i64) -> i64 {
        self.cluster.metrics.connections.inc_by(change) + change
    }
}

/// Counts the result of a front end's request, and passes it on.
struct LocalCompletion {
    cluster: Arc<Cluster>,
    counted_as: (Kind, u64),
    on_response: OnResponse,
}

impl Completion for LocalCompletion {
    fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    fn complete(self, result: Result<Frame, Failure>) {
        let (metrics, (kind, count)) = (&self.cluster.metrics, self.counted_as);
        metrics.in_flight.dec();
        metrics.count_all(kind, result.as_ref().err(), count);
        (self.on_response)(result);
    }
}

/// The content of the system shard while a front end changes it.
struct StateEditor<'a> {
    cluster: &'a Cluster,
    state: &'a mut SystemState,
}

impl MapEditor for StateEditor<'_> {
    fn map(&self) -> &Map {
        &self.state.map
    }

    fn pin(&mut self, shard: ShardId, nodes: &[String]) -> Result<(), Failure> {
        admin::pin(self.state, shard, nodes).map(drop)
    }

    fn unpin(&mut self, keyspace: KeyspaceId, nodes: &[String]) {
        for shard in self.state.map.shards.iter_mut().filter(|shard| shard.keyspace == keyspace) {
            if shard.pinned.iter().any(|name| !nodes.contains(name)) {
                shard.pinned.retain(|name| !nodes.contains(name));
            }
        }
    }

    fn replace_shards(&mut self, keyspace: &str, remove: &[ShardId], add: &[NewShard]) -> Result<(), Failure> {
        let observed = control::observe(self.cluster, self.state);
        admin::replace_shards(self.state, &observed, keyspace, remove, add).map(drop)
    }

    fn create_growing(&mut self, keyspace: &str, replicas: u32) -> Result<(), Failure> {
        let observed = control::observe(self.cluster, self.state);
        let id = admin::new_keyspace_id(&self.state.map, keyspace);
        let shards: Vec<_> = Part::hash_split(1).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
        admin::create_keyspace(self.state, &observed, keyspace, replicas, &shards)?;
        auto_sharding::enable(self.state, id)
    }

    fn remove_nodes(&mut self, names: &[String], options: AdminOptions) -> Result<(), Failure> {
        let observed = control::observe(self.cluster, self.state);
        removal::remove(self.state, &observed, (names.len() as u32, names), options).map(drop)
    }
}
