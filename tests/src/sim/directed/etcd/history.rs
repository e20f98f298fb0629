//! The events of an etcd keyspace by revision, and the states that follow from them. Pure.

use super::gateway::{decode, number};
use serde_json::Value;
use std::collections::BTreeMap;

/// The revision of an empty keyspace.
pub(super) const EMPTY_REVISION: i64 = 1;

/// The events that a watcher has received.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct History(pub(super) BTreeMap<i64, Vec<Value>>);

impl History {
    pub(super) fn last_revision(&self) -> i64 {
        self.0.last_key_value().map_or(EMPTY_REVISION, |(revision, _)| *revision)
    }

    /// Adds the events of a response. They must be the next whole revisions.
    pub(super) fn add(&mut self, events: &[Value]) -> Result<(), String> {
        let revision_of = |event: &Value| number(&event["kv"]["mod_revision"]);
        for events in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            let (last, revision) = (self.last_revision(), revision_of(&events[0]));
            if revision != last + 1 {
                return Err(format!("a watcher has received revision {revision} after {last}"));
            }
            self.0.insert(revision, events.to_vec());
        }
        Ok(())
    }

    /// Drops the events from the first one that lacks its old value. As in etcd, a watcher that resumes exactly at a
    /// compacted revision gets such events.
    pub(super) fn end_before_compacted_revision(&mut self) {
        let lacks_old_value = |event: &Value| event.get("prev_kv").is_none() && number(&event["kv"]["version"]) != 1;
        let compacted = self.0.iter().find(|(_, events)| events.iter().any(lacks_old_value));
        if let Some(revision) = compacted.map(|(revision, _)| *revision) {
            self.0.split_off(&revision);
        }
    }

    /// Returns the keys at a revision, as a range returns them. Checks the previous state of each event on the way.
    pub(super) fn state_at(&self, revision: i64) -> Result<Vec<Value>, String> {
        let mut state = BTreeMap::new();
        for event in self.0.range(..=revision).flat_map(|(_, events)| events) {
            let key = decode(&event["kv"]["key"]);
            let before =
                if event["type"] == "DELETE" { state.remove(&key) } else { state.insert(key, event["kv"].clone()) };
            if before.as_ref() != event.get("prev_kv") {
                return Err(format!("the history has {before:?} before {event}"));
            }
        }
        Ok(state.into_values().collect())
    }

    /// Returns the values that a revision has put.
    pub(super) fn values(&self, revision: i64) -> Vec<String> {
        self.0.get(&revision).into_iter().flatten().map(|event| decode(&event["kv"]["value"])).collect()
    }
}
