//! Sends snapshots to followers whose next entries were removed from the log, and installs received ones.

#![expect(clippy::disallowed_methods, reason = "starts tasks: snapshots are streamed concurrently")]

use super::snapshot_stream::{self, NO_SPACE_PAUSE, SendError, Staged};
use super::snapshot_transfer::{SharedHold, Transfer};
use super::{Install, Message, Owner};
use crate::disk::space::Purpose;
use crate::log::EntryId;
use crate::replica::Output;
use crate::rows::flusher::Job;
use crate::rows::shard_state::ShardState;
use crate::rows::store::{FlushedRows, ReplicaMeta};
use crate::rows::view::View;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::task::boxed;
use shkv_proto::message::RaftMessage;
use shkv_proto::{NodeId, ReplicaId, ShardId};

impl Owner {
    pub(super) fn send_snapshot(&mut self, message: RaftMessage, node: NodeId) {
        let Some(shard) = self.shards.get_mut(message.shard.0) else { return };
        let to = message.to;
        if self.shared.space.is_freeing() && message.shard != ShardId::SYSTEM {
            return shard.replica.snapshot_sent(to, false);
        }
        let snapshot = {
            let view = shard.replica_view.view.read();
            (shard.flushed_meta.clone(), view.base.clone())
        };
        let addr = self.shared.peers.addr(node);
        let (Some(addr), Some(head)) = (addr, &message.snapshot) else {
            return shard.replica.snapshot_sent(to, false);
        };
        // The rows must be as of the index in the message.
        if snapshot.0.applied() != (EntryId { index: head.index, term: head.term }) {
            return shard.replica.snapshot_sent(to, false);
        }
        #[cfg(debug_assertions)]
        faults::reached(faults::Point::SnapshotOffered);
        let key = (message.shard.0, to);
        let term = message.term;
        let log = SharedHold::new(Some(self.shared.flusher.hold_log(message.shard, head.index)).into());
        let released = log.clone();
        let (shared, me) = (self.shared.clone(), self.me);
        let stream = tokio::spawn(boxed(async move {
            let shard = message.shard;
            let result = snapshot_stream::send(&shared, &addr, node, message, snapshot.0, snapshot.1).await;
            if let Err(error) = &result {
                tracing::warn!(shard = shard.0, %node, "sending a snapshot failed: {error}");
            }
            // raft-rs sends the next one as soon as it has the result.
            if matches!(result, Err(SendError::NoSpace(_))) {
                released.lock().take();
                tokio::time::sleep(NO_SPACE_PAUSE).await;
            }
            shared.send(me, Message::SnapshotSent(shard, to, result.is_ok())).await;
        }));
        self.sending.insert(key, Transfer::new(term, self.shared.clock.now(), log, stream));
    }

    pub(super) fn snapshot_sent(&mut self, id: ShardId, to: ReplicaId, ok: bool) {
        let now = self.shared.clock.now();
        match self.sending.get_mut(&(id.0, to)).filter(|_| ok) {
            Some(transfer) => transfer.sent(now),
            None => drop(self.sending.remove(&(id.0, to))),
        }
        if let Some(shard) = self.shards.get_mut(id.0) {
            shard.replica.snapshot_sent(to, ok);
        }
        self.mark_dirty(id.0);
    }

    /// Releases the log once the receivers have caught up. Aborts the snapshots of earlier terms: their receivers would
    /// discard them at the end, and refuse the new leader's until then. Aborts all when their read snapshots and their log
    /// would use up the disk.
    pub(super) fn end_transfers(&mut self, now: u64) {
        let must_give_way = self.shared.space.is_freeing() && !self.shared.space.admits(Purpose::Maintain);
        self.sending.retain(|(number, to), transfer| {
            let Some(shard) = self.shards.get_mut(*number) else { return false };
            if must_give_way && transfer.catch_up_until.is_none() && *number != ShardId::SYSTEM.0 {
                shard.replica.snapshot_sent(*to, false);
                return false;
            }
            let needs_log = |until| {
                now < until
                    && shard.replica.needed_by_followers() < shard.flushed
                    && self.shared.space.admits(Purpose::Optional)
            };
            shard.replica.term() == transfer.term && transfer.catch_up_until.is_none_or(needs_log)
        });
    }

