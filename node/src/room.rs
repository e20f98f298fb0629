//! Finds what [`admit`] needs to know: the limits that a shard has reached, and the rows that a write replaces.

use crate::admission::{Limit, Room, Stored, admit, charges};
use crate::disk::space::{DiskSpace, Purpose};
use crate::reads::read_blocking;
use crate::replica_view::{ReplicaView, disk_full};
use crate::rows::store::StoreError;
use crate::shared::Shared;
use bytes::Bytes;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::reserved::HiddenRow;
use shkv_proto::{Frame, ShardId};
use std::sync::Arc;

impl Shared {
    /// Returns the limits that a shard has reached; `None` if all its writes pass.
    pub fn room_of(&self, replica_view: &ReplicaView) -> Option<Room> {
        let (is_full, needs_full_follower) = (self.space.is_full(), replica_view.follower_bytes().is_some());
        if !is_full && !needs_full_follower && !self.quotas.is_any_reached() {
            return None;
        }
        // The system shard may use the reserve: every remedy for a full disk, such as a drop or a new node, changes the map.
        // A follower redirects the write: its leader may have space.
        if replica_view.shard == ShardId::SYSTEM || replica_view.leader() != Some(self.peers.me()) {
            return None;
        }
        let keyspace = replica_view.keyspace();
        let refusal = if is_full { Some(disk_full()) } else { needs_full_follower.then(follower_disk_full) };
        let disk = refusal.map(|refusal| Limit { refusal, has_margin: true });
        let follower_lacks_margin = replica_view.follower_bytes().is_some_and(|it| self.space.is_below_margin(it));
        let needs_allowance = follower_lacks_margin || (is_full && !self.space.admits(Purpose::Maintain));
        let records = self.quotas.of(keyspace).filter(|it| self.sizes.hidden_bytes(replica_view.shard) >= it.bytes_max);
        let records = records.map(|quota| Limit { refusal: too_many_records(quota.bytes_max), has_margin: true });
        let room = Room { disk, needs_allowance, rows: self.quotas.limit(keyspace), records };
        (room.disk.is_some() || room.rows.is_some() || room.records.is_some()).then_some(room)
    }
}

fn follower_disk_full() -> Failure {
    let text = "the shard needs a node whose disk is full: reads and deletes work; free space or add a node";
    Failure::refusal(RefusalCode::DiskFull, text)
}

fn too_many_records(bytes_max: u64) -> Failure {
    let text = format!(
        "the stored responses of idempotency keys have reached the keyspace's quota of {bytes_max} bytes, and expire within 30 \
         minutes: until then, read values without a key, or raise the quota with `shkv keyspace quota`"
    );
    Failure::refusal(RefusalCode::DiskFull, text)
}

impl Room {
    /// Admits a valid write to a shard.
    ///
    /// # Errors
    /// The refusal of a limit, or a failure to read a row; [`Failure::Busy`] instead if the rows may be outdated.
    pub async fn check(
        self,
        space: &Arc<DiskSpace>,
        replica_view: &Arc<ReplicaView>,
        frame: &Frame,
    ) -> Result<(), Failure> {
        // A new leader may not have applied the row that the write replaces. Without any space it may never do so.
        let is_catching_up = replica_view.term().is_none() && !self.needs_allowance;
        match self.check_rows(space, replica_view, frame).await {
            Err(_) if is_catching_up => {
                Err(Failure::Busy { retry_after_ms: 20, text: "the new leader has not applied its log yet".into() })
            }
            checked => checked,
        }
    }

    async fn check_rows(
        self,
        space: &Arc<DiskSpace>,
        replica_view: &Arc<ReplicaView>,
        frame: &Frame,
    ) -> Result<(), Failure> {
        let mut small_value = Vec::new();
        let without_delay = |key: &[u8]| {
            small_value.clear();
            let lookup = replica_view.try_get(key, &mut small_value).ok().flatten().ok_or(())?;
            Ok(lookup.found.map(|(.., large)| large.unwrap_or_else(|| Bytes::copy_from_slice(&small_value))))
        };
        if let Ok::<_, ()>(admitted) = self.admit_with(space, replica_view, frame, without_delay) {
            return admitted;
        }
        let space = space.clone();
        let replica_view = replica_view.clone();
        let frame = frame.clone();
        let from_disk = move || -> Result<_, StoreError> {
            let read = |key: &[u8]| Ok(replica_view.get(key)?.found.map(|row| row.value));
            self.admit_with(&space, &replica_view, &frame, read)
        };
        read_blocking(from_disk).await?
    }

    /// Calls [`admit`] with the values that `read` returns, and charges the disk's allowance, unless a read fails.
    fn admit_with<E>(
        &self,
        space: &DiskSpace,
        replica_view: &ReplicaView,
        frame: &Frame,
        mut read: impl FnMut(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<Result<(), Failure>, E> {
        let mut error = None;
        let mut stored = |key: &[u8]| {
            if error.is_some() || !(replica_view.has_key(key) || HiddenRow::Outcome.has_key(key)) {
                return Stored::Elsewhere;
            }
            read(key).map_err(|failed| error = Some(failed)).ok().flatten().map_or(Stored::Nothing, Stored::Row)
        };
        let admitted = admit(frame, self, &mut stored);
        if admitted.is_err() || !self.needs_allowance {
            return error.map_or(Ok(admitted), Err);
        }
        let clock_ms = replica_view.view.read().state.clock_ms;
        let charges = charges(frame, replica_view.now_ms(clock_ms), stored);
        match error {
            Some(error) => Err(error),
            None if space.take_allowance(replica_view.shard, &charges, replica_view.follower_bytes()) => Ok(Ok(())),
            None => Ok(Err(self.disk.as_ref().map_or_else(disk_full, |limit| limit.refusal.clone()))),
        }
    }
}
