//! Requests for snapshots: takes, renews and releases them, and reads many rows at one.

#![expect(clippy::disallowed_methods, reason = "starts tasks and timers: to renew snapshots")]

use super::past::Past;
use super::{Connection, Request, RequestOptions, RequestTarget, Response};
use shkv_net::task::boxed;
use shkv_proto::access::Caller;
use shkv_proto::message::{
    Failure, KeepSnapshot, ListSnapshots, ListedSnapshot, RefusalCode, SetHistory, SnapshotPurpose, TakeSnapshot,
    TakeSnapshotDone,
};
use shkv_proto::{KeyspaceId, Kind, SnapshotId, codec};
use std::fmt::{self, Write};
use std::str::FromStr;
use std::time::Duration;
use tokio::sync::oneshot;

/// Time after which a snapshot expires unless it is renewed, if the caller sets none.
pub const SNAPSHOT_TTL_DEFAULT: Duration = Duration::from_secs(60);
/// A snapshot is renewed this many times within its time to live, so that it survives failed renewals.
const RENEWALS_PER_TTL: u32 = 4;
/// Limits of the interval between renewals.
const RENEWAL_INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(600));
/// Timeout of a renewal, and of a release in the background.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(5);
/// Start of the text of a [`SnapshotHandle`].
pub const SNAPSHOT_ID_PREFIX: &str = "shkvs1.";

/// The snapshot at which a request reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotRead {
    /// The snapshot.
    pub id: SnapshotId,
    /// The keyspace that had the requested name when the snapshot was taken.
    pub keyspace: KeyspaceId,
}

/// All that a process needs to use a snapshot. Its text is the id that users see.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotHandle {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Its keyspaces, with the names that they had when it was taken. Never empty.
    pub keyspaces: Vec<(KeyspaceId, String)>,
}

impl SnapshotHandle {
    /// Returns the ids of the keyspaces.
    #[must_use]
    pub fn keyspace_ids(&self) -> Vec<KeyspaceId> {
        self.keyspaces.iter().map(|(id, _)| *id).collect()
    }

    /// Returns how to read the keyspace that had this name.
    pub fn read_of(&self, name: &str) -> Result<SnapshotRead, Failure> {
        let found = self.keyspaces.iter().find(|(_, other)| other == name);
        found.map(|(keyspace, _)| SnapshotRead { id: self.id, keyspace: *keyspace }).ok_or_else(|| {
            let names: Vec<&str> = self.keyspaces.iter().map(|(_, name)| &name[..]).collect();
            let text = format!("the snapshot does not have keyspace {name:?}; it has {}", names.join(", "));
            Failure::refusal(RefusalCode::Malformed, text)
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(SNAPSHOT_ID_PREFIX)?.split('.');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (id, unix_ms) = (SnapshotId(number()?), number()?);
        let keyspace = |part: &str| {
            let (id, name) = part.split_once('-')?;
            let byte = |at: usize| u8::from_str_radix(name.get(at..at + 2)?, 16).ok();
            let name: Vec<u8> = (0..name.len()).step_by(2).map(byte).collect::<Option<_>>()?;
            Some((KeyspaceId(id.parse().ok()?), String::from_utf8(name).ok()?))
        };
        let keyspaces: Vec<_> = parts.map(keyspace).collect::<Option<_>>()?;
        (!keyspaces.is_empty()).then_some(Self { id, unix_ms, keyspaces })
    }
}

impl fmt::Display for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SNAPSHOT_ID_PREFIX}{}.{:x}", self.id, self.unix_ms)?;
        for (id, name) in &self.keyspaces {
            write!(f, ".{id}")?;
            f.write_char('-')?;
            name.bytes().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        }
        Ok(())
    }
}

impl FromStr for SnapshotHandle {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        Self::parse(text).ok_or_else(|| {
            let text = format!(
                "invalid snapshot id: expected the whole id of a snapshot, which starts with {SNAPSHOT_ID_PREFIX}"
            );
            Failure::refusal(RefusalCode::Malformed, text)
        })
    }
}