    /// Passes a fully received snapshot to raft-rs, which decides whether it is needed.
    pub(super) fn staged(&mut self, staged: Staged) {
        let Staged { message, meta, shard_state, from, guard } = staged;
        let number = message.shard.0;
        if let Some(shard) = self.shards.get_mut(number)
            && !shard.installing
            && guard.is_valid()
            && message.to == shard.replica.id()
            && shard.replica.is_valid_message(&message)
        {
            shard.learn_node(message.from, from);
            self.staged.insert(number, (Box::new(meta), shard_state, guard));
            shard.replica.step(&message, vec![], self.shared.clock.now());
            self.mark_dirty(number);
            self.round(); // raft-rs accepts the snapshot in this round or never
            self.staged.remove(&number);
        }
    }

    pub(super) fn install(&mut self, number: u32, output: Output) {
        let (Some(shard), Some(snapshot)) = (self.shards.get_mut(number), &output.snapshot) else { return };
        let head = &snapshot.head;
        match self.staged.remove(&number) {
            Some((mut meta, shard_state, guard)) if meta.state.index == head.index && meta.state.term == head.term => {
                meta.state = head.clone();
                meta.replica = shard.replica.id();
                let replica_node = (meta.replica, self.shared.identity.id());
                if !meta.replica_nodes.contains(&replica_node) {
                    meta.replica_nodes.push(replica_node);
                }
                shard.installing = true;
                shard.unflushed_since = None; // the snapshot replaces the rows in memory
                #[cfg(debug_assertions)]
                if faults::planted(faults::Bug::FlushOverSnapshot) {
                    shard.unflushed_since = Some(self.applied_bytes);
                    self.flush_wanted.insert(number);
                }
                shard.fail_in_flight("a snapshot replaced the log");
                #[cfg(debug_assertions)]
                shard.publish_to_simulation(&self.shared);
                self.installs.insert(number, Install { output, _guard: guard });
                self.shared.flusher.submit(Job::Install { shard: ShardId(number), meta, shard_state, owner: self.me });
            }
            _ => self.fail(&format!("shard {number}: received a snapshot without its rows")),
        }
    }

    pub(super) fn installed(&mut self, id: ShardId, meta: ReplicaMeta, base: FlushedRows) {
        let Some(Install { output, _guard }) = self.installs.remove(&id.0) else { return };
        let Some(shard) = self.shards.get_mut(id.0).filter(|shard| shard.replica.id() == meta.replica) else { return };
        let shard_state = match ShardState::decode(base.shard_state()) {
            Ok(shard_state) => shard_state,
            Err(error) => return self.fail(&format!("shard {id}: {error}")),
        };
        shard.refresh_from_state(&shard_state);
        {
            let mut view = shard.replica_view.view.write();
            self.active_bytes = self.active_bytes.saturating_sub(view.active.bytes());
            let _before = std::mem::replace(&mut *view, View::new(base, shard_state, meta.applied(), meta.revision));
            #[cfg(debug_assertions)]
            view.history.append_to(_before.history);
            shard.replica_view.set_serving_state(&view.state, meta.keyspace);
        }
        shard.replica_view.notify_changes();
        tracing::info!(shard = id.0, index = meta.state.index, "installed a snapshot");
        #[cfg(debug_assertions)]
        faults::reached(faults::Point::SnapshotApplied);
        shard.flushed = meta.state.index;
        // A flush that completed during the installation may have recorded a state that is older than the snapshot.
        shard.replica.flushed(meta.state.clone());
        shard.flushed_meta = meta.clone();
        shard.meta = meta;
        // The snapshot may have changed the replica's keyspace. Publishing it again rechecks whether the map has retired it.
        self.shared.publish_replica(shard.replica_view.clone());
        shard.installing = false;
        shard.snapshots_installed += 1;
        (self.round.synced, self.round.write) = (self.pending_syncs.synced(), self.pending_syncs.next());
        shard.write_out(output, &mut self.round);
        self.mark_dirty(id.0);
    }
}
