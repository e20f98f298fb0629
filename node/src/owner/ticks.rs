//! An owner's timers: the ticks of Raft, early elections, and the check for a disk that hangs.

use super::Owner;
use std::sync::atomic::Ordering;

/// Number of ticks between two checks for shards that must be flushed because of a quota.
const QUOTA_CHECK_TICKS: usize = 10;

impl Owner {
    /// Advances all shards by one tick. Most have no work then and are not added to the next round.
    pub(super) fn tick(&mut self) {
        self.shared.sync_us[self.me].store(self.pending_syncs.sync_us(self.ticks.last), Ordering::Relaxed);
        let tick = self.ticks.next(self.shared.clock.now());
        self.share = self.share.towards(self.shared.budgets.share(self.me));
        self.free_stalled_events();
        self.hold_log_for_followers(tick.now);
        self.share_memory(tick.now);
        self.free_space_if_idle(tick.now);
        self.end_transfers(tick.now);
        let disconnected = self.shared.peers.disconnected();
        // Followers that have lost the connection to their leader soon start an election. To prevent it, leaders send a heartbeat as soon
        // as a connection is restored.
        let has_reconnected = self.ticks.disconnected.iter().any(|node| !disconnected.contains(node));
        // An election may need the vote of a node that has just returned, and whose connection waits for its backoff of up to a second.
        if disconnected.len() > 1 && disconnected.iter().any(|node| !self.ticks.disconnected.contains(node)) {
            self.shared.peers.retry_now();
        }
        if !disconnected.is_empty() {
            self.shared.peers.retry_reachable();
        }
        self.ticks.is_electing = false;
        let changes = self.shared.budgets.changes();
        for (number, shard) in self.shards.iter_mut() {
            shard.drop_old_changes(changes);
            let must_ping = has_reconnected && shard.replica.leads();
            if must_ping {
                shard.replica.ping();
            }
            if shard.tick(tick, &disconnected, &mut self.round) || must_ping {
                shard.mark_dirty(number, &mut self.dirty);
            }
            self.ticks.is_electing |= shard.replica.is_electing();
            let replica_view = &shard.replica_view;
            let counts_for_quota = tick.number.is_multiple_of(QUOTA_CHECK_TICKS)
                && shard.unflushed_since.is_some()
                && self.shared.quotas.needs_flush(replica_view.keyspace(), || replica_view.view.read().active.bytes());
            if (shard.has_unflushed_removals(tick.now) || counts_for_quota) && !self.shared.space.is_full() {
                self.flush_wanted.insert(number);
            }
        }
        self.ticks.disconnected = disconnected;
        let is_outpaced =
            self.pending_syncs.has_pending() && self.shards.iter().any(|(_, shard)| shard.replica.is_outpaced());
        if self.ticks.has_hanging_disk(self.pending_syncs.synced(), is_outpaced) {
            self.hand_over_leaderships();
        }
    }

    /// Resets what the ticks maintain. An owner without shards has no ticks.
    pub(super) fn stop_ticks(&mut self) {
        self.share = self.shared.budgets.share(self.me);
        self.lend_to_cache(0); // the other owners have this memory now
        self.ticks.is_electing = false;
        self.shared.sync_us[self.me].store(0, Ordering::Relaxed);
    }

    /// Lets replicas that have lost their leader campaign, at a finer resolution than the ticks.
    pub(super) fn advance_elections(&mut self) {
        let now = self.shared.clock.now();
        for (number, shard) in self.shards.iter_mut() {
            if shard.replica.advance_election(now) {
                shard.mark_dirty(number, &mut self.dirty);
            }
        }
    }

    /// Transfers the leadership of all shards that can commit without this node. Writes in flight cannot be applied here until the sync
    /// ends, so their clients are told to send them again.
    fn hand_over_leaderships(&mut self) {
        for (number, shard) in self.shards.iter_mut().filter(|(_, shard)| shard.meta.state.voters.len() > 2) {
            let replica = &shard.replica;
            if replica.leads()
                && !replica.is_transferring_leadership()
                && let Some(to) = shard.successor_with_working_disk()
            {
                shard.transfer_to(to, self.shared.clock.now());
                shard.mark_dirty(number, &mut self.dirty);
            }
            // A leader keeps its writes: without them, it could report a transaction as aborted whose decision is still in flight.
            if !shard.replica.leads() && shard.has_in_flight() {
                shard.fail_in_flight("the leader's disk hangs");
            }
        }
    }
}
