//! Decides when an owner may propose entries. While its last entries are in flight, it collects the writes of all its shards, and
//! then proposes them together: fewer and larger rounds need fewer log writes, system calls and thread switches. Pure.

/// Maximum time that the owner waits for its entries to be committed after they are durable in its log, as a multiple of the time that the
/// log write took. The bound limits the delay on a slow network, and ensures that a shard without a quorum delays the other shards only
/// once.
const WAIT_FACTOR: u64 = 2;

/// The entries that an owner proposed last.
#[derive(Debug, Default)]
pub struct ProposalBatch {
    /// The log write that contains the entries, until it is durable.
    write: Option<u64>,
    /// Time at which the write was passed to the log, in nanoseconds of the node's clock.
    since: u64,
    /// Time until which the owner waits for followers.
    until: u64,
    /// Shards whose entries may not be committed yet.
    shards: Vec<u32>,
}

impl ProposalBatch {
    /// Records that `shards` have proposed entries, which are in the log write number `write`. The release of an etcd
    /// history does not wait for the previous batch. It replaces that batch, whose log write is durable no later.
    pub fn start(&mut self, shards: Vec<u32>, write: u64, now: u64) {
        *self = Self { write: Some(write), since: now, until: now, shards };
    }

    /// Records that all log writes up to number `synced` are durable.
    pub fn synced(&mut self, synced: u64, now: u64) {
        if self.write.is_some_and(|write| write <= synced) {
            self.write = None;
            self.until = now + WAIT_FACTOR * now.saturating_sub(self.since);
        }
    }

    /// Returns whether the entries are not durable in the log yet.
    pub fn is_being_written(&self) -> bool {
        self.write.is_some()
    }

    /// Returns whether the next entries may be proposed. `is_waiting` returns whether a shard has uncommitted entries.
    pub fn is_over(&mut self, now: u64, is_waiting: impl Fn(u32) -> bool) -> bool {
        while self.shards.last().is_some_and(|shard| !is_waiting(*shard)) {
            self.shards.pop();
        }
        self.write.is_none() && (self.shards.is_empty() || now >= self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_batch_waits_for_commit_but_not_indefinitely() {
        let mut batch = ProposalBatch::default();
        assert!(batch.is_over(0, |_| true), "nothing was proposed yet");
        batch.start(vec![3, 5], 9, 1_000);
        batch.synced(8, 1_050);
        assert!(!batch.is_over(9_000, |_| true), "the log write is not durable");
        batch.synced(9, 1_100);
        assert!(!batch.is_over(1_150, |shard| shard == 3), "shard 3 has an uncommitted entry");
        assert!(batch.is_over(1_150, |_| false));

        batch.start(vec![3], 10, 2_000);
        batch.synced(11, 2_100);
        assert!(!batch.is_over(2_299, |_| true));
        assert!(batch.is_over(2_300, |_| true), "the followers had twice as much time as the log");
    }
}