/// The state that the reads of a snapshot share.
#[derive(Debug)]
pub(crate) struct OpenSnapshot {
    pub(crate) handle: SnapshotHandle,
    /// `None` if another process has taken the snapshot.
    pub(crate) lease: Option<SnapshotLease>,
}

impl OpenSnapshot {
    pub(crate) fn id(&self) -> SnapshotId {
        self.handle.id
    }
}

/// Renews a snapshot until it is dropped, and then releases it.
#[derive(Debug)]
pub struct SnapshotLease {
    /// Dropping it releases the snapshot; a message only ends the renewals.
    stop: parking_lot::Mutex<Option<oneshot::Sender<()>>>,
}

impl SnapshotLease {
    /// Ends the renewals without releasing the snapshot.
    pub fn detach(&self) {
        if let Some(stop) = self.stop.lock().take() {
            let _ = stop.send(()); // fails if the snapshot was lost
        }
    }
}

impl Connection {
    /// Takes a snapshot of keyspaces.
    pub async fn take_snapshot(
        &self,
        keyspaces: &[KeyspaceId],
        purpose: SnapshotPurpose,
        options: &RequestOptions,
    ) -> Result<TakeSnapshotDone, Failure> {
        let head = |_, _| codec::encode(&TakeSnapshot { keyspaces: keyspaces.to_vec(), purpose });
        self.call_coordinator(Kind::TakeSnapshot, keyspaces, &head, options).await
    }

    /// Keeps a snapshot for at least `keep_ms` from now; 0 releases it.
    pub async fn keep_snapshot(
        &self,
        id: SnapshotId,
        keyspaces: &[KeyspaceId],
        keep_ms: u32,
        options: &RequestOptions,
    ) -> Result<(), Failure> {
        // The snapshot stays usable for the keyspaces that were not dropped.
        let mut remaining = keyspaces.to_vec();
        self.with_routes(|routes| remaining.retain(|id| routes.has(*id) || *id >= routes.map().next_keyspace));
        if remaining.is_empty() {
            return if keep_ms == 0 { Ok(()) } else { Err(keyspace_dropped()) };
        }
        let head = |_, _| codec::encode(&KeepSnapshot { keyspaces: remaining.clone(), id, keep_ms });
        self.call_coordinator(Kind::KeepSnapshot, &remaining, &head, options).await
    }

    /// Lists the snapshots of a keyspace.
    pub async fn list_snapshots(
        &self,
        keyspace: KeyspaceId,
        options: &RequestOptions,
    ) -> Result<Vec<ListedSnapshot>, Failure> {
        let head = |_, _| codec::encode(&ListSnapshots { keyspace });
        self.call_coordinator(Kind::ListSnapshots, &[keyspace], &head, options).await
    }

    /// Sets the time for which a keyspace keeps its history; 0 for none.
    pub async fn set_history(
        &self,
        keyspace: KeyspaceId,
        keep_ms: u64,
        options: &RequestOptions,
    ) -> Result<(), Failure> {
        let head = |_, _| codec::encode(&SetHistory { keyspace, keep_ms });
        match self.call_coordinator(Kind::SetHistory, &[keyspace], &head, options).await {
            Err(Failure::Busy { text, .. }) => Err(Failure::unknown(format!("set the history again: {text}"))),
            result => result,
        }
    }

    /// Returns what a keyspace retains of its earlier rows.
    pub async fn past(&self, keyspace: KeyspaceId, options: &RequestOptions) -> Result<Past, Failure> {
        let head = |_, _| codec::encode(&ListSnapshots { keyspace });
        let Response { head, tail, .. }: Response<Vec<ListedSnapshot>> =
            self.coordinator_response(Kind::ListSnapshots, &[keyspace], &head, options).await?;
        let snapshots = head.iter().filter(|listed| !listed.id.is_of_backup()).count();
        Ok(Past { history: codec::decode(&tail).ok(), snapshots })
    }

