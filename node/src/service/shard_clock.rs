//! Handles an operator's requests to read, hold or reset the clock of a shard.

use crate::machine::WriteKind;
use crate::replica_view::ReplicaView;
use crate::reply::deadline_of;
use crate::shared::Shared;
use crate::txn::call::propose;
use bytes::Bytes;
use shkv_proto::limits::SHARD_CLOCK_LEAD_MS_MAX;
use shkv_proto::message::{ClockStep, Failure, RefusalCode, ShardClock, ShardClockDone};
use shkv_proto::{Frame, codec};

/// Handles a [`ShardClock`].
///
/// # Errors
/// [`Failure::NotLeader`] and [`Failure::WrongShard`]; [`Failure::Busy`] while the shard is closed or has many expired
/// rows; a refusal if the nodes do not agree on the time.
pub(super) async fn serve(shared: &Shared, frame: &Frame) -> Result<ShardClockDone, Failure> {
    let ShardClock { keyspace, step } = codec::decode(&frame.head).map_err(|error| Failure::malformed(&error))?;
    let shard = frame.header.shard;
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    if replica_view.term().is_none() {
        return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
    }
    let before = describe(&replica_view);
    if step == ClockStep::Read || before.lead_ms == 0 {
        return Ok(before);
    }
    replica_view.check_serves(keyspace, shared.epoch())?;
    if let Some(tie_ms) = shared.peers.clocks.tie_ms() {
        let text = format!("the clocks of the nodes differ by {} s; synchronise them first", tie_ms / 1_000);
        return Err(Failure::refusal(RefusalCode::Conflict, text));
    }
    let head = codec::encode(&step).map_err(|error| Failure::malformed(&error))?.into();
    propose(shared, shard, WriteKind::ResetClock, head, Bytes::new(), Some(deadline_of(frame))).await?;
    let after = describe(&replica_view);
    if matches!(step, ClockStep::Reset { .. }) && after.lead_ms == 0 {
        let lead_ms = before.lead_ms;
        tracing::info!(target: "shkv::audit", %shard, lead_ms, "an operator has set the clock of a shard back");
    }
    Ok(after)
}

fn describe(replica_view: &ReplicaView) -> ShardClockDone {
    let view = replica_view.view.read();
    let now_ms = replica_view.now_ms(view.state.clock_ms);
    let lead_ms = replica_view.time.lead_ms(view.state.clock_ms);
    let hold = replica_view.clock_hold(&view);
    ShardClockDone {
        now_ms,
        lead_ms: if lead_ms > SHARD_CLOCK_LEAD_MS_MAX { lead_ms } else { 0 },
        hold: hold.map(|hold| hold.id),
        late_writes: hold.map_or(0, |hold| hold.late_writes),
        late_keys: hold.map(|hold| hold.late_keys(&view.state.locks)).unwrap_or_default(),
    }
}
