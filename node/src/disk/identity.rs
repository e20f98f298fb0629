//! The identity of a node: created once, stored in its data directory, never changed. A node with a new data directory is a new node.
//!
//! Some facts are added later, permanently: the cluster that the node joined, the reason why the cluster removed it, and the cluster's
//! feature level, which only increases. A release refuses a directory with a higher level than its own, because it could misread the data.

use crate::StartError;
use crate::disk::data_dir::{DataDir, LocalDataDir};
use parking_lot::RwLock;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use shkv_net::platform;
use shkv_proto::feature::{FLOOR, is_behind, level};
use shkv_proto::limits::NAME_BYTES_MAX;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::{ClusterId, NodeId, codec};
use std::any::Any;
use std::path::Path;
use std::sync::Arc;

/// The format of feature level 1, which is only read.
const FORMAT_WITHOUT_LEVEL: u8 = 2;
/// The format with the cluster's level after the other fields.
const FORMAT: u8 = 3;
const FILE: &str = "identity";

/// A node's identity. Holds the lock of its data directory.
pub struct Identity {
    data_dir: Arc<dyn DataDir>,
    stored: RwLock<StoredIdentity>,
    id: NodeId,
    name: String,
    _lock: Box<dyn Any + Send + Sync>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct StoredIdentity {
    id: NodeId,
    name: String,
    cluster: Option<ClusterId>,
    retired: Option<String>,
    /// The cluster's feature level. Encoded after the other fields.
    #[serde(skip, default = "first_level")]
    level: u32,
}

fn first_level() -> u32 {
    1
}

/// The contents of a data directory's identity file. They can be read even while the node runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataDirInfo {
    /// Node id.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// The cluster that the node has joined, if any.
    pub cluster: Option<ClusterId>,
    /// Why the cluster removed the node, if it did.
    pub retired: Option<String>,
    /// Whether a process holds the directory's lock.
    pub running: bool,
}

impl DataDirInfo {
    /// Reads a directory's identity; `None` if it is not a data directory.
    ///
    /// # Errors
    /// [`StartError`] if there is an identity that cannot be read.
    pub fn read(data: &Path) -> Result<Option<Self>, StartError> {
        let folder = LocalDataDir(data.to_owned());
        let Some(stored) = read(&folder)? else { return Ok(None) };
        let StoredIdentity { id, name, cluster, retired, .. } = stored;
        Ok(Some(Self { id, name, cluster, retired, running: folder.is_locked() }))
    }
}

