//! The complete state of a stream, as an import reads it from Redis. Pure.

pub use super::PendingEntry;
use super::id::EntryId;
use super::{Consumer, Entry, Group, Header, NAME_BYTES_MAX};
use crate::storage::tree::{Item, Pages, Tree};
use bytes::Bytes;

/// A stream with its groups.
#[derive(Clone, Debug, Default)]
pub struct StreamDump {
    /// A new entry must have a greater id.
    pub last_id: EntryId,
    /// The greatest id that XDEL has removed.
    pub deleted_id_max: EntryId,
    /// Number of entries that were ever added.
    pub added: u64,
    /// The entries, each with its field names and values, alternating.
    pub entries: Vec<(EntryId, Vec<Bytes>)>,
    /// The consumer groups.
    pub groups: Vec<GroupDump>,
}

/// A consumer group.
#[derive(Clone, Debug, Default)]
pub struct GroupDump {
    /// Name of the group.
    pub name: Bytes,
    /// The last delivered id.
    pub last_id: EntryId,
    /// Number of entries that were added up to `last_id`; `None` if unknown.
    pub entries_read: Option<u64>,
    /// The consumers, each with the times of its last command and of its last delivery, in milliseconds since 1970.
    pub consumers: Vec<(Bytes, u64, Option<u64>)>,
    /// The entries that were delivered and not acknowledged.
    pub pending: Vec<PendingEntry>,
}

impl StreamDump {
    /// Returns the tree of the stream.
    ///
    /// # Errors
    /// A name is too long, or the stream is inconsistent.
    pub(crate) fn into_tree(self, pages: &Pages) -> Result<Tree, String> {
        let Self { last_id, deleted_id_max, added, entries, groups } = self;
        if entries.iter().any(|(id, _)| *id > last_id) {
            return Err("an entry has a greater id than the last id of the stream".into());
        }
        let header = Header { last_id, deleted_id_max, length: entries.len(), added: added.max(entries.len() as u64) };
        let mut items: Vec<Item> =
            entries.into_iter().map(|(id, words)| Entry { id, fields: Entry::encode_fields(&words) }.item()).collect();
        for GroupDump { name: group, last_id, entries_read, consumers, pending } in groups {
            let bytes = consumers.iter().map(|(name, ..)| name.len()).fold(group.len(), usize::max);
            if bytes > NAME_BYTES_MAX {
                return Err(format!(
                    "the name of a group or a consumer is {bytes} bytes; the limit is {NAME_BYTES_MAX}"
                ));
            }
            for (name, seen_ms, active_ms) in consumers {
                items.push(Consumer { name, seen_ms, active_ms }.item(&group));
            }
            items.extend(pending.iter().flat_map(|pending| pending.items(&group)));
            items.push(Group { name: group, last_id, entries_read }.item());
        }
        items.sort_by(|a, b| a.key.cmp(&b.key));
        if !items.is_sorted_by(|a, b| a.key < b.key) {
            return Err("an id or a name occurs twice in the stream".into());
        }
        let mut tree = Tree::new(items, pages);
        tree.header = header.encode();
        Ok(tree)
    }
}
