//! A replica's output to the log: writes records, and sends messages that depend on them only when they are durable.

use super::Shard;
use crate::owner::Round;
use crate::owner::full_followers::add_space_report;
use crate::replica::Output;
#[cfg(debug_assertions)]
use crate::testing::faults;

/// A follower applies received entries at once, instead of at its next tick, when they amount to this many bytes.
const APPLIED_BYTES: usize = 4 << 10;

impl Shard {
    /// Reports durable writes to the replica, and sends the messages that waited for them.
    pub(super) fn take_persisted(&mut self, round: &mut Round) {
        while self.unsynced_messages.front().is_some_and(|(written, _)| *written <= round.synced) {
            round.messages.extend(self.unsynced_messages.pop_front().map(|(_, messages)| messages).unwrap_or_default());
        }
        self.replica.persisted(round.synced);
        if self.written <= round.synced
            && let Some(index) = self.snapshot_index.take()
        {
            self.replica.applied_to(index);
        }
    }

    /// Registers the shard to be advanced when its last log write is durable, if it can make progress then.
    pub(super) fn wait_for_log(&mut self, round: &mut Round) {
        let is_waiting =
            self.replica.waits_for_log() || !self.unsynced_messages.is_empty() || self.snapshot_index.is_some();
        if is_waiting && self.written > round.synced && self.written != self.waits_for {
            self.waits_for = self.written;
            round.log_waits.push((self.written, self.replica_view.shard.0));
        }
    }

    /// Writes an entry that was just received on the fast path, if the shard has no other work. Returns whether the shard must be advanced
    /// in this round. Small entries are not applied at once, because applying several together is cheaper.
    pub fn write_entry(&mut self, round: &mut Round) -> bool {
        if self.dirty || self.installing {
            return true;
        }
        if let Some(output) = self.replica.output(round.now, &mut round.messages, round.write, &mut round.records) {
            self.write_out(output, round);
        }
        self.replica.waiting_bytes() >= APPLIED_BYTES
    }

    /// Records that all log writes up to number `write` are durable. Returns whether the shard has work.
    pub fn on_synced(&mut self, write: u64) -> bool {
        if self.installing {
            return false;
        }
        self.replica.persisted(write);
        self.replica.has_ready() || !self.unsynced_messages.is_empty() || self.snapshot_index.is_some()
    }

    /// Adds a replica's records to the round, and keeps messages that must not be sent before they are durable.
    pub fn write_out(&mut self, mut output: Output, round: &mut Round) {
        if let Some(snapshot) = &output.snapshot {
            self.snapshot_index = Some(snapshot.head.index);
            self.replica.written(round.write, &snapshot.write);
            round.records.push(&snapshot.write);
        }
        if output.writes || output.snapshot.is_some() {
            debug_assert!(self.written <= round.write, "log writes are numbered in order");
            self.written = round.write;
        }
        if output.is_urgent || output.snapshot.is_some() {
            self.urgent_write = round.write;
        }
        add_space_report(&mut output.after_write, round.space_report);
        self.answer_heartbeats(&mut output.after_write, round);
        if let Some(answer) = output.answer
            && let Some(node) = self.node_of(answer.to)
        {
            #[cfg(debug_assertions)]
            if faults::planted(faults::Bug::FollowerAcksEarly) {
                round.peer_batches.add(node, &answer, None);
            }
            round.answers.push((node, answer));
        }
        let is_durable = self.written <= round.synced;
        #[cfg(debug_assertions)]
        let is_durable = is_durable || faults::planted(faults::Bug::FollowerAcksEarly);
        if is_durable {
            round.messages.extend(output.after_write);
        } else if !output.after_write.is_empty() {
            debug_assert!(
                self.unsynced_messages.back().is_none_or(|(last, _)| *last <= self.written),
                "messages are in order"
            );
            self.unsynced_messages.push_back((self.written, output.after_write));
        }
    }
}