impl Identity {
    /// Opens a data directory; creates it if missing. The directory stays locked until the identity is dropped.
    ///
    /// # Errors
    /// [`StartError`] if the name is invalid or the directory cannot be used.
    pub fn open(data_dir: Arc<dyn DataDir>, name: &str) -> Result<Self, StartError> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(|c| c.is_control() || c == '/') {
            return Err(StartError::Name(name.to_owned()));
        }
        let lock = data_dir.lock()?;
        let data = data_dir.path();
        let stored = match read(&*data_dir)? {
            // A node that has not joined a cluster may be renamed, because a cluster refuses a node whose name is taken.
            Some(stored) if stored.cluster.is_none() && stored.name != name => {
                let stored = StoredIdentity { name: name.to_owned(), ..stored };
                write(&*data_dir, &stored).map_err(unwritable(&*data_dir))?;
                stored
            }
            Some(stored) => stored,
            None => {
                let id = NodeId(platform::rng().random_range(1..=u64::MAX));
                let stored = StoredIdentity { id, name: name.to_owned(), cluster: None, retired: None, level: FLOOR };
                write(&*data_dir, &stored).map_err(unwritable(&*data_dir))?;
                stored
            }
        };
        if is_behind(level(), stored.level) {
            return Err(StartError::Level {
                data: data.to_owned(),
                cluster_level: stored.level,
                supported_level: level(),
            });
        }
        if stored.name != name {
            return Err(StartError::OtherName {
                data: data.to_owned(),
                stored: stored.name,
                configured: name.to_owned(),
            });
        }
        if let StoredIdentity { cluster: Some(cluster), retired: Some(reason), .. } = stored {
            return Err(StartError::Retired { data: data.to_owned(), cluster, reason });
        }
        let (id, name) = (stored.id, stored.name.clone());
        Ok(Self { data_dir, id, name, stored: RwLock::new(stored), _lock: lock })
    }

    /// Returns the node id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the node name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cluster that the node has joined, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.stored.read().cluster
    }

    /// Returns the cluster's feature level as last stored. Storage and message forms of a later level must not be used.
    pub fn level(&self) -> u32 {
        self.stored.read().level
    }

    /// Stores the cluster's feature level, if it is higher than the stored one.
    ///
    /// # Errors
    /// [`StartError::Data`] if the file cannot be written; nothing has changed then.
    pub fn raise_level(&self, level: u32) -> Result<(), StartError> {
        let mut stored = self.stored.write();
        if is_behind(stored.level, level) {
            let raised = StoredIdentity { level, ..stored.clone() };
            write(&*self.data_dir, &raised).map_err(unwritable(&*self.data_dir))?;
            *stored = raised;
        }
        Ok(())
    }

    /// Returns why the cluster removed the node, if it did.
    pub fn retired(&self) -> Option<String> {
        self.stored.read().retired.clone()
    }

    /// Stores that the cluster has removed the node. If a reason is stored already, it is kept.
    ///
    /// # Errors
    /// A refusal if the node is not in a cluster; [`Failure::Busy`] if the file cannot be written.
    pub fn retire(&self, reason: &str) -> Result<(), Failure> {
        let mut stored = self.stored.write();
        if stored.cluster.is_none() {
            return Err(Failure::refusal(RefusalCode::NotBootstrapped, "this node is not in a cluster"));
        }
        if stored.retired.is_some() {
            return Ok(());
        }
        let retired = StoredIdentity { retired: Some(reason.to_owned()), ..stored.clone() };
        write(&*self.data_dir, &retired).map_err(|error| write_failure(&error))?;
        *stored = retired;
        Ok(())
    }

    /// Joins a cluster permanently. Joining the same cluster again has no effect.
    ///
    /// # Errors
    /// A refusal if the node is in another cluster; [`Failure::Busy`] if the file cannot be written.
    pub fn join(&self, cluster: ClusterId) -> Result<(), Failure> {
        let mut stored = self.stored.write();
        match stored.cluster {
            Some(ours) if ours == cluster => Ok(()),
            Some(ours) => Err(Failure::refusal(
                RefusalCode::WrongCluster,
                format!("this node is in cluster {ours}, not in {cluster}"),
            )),
            None => {
                let joined = StoredIdentity { cluster: Some(cluster), ..stored.clone() };
                // The cluster id is stored before it is used, because the node's votes and entries belong to this cluster only.
                write(&*self.data_dir, &joined).map_err(|error| write_failure(&error))?;
                *stored = joined;
                Ok(())
            }
        }
    }
}

fn unwritable(data_dir: &dyn DataDir) -> impl FnOnce(std::io::Error) -> StartError {
    |error| StartError::Data { data: data_dir.path().to_owned(), problem: "cannot be written to", error }
}

fn write_failure(error: &std::io::Error) -> Failure {
    Failure::Busy { retry_after_ms: 500, text: format!("{FILE}: {error}") }
}

fn read(data_dir: &dyn DataDir) -> Result<Option<StoredIdentity>, StartError> {
    let data = data_dir.path();
    let failed =
        |error| StartError::Data { data: data.to_owned(), problem: "has an identity that cannot be read", error };
    let Some(bytes) = data_dir.identity().map_err(failed)? else { return Ok(None) };
    let stored = match bytes.split_first() {
        Some((&FORMAT_WITHOUT_LEVEL, body)) => codec::decode::<StoredIdentity>(body).ok(),
        Some((&FORMAT, body)) => decode_with_level(body).ok(),
        Some(_) | None => None,
    };
    stored.map(Some).ok_or_else(|| StartError::Identity(data.to_owned()))
}

/// Decodes an identity with a level. Fields that later releases add at the end are ignored.
fn decode_with_level(body: &[u8]) -> Result<StoredIdentity, codec::CodecError> {
    let (stored, used) = codec::decode_prefix::<StoredIdentity>(body)?;
    let (level, _) = codec::decode_prefix(&body[used..])?;
    Ok(StoredIdentity { level, ..stored })
}

fn write(data_dir: &dyn DataDir, stored: &StoredIdentity) -> std::io::Result<()> {
    let mut bytes = vec![FORMAT];
    codec::encode_into(&(stored, stored.level), &mut bytes).map_err(std::io::Error::other)?;
    data_dir.set_identity(&bytes)
}
