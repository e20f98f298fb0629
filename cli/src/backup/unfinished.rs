//! Keyspaces that were closed for a restore when a restore point was created. Pure.

use serde::{Deserialize, Serialize};

/// A keyspace that had only a part of its rows, because a backup was being restored into it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// Name of the keyspace.
    pub keyspace: String,
    /// The moment that was being restored.
    pub moment: String,
}

impl UnfinishedRestore {
    /// Returns the reason why the keyspace is incomplete, for messages.
    pub fn reason(&self) -> String {
        format!("restoring the moment {} into it was not finished", self.moment)
    }

    /// Returns the warning that a command has omitted the keyspace.
    pub fn left_out(&self) -> String {
        format!("keyspace {} is left out: {}", self.keyspace, self.reason())
    }
}

/// Returns the names of the keyspaces.
pub fn names(restores: &[UnfinishedRestore]) -> Vec<&str> {
    restores.iter().map(|restore| &restore.keyspace[..]).collect()
}

/// Returns the end of a command's result line, which names the omitted keyspaces. Without any, it is empty.
pub fn suffix(restores: &[UnfinishedRestore]) -> String {
    if restores.is_empty() { String::new() } else { format!("; left out: {}", names(restores).join(", ")) }
}
