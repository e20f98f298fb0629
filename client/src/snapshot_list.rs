//! Lists the snapshots of a cluster, for operators.

use crate::client::Client;
use crate::connection::{Past, RequestOptions, SnapshotHandle};
use crate::error::Error;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// A snapshot that exists.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// Its id for [`Client::open_snapshot`]. It has the listed keyspaces under their current names.
    pub id: String,
    /// Those names.
    pub keyspaces: Vec<String>,
    /// The time of its rows.
    pub time: SystemTime,
    /// Time after which it expires, unless its holder renews it.
    pub expires_in: Duration,
}

impl Client {
    /// Returns what a keyspace retains of its earlier rows. Not a stable API.
    #[doc(hidden)]
    pub async fn past(&self, name: &str) -> Result<Past, Error> {
        let past = |id, options| async move { self.connection().past(id, &options).await };
        self.keyspace(name).await?.call(self.inner().config.deadline, past).await
    }

    /// Lists the snapshots of these keyspaces, the oldest first. It needs the right `admin`.
    ///
    /// # Errors
    /// [`Error::Refused`] if a keyspace does not exist; [`Error::Unavailable`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// for snapshot in client.snapshots(["orders"]).await? {
    ///     client.open_snapshot(&snapshot.id).await?.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn snapshots<N: Into<String>>(
        &self,
        keyspaces: impl IntoIterator<Item = N>,
    ) -> Result<Vec<SnapshotInfo>, Error> {
        let names: std::collections::BTreeSet<String> = keyspaces.into_iter().map(Into::into).collect();
        let mut found = BTreeMap::new();
        for name in names {
            let options = RequestOptions::within(self.inner().config.deadline);
            let keyspace = self.inner().find_keyspace(&name, options.deadline).await?;
            for listed in self.connection().list_snapshots(keyspace, &options).await? {
                let handle = SnapshotHandle { id: listed.id, unix_ms: listed.unix_ms, keyspaces: vec![] };
                let (handle, _) = found.entry((listed.unix_ms, listed.id)).or_insert((handle, listed.expires_in_ms));
                handle.keyspaces.push((keyspace, name.clone()));
            }
        }
        let info = |(handle, expires_in_ms): (SnapshotHandle, u64)| SnapshotInfo {
            id: handle.to_string(),
            time: SystemTime::UNIX_EPOCH + Duration::from_millis(handle.unix_ms),
            keyspaces: handle.keyspaces.into_iter().map(|(_, name)| name).collect(),
            expires_in: Duration::from_millis(expires_in_ms),
        };
        Ok(found.into_values().map(info).collect())
    }
}
