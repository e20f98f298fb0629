//! Restores a backup, for `shkv restore`. Keyspaces are closed to clients until all their rows are written. This module is for the tools of
//! the same release, and may change with the next one.
//!
//! A restore has four steps, each for all shards: close them, write the rows, mark the shards as complete, and open them. A moment is a
//! point in time that a backup can restore. An interrupted restore is resumed by restoring the same moment again. If any shard is then
//! marked as complete, all rows have been written, and only the last two steps are repeated.
//!
//! A restore claims its keyspace before it closes a shard, which excludes reshards and swaps.

mod awaited;
mod claim;
mod contents;
mod resharded;
mod start_over;

use crate::client::Client;
use crate::connection::{Request, RequestOptions, RequestTarget};
use crate::copying::{self, PAGE_TIME_MAX, call_shard};
use crate::error::Error;
use crate::keyspace::{Binding, Keyspace};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::frame::Kind;
use shkv_proto::ids::{KeyspaceId, ShardId};
use shkv_proto::map::Map;
use shkv_proto::message::{
    AWAITED_MOMENT, Advance, Batch, BatchDone, BatchOp, Condition, Expiry, REVISION_JUMP_MAX, RefusalCode, Restore,
    RestoreDone, RestoreState, RestoreStep, WriteDone,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;

/// Gap between the highest revision in the backup and the versions of restored rows. Restored versions exceed all versions of the old
/// cluster, unless that cluster has made this many changes since the backup.
const VERSION_GAP: u64 = 1 << 40;
/// Distance between the versions of keyspaces with consecutive ids that are restored from one backup.
const KEYSPACE_GAP: u64 = 1 << 24;
/// Restored versions also exceed the microseconds since this time, the start of 2026. No shard makes that many changes, so they exceed
/// the versions of an earlier restore, also in another cluster.
const CLOCK_ORIGIN: Duration = Duration::from_secs(1_767_225_600);
/// Timeout of a write of rows, including retries. It is long, so that a restore survives the loss of a node.
const FILL_TIME_MAX: Duration = Duration::from_secs(300);
/// Maximum number of attempts to close shards that stay empty, but whose revisions change.
const CLOSE_ATTEMPTS_MAX: u32 = 4;

/// A row of a backup, or the deletion of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoredRow {
    /// The key.
    pub key: Bytes,
    /// The value; `None` deletes the row.
    pub value: Option<Bytes>,
    /// Expiry time in milliseconds since 1970; `None` if the row does not expire.
    pub expires: Option<u64>,
}

impl RestoredRow {
    fn operation(&self) -> BatchOp<'_> {
        let (key, condition) = (&self.key[..], Condition::Always);
        let Some(value_bytes) = self.value.as_ref().map(|value| value.len() as u32) else {
            return BatchOp::Delete { key, condition };
        };
        match self.expires {
            None => BatchOp::Put { key, value_bytes, condition },
            Some(unix_ms) => BatchOp::PutUntil { key, value_bytes, condition, expiry: Expiry::At { unix_ms } },
        }
    }
}

/// A keyspace into which a backup is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClosedKeyspace {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: KeyspaceId,
    /// Its shards. They do not change while the keyspace is closed.
    pub shards: Vec<ShardId>,
    /// Whether an earlier restore has written all rows.
    pub is_complete: bool,
    /// Whether this restore found a shard that was still open, which proves that no earlier restore has written rows.
    is_empty: bool,
}

impl ClosedKeyspace {
    /// Returns the keyspace by its id. Its name may belong to another one by now: a swap that has fenced the shards before they were
    /// closed still takes effect.
    #[must_use]
    pub fn keyspace(&self, client: &Client) -> Keyspace {
        Keyspace::new(client.inner().clone(), Binding::Id(self.id, None))
    }

    /// Returns the name of the keyspace if a swap has changed it.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn new_name(&self, client: &Client) -> Result<Option<String>, Error> {
        let map = client.newest_map().await?;
        let info = map.keyspaces.iter().find(|info| info.id == self.id && info.name != self.name);
        Ok(info.map(|info| info.name.clone()))
    }

    /// Executes a step on all shards.
    ///
    /// # Errors
    /// [`Error::Refused`], also if another restore has started over; [`Error::Unavailable`].
    pub async fn step(&self, client: &Client, moment: &str, step: RestoreStep) -> Result<(), Error> {
        for shard in &self.shards {
            let state = self.step_shard(client, *shard, moment, step).await?;
            if state.is_some_and(|state| state.moment != moment) {
                return Err(taken_over(&self.name));
            }
        }
        if step == RestoreStep::Open {
            self.release(client, moment).await;
        }
        Ok(())
    }

    /// Reopens the keyspace after closing failed, unless an earlier restore may have written rows. Ignores errors, because the caller
    /// reports the original failure.
    pub async fn cancel(&self, client: &Client, moment: &str) {
        if self.is_empty {
            let _ = self.step(client, moment, RestoreStep::Open).await;
        }
    }
}