    async fn call_coordinator<T: serde::de::DeserializeOwned>(
        &self,
        kind: Kind,
        keyspaces: &[KeyspaceId],
        head: super::request::EncodeHead<'_>,
        options: &RequestOptions,
    ) -> Result<T, Failure> {
        Ok(self.coordinator_response(kind, keyspaces, head, options).await?.head)
    }

    async fn coordinator_response<T: serde::de::DeserializeOwned>(
        &self,
        kind: Kind,
        keyspaces: &[KeyspaceId],
        head: super::request::EncodeHead<'_>,
        options: &RequestOptions,
    ) -> Result<Response<T>, Failure> {
        let Some(first) = keyspaces.first() else {
            return Err(Failure::refusal(RefusalCode::Malformed, "a snapshot needs at least one keyspace"));
        };
        let missing = self.with_routes(|routes| keyspaces.iter().find(|id| !routes.has(**id)).copied());
        let request = Request::new(kind, missing.unwrap_or(*first), RequestTarget::Keyspaces(keyspaces), head);
        let RequestOptions { caller, resolved_at, deadline, .. } = options.clone();
        Box::pin(self.call(&request, &RequestOptions { caller, resolved_at, ..RequestOptions::until(deadline) })).await
    }

    /// Starts a task that renews a snapshot with this time to live.
    #[must_use]
    pub fn lease_snapshot(
        &self,
        id: SnapshotId,
        keyspaces: Vec<KeyspaceId>,
        keep_ms: u32,
        caller: Caller,
    ) -> SnapshotLease {
        let (stop, mut stopped) = oneshot::channel();
        let connection = self.clone();
        let interval =
            (Duration::from_millis(keep_ms.into()) / RENEWALS_PER_TTL).clamp(RENEWAL_INTERVAL.0, RENEWAL_INTERVAL.1);
        tokio::spawn(boxed(async move {
            loop {
                let keep_ms = match tokio::time::timeout(interval, &mut stopped).await {
                    Ok(Ok(())) => return,
                    Ok(Err(_)) => 0,
                    Err(_) => keep_ms,
                };
                let options = RequestOptions { caller: caller.clone(), ..RequestOptions::within(RENEWAL_TIME_MAX) };
                // After a failure the snapshot may expire, which its reads report.
                let _ = connection.keep_snapshot(id, &keyspaces, keep_ms, &options).await;
                if keep_ms == 0 {
                    return;
                }
            }
        }));
        SnapshotLease { stop: parking_lot::Mutex::new(Some(stop)) }
    }
}

/// Returns the refusal for a snapshot whose keyspace no longer exists.
pub(crate) fn keyspace_dropped() -> Failure {
    Failure::refusal(RefusalCode::Forgotten, "the snapshot no longer exists: its keyspace was dropped")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_keeps_keyspaces_with_any_names() {
        let keyspaces = vec![(KeyspaceId(1), "default".into()), (KeyspaceId(12), "a.b-ž".into())];
        let handle = SnapshotHandle { id: SnapshotId(7), unix_ms: 1 << 40, keyspaces };
        let text = handle.to_string();
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte)), "{text}");
        assert_eq!(text.parse(), Ok(handle.clone()));
        assert_eq!(handle.read_of("a.b-ž").map(|read| read.keyspace), Ok(KeyspaceId(12)));
        assert!(handle.read_of("other").is_err());
        for wrong in ["", "shkvs1.", "shkvs1.7.1", "shkvs1.7.1.1-6", "shkvs1.7.1.1-ž", "shkvs1.7.1.x-61", &text[1..]] {
            assert!(wrong.parse::<SnapshotHandle>().is_err(), "{wrong}");
        }
    }
}
