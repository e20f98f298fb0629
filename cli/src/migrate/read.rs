//! Reads keys in bounded memory: small ones in pipelines, large collections in parts.
//!
//! A key that is deleted or replaced between two reads counts as missing. The source reports such a key as changed.

use super::command::{Command, Result, well_formed};
use super::list::find_anchor;
use super::server::Server;
use crate::load::sources::redis::now_ms;
use crate::load::sources::redis_stream::{pending_of, stream_of};
use crate::load::sources::resp_value::Value;
use bytes::Bytes;
use shkv_proto::message::NEVER;
use shkv_server::redis_import::{EntryId, GroupDump, PendingEntry, StreamDump};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of items that one command reads or writes.
pub const PART_ITEMS_MAX: usize = 1_000;
/// Approximate maximum size of these items.
pub const PART_BYTES_MAX: usize = 1 << 20;
/// Approximate maximum size of the keys that are read together.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Memory of an item besides its bytes.
const ITEM_OVERHEAD_BYTES: usize = 128;
/// Assumed size of an item if the server refuses `MEMORY USAGE`.
const ITEM_BYTES_DEFAULT: usize = 1 << 10;
/// Number of pending entries of a group that `XINFO STREAM FULL` returns by default.
const LISTED_PENDING_MAX: usize = 10;
/// Maximum number of items by which the place in a list is recognised.
const ANCHOR_ITEMS_MAX: usize = 8;
/// Maximum number of parts of a list in which that place is searched.
const SEARCHED_PARTS_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    String,
    Hash,
    Set,
    SortedSet,
    List,
    Stream,
}

/// Each kind with its name and the command for its length.
const KINDS: [(Kind, &str, &str); 6] = [
    (Kind::String, "string", "STRLEN"),
    (Kind::Hash, "hash", "HLEN"),
    (Kind::Set, "set", "SCARD"),
    (Kind::SortedSet, "zset", "ZCARD"),
    (Kind::List, "list", "LLEN"),
    (Kind::Stream, "stream", "XLEN"),
];

/// The type and the size of a key.
pub struct Key {
    pub name: Bytes,
    pub type_name: String,
    /// `None` if the key is missing, cannot be read, or has the type of a module.
    pub kind: Option<Kind>,
    /// Number of items.
    pub length: usize,
    /// Exact for a string, otherwise estimated.
    pub bytes: usize,
}

impl Key {
    pub fn exists(&self) -> bool {
        self.type_name != "none"
    }

    pub fn is_large(&self) -> bool {
        self.kind != Some(Kind::String) && (self.length > PART_ITEMS_MAX || self.bytes > PART_BYTES_MAX)
    }
}

/// A string, or an element of a collection.
pub struct Item {
    /// The field, member, id or value, and then its value, score or fields. Never empty.
    pub words: Vec<Bytes>,
    /// The expiry of a field in milliseconds since 1970, or [`NEVER`].
    pub expires: u64,
}

impl Item {
    pub fn digest(&self) -> u64 {
        self.words.iter().fold(self.expires, |digest, word| chain(digest, word))
    }

    /// Returns its size in memory.
    pub fn bytes(&self) -> usize {
        ITEM_OVERHEAD_BYTES + self.words.iter().map(Bytes::len).sum::<usize>()
    }
}

/// Adds a word to a digest.
pub fn chain(digest: u64, word: &[u8]) -> u64 {
    // As the seed of a short word, a small change of the digest could cancel out a change of that word.
    xxh3_64_with_seed(word, xxh3_64_with_seed(&digest.to_le_bytes(), 0))
}

/// The contents of a key.
pub struct Contents {
    pub kind: Kind,
    /// In milliseconds since 1970, or [`NEVER`].
    pub expires: u64,
    /// Empty for a large key, whose items [`Parts`] reads.
    pub items: Vec<Item>,
    /// The state of a stream, without its entries, which are read later.
    pub stream: Option<StreamDump>,
}

fn query(name: &'static str, key: &Bytes) -> Command {
    Command::on(name, key).expecting(&["WRONGTYPE", "ERR no such key", "NOGROUP"])
}