/// Closes an existing keyspace to clients. It must be empty, except for rows from an interrupted restore of the same moment.
/// `start_over` first deletes the rows of an interrupted restore, without opening the keyspace.
/// It has no effect if that restore wrote all rows, because clients may then already use the keyspace.
/// `revision_max` is the highest revision of the backup's shards: restored rows get higher versions.
///
/// # Errors
/// [`Error::Refused`] if the keyspace has rows, or if restoring another moment was interrupted; [`Error::Unavailable`].
pub async fn close(
    client: &Client,
    name: &str,
    moment: &str,
    revision_max: u64,
    start_over: bool,
) -> Result<ClosedKeyspace, Error> {
    let (mut keyspace, states) = inspect(client, &client.newest_map().await?, name).await?;
    check_moments(&keyspace, &states, moment, start_over)?;
    if keyspace.is_complete {
        return Ok(keyspace);
    }
    let is_awaited = states.iter().flatten().any(|state| state.moment == AWAITED_MOMENT);
    if is_awaited && !client.inner().may_have_balancer() {
        let text = "the cluster waits for its restore, which only a balancer can end; use the address of one";
        return Err(Error::refused(RefusalCode::NotAllowed, text));
    }
    if start_over && states.iter().any(Option::is_some) {
        // Rows of open shards were written by clients, and must not be deleted.
        let closed = keyspace.shards.iter().zip(&states).filter(|(_, state)| state.is_some()).map(|(shard, _)| *shard);
        start_over::run(client, &keyspace, &Vec::from_iter(closed), moment).await?;
    } else if is_awaited {
        Box::pin(awaited::take_over(client, &keyspace, moment)).await?;
    }
    keyspace.is_empty = states.iter().any(Option::is_none); // rows are written only after all shards are closed
    if let Err(error) = Box::pin(close_shards(client, &keyspace, &states, moment)).await {
        keyspace.cancel(client, moment).await;
        return Err(error);
    }
    client.advance_shards(keyspace.id, &keyspace.shards, first_revision(keyspace.id, revision_max)).await?;
    // Without a claim, a swap that has fenced the shards before they were closed may have ended by now.
    if keyspace.new_name(client).await?.is_some() {
        keyspace.cancel(client, moment).await;
        return Err(just_changed(name));
    }
    Ok(keyspace)
}

/// Returns all reasons for which [`close`] would refuse a keyspace of `map` now. Changes nothing.
///
/// # Errors
/// [`Error::Refused`]; [`Error::Unavailable`].
pub async fn obstacles(
    client: &Client,
    map: &Map,
    name: &str,
    moment: &str,
    start_over: bool,
) -> Result<Vec<Error>, Error> {
    let (keyspace, states) = inspect(client, map, name).await?;
    let mut found = Vec::from_iter(check_moments(&keyspace, &states, moment, start_over).err());
    if keyspace.is_complete {
        return Ok(found);
    }
    let open = open_shards(&keyspace, &states);
    if keyspace.has_client_rows(client, &open).await? {
        found.push(has_rows(name));
    }
    if open == keyspace.shards && Box::pin(keyspace.has_etcd_history(client)).await? {
        found.push(used_by_etcd(name));
    }
    if open == keyspace.shards && keyspace.is_being_resharded(client).await? {
        found.push(being_resharded(name));
    }
    Ok(found)
}

/// Returns a keyspace that is about to be closed, and the state of each shard.
async fn inspect(client: &Client, map: &Map, name: &str) -> Result<(ClosedKeyspace, Vec<Option<RestoreState>>), Error> {
    let info = map
        .keyspace(name)
        .ok_or_else(|| Error::refused(RefusalCode::UnknownKeyspace, format!("keyspace {name:?} does not exist")))?;
    let mut keyspace = ClosedKeyspace {
        name: name.to_owned(),
        id: info.id,
        shards: map.shards_of(info.id).map(|shard| shard.id).collect(),
        is_complete: false,
        is_empty: false,
    };
    let mut states = Vec::new();
    for shard in &keyspace.shards {
        states.push(keyspace.step_shard(client, *shard, "", RestoreStep::Query).await?);
    }
    // If a shard is complete, other shards may already be open and contain rows that clients have written.
    keyspace.is_complete = states.iter().flatten().any(|state| state.is_complete);
    Ok((keyspace, states))
}

