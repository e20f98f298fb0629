//! The listeners of all balancers, as one balancer knows them. Its front ends use them to send clients to other balancers.

use crate::platform::notify::{Notifier, Subscription};
use parking_lot::RwLock;
use shkv_proto::NodeId;
use shkv_proto::message::Announcement;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The result of a round of announcements.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// The announcement of this balancer. Its addresses may be wildcards.
    pub own: Announcement,
    /// The other ready balancers, with the listeners that this machine can reach. If no majority of the nodes responds,
    /// the last known ones. Shortly after this balancer has become ready, also the ones that are not ready yet.
    pub others: Vec<Announcement>,
    /// The last announcements of the balancers that were among `others`, and may return.
    pub missing: Vec<Announcement>,
    /// The members that are down, and whose announcements this process has never received.
    pub unseen_members: Vec<NodeId>,
    /// The balancer that Sentinel names, or has named last.
    pub primary: Option<Announcement>,
    /// Whether the primary is known to be ready.
    pub is_primary_ready: bool,
    /// Whether this balancer has lost the cluster, while another one may serve its clients.
    pub is_cut_off: bool,
    /// Whether it cannot serve the clients of Sentinel, and must look like a server that is down.
    pub is_absent: bool,
    /// Whether it stops or is drained, and the other balancers have taken its place as far as they can.
    pub is_withdrawn: bool,
    /// Cancelled the next time that the balancer is cut off, which closes the connections of clients.
    pub dismissed: CancellationToken,
}

/// The current [`Directory`]. One task of the balancer writes it.
#[derive(Debug, Default)]
pub struct SharedDirectory {
    /// The directory, and the number of its round.
    current: RwLock<(Arc<Directory>, u64)>,
    rounds_started: AtomicU64,
    round_requested: Notify,
    rounds: Notifier,
    switches: Notifier,
}

impl SharedDirectory {
    /// Returns the result of the last round.
    pub fn get(&self) -> Arc<Directory> {
        self.current.read().0.clone()
    }

    /// Returns the result of a round that starts after this call. Needs a timeout: a balancer without listeners for
    /// etcd or Sentinel runs no rounds. Cancel-safe.
    pub async fn refreshed(&self) -> Arc<Directory> {
        let mut rounds = self.rounds.subscribe();
        let last_started = self.rounds_started.load(Ordering::Acquire);
        self.request_round();
        loop {
            let (directory, round) = self.current.read().clone();
            if round > last_started {
                return directory;
            }
            rounds.changed().await;
        }
    }

    /// Starts the next round early.
    pub fn request_round(&self) {
        self.round_requested.notify_one();
    }

    /// Subscribes to changes of the primary, and to the withdrawal of this balancer.
    pub fn subscribe_to_switches(&self) -> Subscription<'_> {
        self.switches.subscribe()
    }

    /// Waits until a round is requested. Cancel-safe.
    pub async fn round_requested(&self) {
        self.round_requested.notified().await;
    }

    /// Records that a round starts.
    pub fn start_round(&self) {
        self.rounds_started.fetch_add(1, Ordering::AcqRel);
    }

    /// Stores the result of the current round.
    pub fn publish(&self, directory: Directory) {
        let primary_of = |directory: &Directory| directory.primary.as_ref().map(|primary| primary.process);
        let before = self.get();
        let has_switched =
            primary_of(&directory) != primary_of(&before) || directory.is_withdrawn != before.is_withdrawn;
        *self.current.write() = (Arc::new(directory), self.rounds_started.load(Ordering::Acquire));
        self.rounds.notify();
        if has_switched {
            self.switches.notify();
        }
    }
}