/// Returns the type and the size of each key.
pub fn describe(server: &mut Server, names: &[Bytes]) -> Result<Vec<Key>> {
    let mut keys = Vec::new();
    let mut commands = Vec::new();
    for (name, reply) in names.iter().zip(server.read(names.iter().map(|name| Command::on("TYPE", name)))?) {
        let type_name = well_formed(reply.string())?;
        let known = KINDS.iter().find(|(_, known, _)| *known == type_name);
        if let Some((kind, _, length)) = known {
            commands.push(Command::on(length, name).expecting(&["WRONGTYPE", "ERR"]));
            commands.extend((*kind != Kind::String).then(|| Command::on("MEMORY USAGE", name).optional()));
        }
        keys.push(Key { name: name.clone(), type_name, kind: known.map(|it| it.0), length: 1, bytes: 0 });
    }
    let mut replies = server.read(commands)?.into_iter();
    let size = |reply: &Value| reply.number().map(|size| size as usize);
    for key in keys.iter_mut().filter(|key| key.kind.is_some()) {
        let length = replies.next().expect("each command has a reply");
        if key.kind == Some(Kind::String) {
            key.bytes = size(&length).unwrap_or(ITEM_BYTES_DEFAULT);
        } else {
            key.length = size(&length).unwrap_or(0);
            key.bytes = replies.next().as_ref().and_then(size).unwrap_or(key.length * ITEM_BYTES_DEFAULT);
        }
        // Such as a corrupt collection. It must not stop the copy of the other keys.
        if length.is_error("ERR") {
            key.type_name = format!("an unreadable {}", key.type_name);
            key.kind = None;
        }
    }
    Ok(keys)
}

/// Divides a slice into runs of at most `bytes_max`, or of one element.
pub fn runs<T>(mut rest: &[T], bytes_max: usize, bytes_of: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take(PART_ITEMS_MAX).take_while(|element| {
            bytes += bytes_of(element);
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        rest.split_off(..count)
    })
}

/// Divides keys into batches for [`contents`]. A large key is alone in its batch.
pub fn batches(keys: &[Key]) -> impl Iterator<Item = &[Key]> {
    runs(keys, BATCH_BYTES_MAX, |key| {
        if key.is_large() { BATCH_BYTES_MAX + 1 } else { key.bytes + key.length * ITEM_OVERHEAD_BYTES }
    })
}

/// Returns the contents of each key; `None` if it is missing or has no kind.
pub fn contents(server: &mut Server, keys: &[Key]) -> Result<Vec<Option<Contents>>> {
    let streams = Vec::from_iter(keys.iter().filter(|key| key.kind == Some(Kind::Stream)).map(|key| key.name.clone()));
    let mut states = stream_states(server, &streams)?.into_iter();
    let mut commands = Vec::new();
    for key in keys {
        let Some(kind) = key.kind else { continue };
        commands.extend((!key.is_large()).then(|| match kind {
            Kind::String => query("GET", &key.name),
            Kind::Hash => query("HGETALL", &key.name),
            Kind::Set => query("SMEMBERS", &key.name),
            Kind::SortedSet => query("ZRANGE", &key.name).with("0 -1 WITHSCORES"),
            Kind::List => query("LRANGE", &key.name).with("0 -1"),
            Kind::Stream => query("XRANGE", &key.name).with("- +"),
        }));
        commands.push(expiry_query(server, &key.name));
    }
    let epoch_ms = expiry_epoch_ms(server);
    let mut replies = server.read(commands)?.into_iter();
    let mut next_reply = || replies.next().expect("each command has a reply");
    let parse = |key: &Key| {
        let Some(kind) = key.kind else { return Ok(None) };
        let items = if key.is_large() { vec![] } else { well_formed(items_of(kind, &next_reply()))? };
        let stream = if kind == Kind::Stream { states.next().flatten() } else { None };
        let exists = if kind == Kind::Stream { stream.is_some() } else { key.is_large() || !items.is_empty() };
        Ok(expiry_of(&next_reply(), epoch_ms).filter(|_| exists).map(|expires| Contents {
            kind,
            expires,
            items,
            stream,
        }))
    };
    let mut all = keys.iter().map(parse).collect::<Result<Vec<_>>>()?;
    add_field_expiries(server, keys.iter().zip(&mut all).filter_map(|(key, it)| Some((key, &mut it.as_mut()?.items))))?;
    for (key, contents) in keys.iter().zip(&mut all) {
        contents.take_if(|it| it.kind == Kind::Hash && it.items.is_empty() && !key.is_large()); // its last field has expired
    }
    Ok(all)
}

fn expiry_query(server: &Server, key: &Bytes) -> Command {
    query(if server.has_version_7 { "PEXPIRETIME" } else { "PTTL" }, key)
}

/// Returns the time from which the reply to [`expiry_query`] counts.
fn expiry_epoch_ms(server: &Server) -> u64 {
    if server.has_version_7 { 0 } else { now_ms() }
}