fn open_shards(keyspace: &ClosedKeyspace, states: &[Option<RestoreState>]) -> Vec<ShardId> {
    keyspace.shards.iter().zip(states).filter(|(_, state)| state.is_none()).map(|(shard, _)| *shard).collect()
}

/// Checks that no shard is closed for another moment, unless its rows are to be deleted.
fn check_moments(
    keyspace: &ClosedKeyspace,
    states: &[Option<RestoreState>],
    moment: &str,
    start_over: bool,
) -> Result<(), Error> {
    let mut moments: BTreeSet<&str> = states.iter().flatten().map(|state| &state.moment[..]).collect();
    moments.remove(AWAITED_MOMENT);
    if moments.iter().any(|other| *other != moment) && (keyspace.is_complete || !start_over) {
        return Err(interrupted(keyspace, &moments));
    }
    Ok(())
}

/// Returns the revision above which restored rows get their versions. It depends on the keyspace, because a client may see two restores
/// of one backup under the same name, if a swap renames a keyspace while it is being restored.
fn first_revision(keyspace: KeyspaceId, revision_max: u64) -> u64 {
    // Limited, so that a wrong clock leaves room for later restores.
    let by_clock = platform::unix_time().saturating_sub(CLOCK_ORIGIN).as_micros().min((REVISION_JUMP_MAX / 2).into());
    (revision_max + VERSION_GAP + u64::from(keyspace.0) * KEYSPACE_GAP % VERSION_GAP).max(by_clock as u64)
}

/// Returns the refusal for a keyspace whose shards are closed for other moments.
fn interrupted(keyspace: &ClosedKeyspace, moments: &BTreeSet<&str>) -> Error {
    let reason = match moments.first() {
        Some(other) if moments.len() == 1 && !other.ends_with(start_over::STARTING_OVER) => {
            let hint = if keyspace.is_complete { "" } else { ", or delete its rows with --start-over" };
            format!("restoring the moment {other} was interrupted; continue it with --at {other}{hint}")
        }
        Some(_) | None => "deleting the rows of an earlier restore was interrupted; use --start-over again".to_owned(),
    };
    Error::refused(RefusalCode::Conflict, format!("keyspace {:?} is closed, because {reason}", keyspace.name))
}

fn taken_over(name: &str) -> Error {
    let text = format!("another restore writes to keyspace {name:?}; let it finish, or stop it and use --start-over");
    Error::refused(RefusalCode::Conflict, text)
}

fn just_changed(name: &str) -> Error {
    let text =
        format!("keyspace {name:?} was swapped or written just now, and nothing was copied; run the command again");
    Error::refused(RefusalCode::Conflict, text)
}

fn being_resharded(name: &str) -> Error {
    Error::unavailable(format!("keyspace {name:?} is being resharded; restore when `shkv status` shows no reshard"))
}

fn has_rows(name: &str) -> Error {
    let advice = "restore into another one with --only and --into, or delete them first";
    Error::refused(
        RefusalCode::Conflict,
        format!("keyspace {name:?} has rows; {advice}: `shkv del --all --keyspace {name}`"),
    )
}

fn used_by_etcd(name: &str) -> Error {
    let advice = format!("drop it first: `shkv keyspace drop {name} --yes`");
    let text = format!("etcd clients have used keyspace {name:?}, and it has old revisions or leases; {advice}");
    Error::refused(RefusalCode::Conflict, text)
}

/// Closes the shards that are still open.
async fn close_shards(
    client: &Client,
    keyspace: &ClosedKeyspace,
    states: &[Option<RestoreState>],
    moment: &str,
) -> Result<(), Error> {
    let mut open = open_shards(keyspace, states);
    for _ in 0..CLOSE_ATTEMPTS_MAX {
        let revisions = keyspace.empty_revisions(client, &open).await?;
        let is_claimed = keyspace.claim(client, moment, &revisions).await?;
        if !is_claimed {
            // Reopening a shard restarts its copy, so repeated attempts to close it could keep a reshard from ending.
            keyspace.check_no_reshard(client).await?;
        }
        open.clear();
        for (shard, revision) in revisions {
            // A shard stays open if a write, a swap or the release of the claim has changed its revision.
            match keyspace.step_shard(client, shard, moment, RestoreStep::Begin { revision }).await? {
                None => open.push(shard),
                Some(state) if state.moment == moment => {}
                Some(_) => return Err(taken_over(&keyspace.name)),
            }
        }
        if open.is_empty() {
            // A new reshard cannot copy closed shards. Without a claim, one may have started before they were closed.
            return if is_claimed { Ok(()) } else { keyspace.check_no_reshard(client).await };
        }
    }
    Err(just_changed(&keyspace.name))
}

