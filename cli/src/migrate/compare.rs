//! Compares keys of two servers, of which the target is this cluster.

use super::command::{Result, quoted};
use super::preflight::CLOCK_TOLERANCE_MS;
use super::read::{self, Contents, Item, Key, Kind, Parts, chain};
use super::server::{Scan, Server, Sides};
use super::stream;
use crate::load::sources::redis::now_ms;
use bytes::Bytes;
use shkv_proto::message::NEVER;
use shkv_server::redis_import::StreamDump;
use std::collections::{BTreeMap, BTreeSet};

/// Fields of a hash that expire within this time are no difference, because they can vanish between the two reads.
const EXPIRING_MS: u64 = 30_000;

/// How a key differs.
#[derive(Clone, PartialEq, Debug)]
pub enum Difference {
    Missing,
    Surplus,
    Type {
        theirs: String,
        ours: String,
    },
    Contents,
    /// In the state of a stream, whose changes a source does not report.
    Groups,
    Expiry,
}

impl Difference {
    pub fn text(&self, database: u32, key: &[u8]) -> String {
        let text = match self {
            Self::Missing => "missing in shkv",
            Self::Surplus => "only in shkv",
            Self::Type { theirs, ours } => &format!("its type is {theirs}, but {ours} in shkv"),
            Self::Contents => "the contents differ",
            Self::Groups => "the groups, the counters or the last id differ",
            Self::Expiry => "the expiries differ",
        };
        format!("database {database}, key {}: {text}", quoted(key))
    }
}

/// What is compared of a key.
#[derive(Default)]
struct Digest {
    type_name: String,
    items: u64,
    stream: Option<StreamDump>,
    expires: u64,
}

/// A scan of the keys of the source, and then of the target's other keys.
pub struct ComparedKeys {
    source: Scan,
    target: Scan,
    /// Number of keys of the source so far.
    pub count: usize,
}

impl ComparedKeys {
    pub fn new(Sides { source, target }: &mut Sides) -> Result<Self> {
        Ok(Self { source: Scan::of_all(source)?, target: Scan::of_all(target)?, count: 0 })
    }

    /// Returns a database, and its next keys.
    pub fn next(&mut self, sides: &mut Sides) -> Result<Option<(u32, Vec<Bytes>)>> {
        let Some((database, keys)) = self.source.next(&mut sides.source)? else {
            return sides.next_surplus(&mut self.target);
        };
        self.count += keys.len();
        Ok(Some((database, keys)))
    }
}

/// Returns the databases that have keys on either side.
pub fn databases(Sides { source, target }: &mut Sides) -> Result<BTreeSet<u32>> {
    target.databases(source.databases(BTreeSet::new())?)
}

/// Returns the keys that differ.
pub fn differences(sides: &mut Sides, database: u32, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Difference>> {
    // A key may expire between the two reads, so it counts only if it differs twice.
    let suspects = Vec::from_iter(differences_from(sides, database, keys, 0)?.into_keys());
    differences_from(sides, database, &suspects, now_ms() + EXPIRING_MS)
}

/// Compares keys, without the fields that expire before `from_ms`.
fn differences_from(
    sides: &mut Sides,
    database: u32,
    keys: &[Bytes],
    from_ms: u64,
) -> Result<BTreeMap<Bytes, Difference>> {
    let theirs = digests(&mut sides.source, database, keys, from_ms)?;
    let ours = digests(&mut sides.target, database, keys, from_ms)?;
    let has_counters = sides.have_stream_counters();
    let is_expiring = |it: &Digest| it.expires != NEVER && it.expires <= now_ms() + CLOCK_TOLERANCE_MS;
    let groups_differ = |a: &Digest, b: &Digest| {
        a.stream.as_ref().zip(b.stream.as_ref()).is_some_and(|(a, b)| !stream::are_equal([a, b], has_counters))
    };
    let difference = |key: &Bytes| {
        Some(match (theirs.get(key), ours.get(key)) {
            (Some(only), None) | (None, Some(only)) if is_expiring(only) => return None,
            (Some(_), None) => Difference::Missing,
            (None, Some(_)) => Difference::Surplus,
            (Some(a), Some(b)) if a.type_name != b.type_name => {
                Difference::Type { theirs: a.type_name.clone(), ours: b.type_name.clone() }
            }
            (Some(a), Some(b)) if a.items != b.items => Difference::Contents,
            (Some(a), Some(b)) if groups_differ(a, b) => Difference::Groups,
            (Some(a), Some(b)) if a.expires.abs_diff(b.expires) > CLOCK_TOLERANCE_MS => Difference::Expiry,
            (Some(_), Some(_)) | (None, None) => return None,
        })
    };
    Ok(keys.iter().filter_map(|key| Some((key.clone(), difference(key)?))).collect())
}

/// Returns the digests of the keys that exist.
fn digests(server: &mut Server, database: u32, names: &[Bytes], from_ms: u64) -> Result<BTreeMap<Bytes, Digest>> {
    let mut digests = BTreeMap::new();
    if names.is_empty() || !server.try_select(database)? {
        return Ok(digests);
    }
    let names = Vec::from_iter(names.iter().filter(|name| server.accepts_name(name)).cloned());
    for batch in read::batches(&read::describe(server, &names)?) {
        for (key, contents) in batch.iter().zip(read::contents(server, batch)?) {
            let digest = match contents {
                Some(contents) => digest_of(server, key, contents, from_ms)?,
                None if key.exists() && key.kind.is_none() => {
                    Digest { type_name: key.type_name.clone(), expires: NEVER, ..Digest::default() }
                }
                None => continue,
            };
            digests.insert(key.name.clone(), digest);
        }
    }
    Ok(digests)
}

fn digest_of(server: &mut Server, key: &Key, contents: Contents, from_ms: u64) -> Result<Digest> {
    let lasting = |item: &Item| (item.expires == NEVER || item.expires >= from_ms).then(|| item.digest());
    let mut items = Vec::from_iter(contents.items.iter().filter_map(lasting));
    if key.is_large() {
        Parts::of(key).for_each(server, |item| items.extend(lasting(item)))?;
    }
    if contents.kind != Kind::List {
        items.sort_unstable();
        items.dedup();
    }
    Ok(Digest {
        type_name: key.type_name.clone(),
        items: items.iter().fold(0, |digest, item| chain(digest, &item.to_le_bytes())),
        stream: contents.stream,
        expires: contents.expires,
    })
}