/// Returns the expiry of each key; `None` if it is missing.
pub fn expiries(server: &mut Server, names: &[Bytes]) -> Result<Vec<Option<u64>>> {
    let epoch_ms = expiry_epoch_ms(server);
    let commands = Vec::from_iter(names.iter().map(|name| expiry_query(server, name)));
    Ok(server.read(commands)?.iter().map(|reply| expiry_of(reply, epoch_ms)).collect())
}

/// Parses a time after `epoch_ms`. Returns `None` if the key or the field is missing.
fn expiry_of(reply: &Value, epoch_ms: u64) -> Option<u64> {
    if let Value::Integer(-1) = reply { Some(NEVER) } else { Some(epoch_ms + reply.number()?) }
}

fn items_of(kind: Kind, reply: &Value) -> Option<Vec<Item>> {
    let item = |words| Some(Item { words, expires: NEVER });
    // Servers format the same score differently. The addition turns -0 into 0.
    let score = |text: &Value| Some(Bytes::from(format!("{:?}", text.string()?.parse::<f64>().ok()? + 0.0)));
    match kind {
        _ if matches!(reply, Value::Null | Value::Error(_)) => Some(vec![]),
        Kind::String => Some(vec![item(vec![reply.text()?])?]),
        Kind::Set | Kind::List => reply.each(|member| item(vec![member.text()?])),
        Kind::Hash => reply.array()?.chunks(2).map(|it| item(vec![it[0].text()?, it.get(1)?.text()?])).collect(),
        Kind::SortedSet => reply.array()?.chunks(2).map(|it| item(vec![it[0].text()?, score(it.get(1)?)?])).collect(),
        Kind::Stream => reply.each(|entry| {
            let [id, fields] = entry.array()? else { return None };
            item([id].into_iter().chain(fields.array()?).map(Value::text).collect::<Option<_>>()?)
        }),
    }
}

/// Reads the expiries of the fields of the hashes among `keys`, and removes the fields that have just expired.
fn add_field_expiries<'a>(server: &mut Server, keys: impl Iterator<Item = (&'a Key, &'a mut Vec<Item>)>) -> Result<()> {
    let hashes = Vec::from_iter(
        keys.filter(|(key, items)| server.has_field_expiry && key.kind == Some(Kind::Hash) && !items.is_empty()),
    );
    let replies = server.read(hashes.iter().map(|(key, items)| {
        query("HPEXPIRETIME", &key.name).with("FIELDS").number(items.len()).args(items.iter().map(|it| &it.words[0]))
    }))?;
    for ((_, items), reply) in hashes.into_iter().zip(replies) {
        let mut expiries = reply.array().unwrap_or_default().iter().map(|reply| expiry_of(reply, 0));
        items.retain_mut(|item| expiries.next().flatten().inspect(|expires| item.expires = *expires).is_some());
    }
    Ok(())
}

/// Returns the counters and groups of each stream; `None` for any other key.
pub fn stream_states(server: &mut Server, names: &[Bytes]) -> Result<Vec<Option<StreamDump>>> {
    let replies = server.read(names.iter().map(|name| query("XINFO STREAM", name).with("FULL")))?;
    let parse = |(name, reply): (&Bytes, Value)| {
        if let Value::Error(_) = reply {
            return Ok(None);
        }
        let mut state = StreamDump { entries: vec![], ..well_formed(stream_of(&reply))? };
        state.groups.iter_mut().try_for_each(|group| complete_pending(server, name, group))?;
        Ok(Some(state))
    };
    names.iter().zip(replies).map(parse).collect()
}

fn complete_pending(server: &mut Server, key: &Bytes, group: &mut GroupDump) -> Result<()> {
    let mut has_more = group.pending.len() >= LISTED_PENDING_MAX;
    while has_more && let Some(start) = group.pending.last().and_then(|last| last.id.next()) {
        let command = query("XPENDING", key).args([&group.name]).number(start).with("+").number(PART_ITEMS_MAX);
        let reply = server.read([command])?.remove(0);
        let page = reply.array().unwrap_or_default();
        has_more = page.len() == PART_ITEMS_MAX;
        let now_ms = now_ms().saturating_add_signed(server.clock_offset_ms.unwrap_or(0));
        for entry in page {
            // This reply has the idle time in place of the time of delivery.
            let entry = well_formed(pending_of(entry))?;
            group.pending.push(PendingEntry { delivered_ms: now_ms.saturating_sub(entry.delivered_ms), ..entry });
        }
    }
    Ok(())
}