impl Client {
    /// Returns the keyspaces of which a restore has closed at least one shard, each with the moment that is being restored.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`], also if a shard of `map` no longer exists.
    pub async fn closed_keyspaces(&self, map: &Map) -> Result<BTreeMap<KeyspaceId, String>, Error> {
        let mut queries = JoinSet::new();
        for info in copying::shards(map) {
            let client = self.clone();
            let shard = (info.keyspace, info.id);
            queries.spawn(boxed(async move { (shard.0, client.restore_state(shard).await) }));
        }
        let mut closed = BTreeMap::new();
        while let Some(joined) = queries.join_next().await {
            let (keyspace, state) = joined.map_err(|error| Error::unavailable(error.to_string()))?;
            closed.extend(state?.map(|state| (keyspace, state.moment)));
        }
        Ok(closed)
    }

    /// Returns the restore that has closed a shard; `None` if the shard is open.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn restore_state(&self, shard: (KeyspaceId, ShardId)) -> Result<Option<RestoreState>, Error> {
        self.restore_step(shard, "", RestoreStep::Query).await
    }

    /// Returns the revision of a shard if it is empty; `None` if it has rows.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn empty_revision(&self, shard: (KeyspaceId, ShardId)) -> Result<Option<u64>, Error> {
        let (revision, row) = contents::first_row(self, shard, vec![]).await?;
        Ok(row.is_none().then_some(revision))
    }

    /// Executes a step of a restore on one shard. `moment` identifies the restore. Returns the shard's state after the step; `None` if the
    /// shard is open to clients.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn restore_step(
        &self,
        shard: (KeyspaceId, ShardId),
        moment: &str,
        step: RestoreStep,
    ) -> Result<Option<RestoreState>, Error> {
        let request = Restore { keyspace: shard.0, moment: moment.to_owned(), step };
        let response = call_shard::<_, RestoreDone>(self, Kind::Restore, shard, &request, PAGE_TIME_MAX).await?;
        Ok(response.head.restore)
    }

    /// Raises the revisions of a keyspace's shards, so that later writes get versions above `revision`.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Unavailable`].
    pub async fn advance(&self, keyspace: &str, revision: u64) -> Result<(), Error> {
        let map = self.newest_map().await?;
        let Some(id) = map.keyspace(keyspace).map(|info| info.id) else {
            return Err(Error::refused(RefusalCode::UnknownKeyspace, format!("keyspace {keyspace:?} does not exist")));
        };
        let shards: Vec<ShardId> = map.shards_of(id).map(|info| info.id).collect();
        self.advance_shards(id, &shards, revision).await
    }

    async fn advance_shards(&self, keyspace: KeyspaceId, shards: &[ShardId], revision: u64) -> Result<(), Error> {
        let request = Advance { keyspace, revision };
        for shard in shards {
            call_shard::<_, WriteDone>(self, Kind::Advance, (keyspace, *shard), &request, PAGE_TIME_MAX).await?;
        }
        Ok(())
    }

    /// Writes rows to a shard of the keyspace. Each key must belong to the shard, and occur only once. The write id prevents a delayed copy of the
    /// request from overwriting later versions of the rows.
    ///
    /// # Errors
    /// [`Error::Refused`], also if another process has completed the restore; [`Error::Unavailable`]; `Error::Unknown`.
    pub async fn fill_rows(
        &self,
        keyspace: &ClosedKeyspace,
        shard: ShardId,
        rows: &[RestoredRow],
    ) -> Result<(), Error> {
        let mut values = BytesMut::new();
        rows.iter().filter_map(|row| row.value.as_ref()).for_each(|value| values.put_slice(value));
        let ops: Vec<_> = rows.iter().map(RestoredRow::operation).collect();
        self.fill(keyspace, shard, &ops, values.freeze()).await
    }

    /// Applies a batch to a shard of the keyspace. `values` has the concatenated values of its puts.
    async fn fill(
        &self,
        keyspace: &ClosedKeyspace,
        shard: ShardId,
        ops: &[BatchOp<'_>],
        values: Bytes,
    ) -> Result<(), Error> {
        let keyspace = keyspace.id;
        let head = |_, id| codec::encode(&Batch { keyspace, ops: ops.to_vec(), id });
        let request =
            Request { tail: values, ..Request::new(Kind::FillRows, keyspace, RequestTarget::Shard(shard), &head) };
        self.connection().call::<BatchDone>(&request, &RequestOptions::within(FILL_TIME_MAX)).await?;
        Ok(())
    }
}