/// Reads a collection in parts. An item of a hash, set or sorted set may be returned twice.
pub struct Parts<'a> {
    key: &'a Key,
    /// The cursor or the id at which the next part starts; `None` at the end.
    cursor: Option<Bytes>,
    read_items: usize,
    /// For a list: the digests of the last items that were read, and the index after them at that time.
    anchor: Vec<u64>,
    anchor_end: usize,
    is_torn: bool,
}

impl<'a> Parts<'a> {
    pub fn of(key: &'a Key) -> Self {
        Self { key, cursor: Some("0".into()), read_items: 0, anchor: vec![], anchor_end: 0, is_torn: false }
    }

    /// Returns whether the parts of a list may lack or repeat items, because it has changed while it was read.
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    pub fn for_each(mut self, server: &mut Server, mut visit: impl FnMut(&Item)) -> Result<()> {
        while let Some(part) = self.next(server)? {
            part.iter().for_each(&mut visit);
        }
        Ok(())
    }

    pub fn next(&mut self, server: &mut Server) -> Result<Option<Vec<Item>>> {
        let Key { name, kind, length, bytes, .. } = self.key;
        let Some((cursor, kind)) = self.cursor.take().zip(*kind) else { return Ok(None) };
        let count = (PART_BYTES_MAX * length / bytes.max(&1)).clamp(1, PART_ITEMS_MAX);
        let scan = |command| query(command, name).args([&cursor]).with("COUNT").number(count);
        let command = match kind {
            Kind::String => query("GET", name),
            Kind::Hash => scan("HSCAN"),
            Kind::Set => scan("SSCAN"),
            Kind::SortedSet => scan("ZSCAN"),
            Kind::List => return self.next_of_list(server, count).map(Some),
            Kind::Stream => query("XRANGE", name).args([&cursor]).with("+ COUNT").number(count),
        };
        let reply = server.read([command])?.remove(0);
        let (next, page) = match (kind, reply.array()) {
            (Kind::Hash | Kind::Set | Kind::SortedSet, Some([next, page])) => (next.text(), page),
            _ => (None, &reply),
        };
        let mut items = well_formed(items_of(kind, page))?;
        self.read_items += items.len();
        // Items that were added since the start are a later change. Without this bound, a fast producer prevents the end.
        let last = items.last().filter(|_| self.read_items < *length);
        self.cursor = match kind {
            Kind::String | Kind::Hash | Kind::Set | Kind::SortedSet | Kind::List => next.filter(|next| next != "0"),
            Kind::Stream => last.and_then(|last| Some(EntryId::from_text(&last.words[0])?.next()?.to_string().into())),
        };
        add_field_expiries(server, [(self.key, &mut items)].into_iter())?;
        Ok(Some(items))
    }

    /// Returns the items that follow the last part. Pushes and pops at the head shift them, so they are searched.
    fn next_of_list(&mut self, server: &mut Server, count: usize) -> Result<Vec<Item>> {
        let overlap = self.anchor.len() + count / 16;
        let window_items = count + overlap;
        let expected_start = self.anchor_end.saturating_sub(overlap);
        // The last attempt is at the first place again, and accepts that the anchor was removed.
        for attempt in 0..=SEARCHED_PARTS_MAX {
            let shift = (attempt % SEARCHED_PARTS_MAX).div_ceil(2) * count;
            let start = if attempt % 2 == 1 { expected_start.saturating_sub(shift) } else { expected_start + shift };
            let command = query("LRANGE", &self.key.name).number(start).number(start + window_items - 1);
            let mut window = well_formed(items_of(Kind::List, &server.read([command])?[0]))?;
            let digests = Vec::from_iter(window.iter().map(Item::digest));
            let expected_end = self.anchor_end.saturating_sub(start);
            let end = match find_anchor(&digests, &self.anchor, expected_end) {
                Some(end) => end,
                None if attempt < SEARCHED_PARTS_MAX => continue,
                None => {
                    self.is_torn = true;
                    expected_end.min(window.len())
                }
            };
            self.anchor = digests[digests.len().saturating_sub(ANCHOR_ITEMS_MAX.min(count))..].to_vec();
            self.anchor_end = start + window.len();
            self.read_items += window.len() - end;
            // Without the bound, a fast producer prevents the end.
            let has_more = window.len() == window_items && self.read_items < 2 * self.key.length;
            self.cursor = has_more.then(Bytes::new);
            return Ok(window.split_off(end));
        }
        unreachable!("the last attempt returns")
    }
}
