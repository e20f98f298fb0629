//! Authorization of requests: the single place that checks requests of the native protocol. Pure.

use super::grant::Grant;
use crate::codec;
use crate::frame::{Frame, Kind};
use crate::ids::KeyspaceId;
use crate::kind::{NeededRight, Senders};
use crate::map::{Map, Part, ShardInfo};
use crate::message::{Batch, BatchOp, Changes, CopyRows, Failure, GetMany, KeyPrefix, RefusalCode, Scan};
use crate::message::{EarlierRead, Validate};
use crate::message::{KeepSnapshot, SnapshotPurpose, TakeSnapshot};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum length of a key in a refusal message.
const SHOWN_BYTES_MAX: usize = 64;
/// Suggested delay before a retry, if the member has no map yet.
const NO_MAP_RETRY_MS: u32 = 100;

/// Identity of the sender of requests, which determines its rights.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// May send every request that its role allows: a member, or any peer of an open cluster.
    #[default]
    Trusted,
    /// The holder of an access token.
    Token(Arc<Grant>),
}

impl Caller {
    /// Returns whether requests need no check.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        matches!(self, Self::Trusted)
    }

    /// Returns the name for log entries.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Trusted => "-",
            Self::Token(grant) => &grant.name,
        }
    }

    /// Checks that the caller's rights cover a request. `map` is the receiver's map. The peer's role is not checked here: the receiver
    /// itself refuses requests that only members may send.
    ///
    /// # Errors
    /// A refusal that lists the caller's rights; [`Failure::Busy`] without a map, because the list of revoked tokens arrives together with
    /// the map.
    pub fn check(&self, frame: &Frame, map: Option<&Map>) -> Result<(), Failure> {
        if self.is_trusted() {
            return Ok(());
        }
        let map = || {
            let text = "the revoked access tokens are not known yet: no heartbeat has arrived".to_owned();
            map.ok_or(Failure::Busy { retry_after_ms: NO_MAP_RETRY_MS, text })
        };
        let kind = frame.header.kind;
        let needed = match kind.senders() {
            Senders::Anyone(needed) => needed,
            Senders::Members | Senders::Nodes => {
                return Err(self.refusal(&format!("send {kind:?}, which only members may")));
            }
        };
        match needed {
            NeededRight::Nothing => Ok(()),
            NeededRight::Key => {
                let (head, _) = codec::decode_borrowed_prefix::<KeyPrefix<'_>>(&frame.head).map_err(malformed)?;
                self.check_key(map()?, head.keyspace, head.key, kind.is_write())
            }
            NeededRight::Keys => {
                let (request, _) = codec::decode_borrowed_prefix::<GetMany<'_>>(&frame.head).map_err(malformed)?;
                let map = map()?;
                request.keys.iter().try_for_each(|key| self.check_key(map, request.keyspace, key, kind.is_write()))
            }
            NeededRight::Ops => {
                let batch: Batch<'_> = codec::decode_borrowed(&frame.head).map_err(malformed)?;
                let map = map()?;
                batch.ops.iter().try_for_each(|op| match op.range() {
                    Some(_) if *op == BatchOp::Clear => self.check_clear(map, batch.keyspace),
                    Some(range) => self.check_range(map, batch.keyspace, range.start, range.end),
                    None => self.check_key(map, batch.keyspace, op.key(), op.is_write()),
                })
            }
            NeededRight::EarlierReads => {
                let request: Validate<'_> = codec::decode_borrowed(&frame.head).map_err(malformed)?;
                let map = map()?;
                request.shards.iter().flat_map(|shard| &shard.reads).try_for_each(|read| match read {
                    EarlierRead::Key { key, .. } => self.check_key(map, request.keyspace, key, false),
                    EarlierRead::Range { range, .. } => self.check_range(map, request.keyspace, range.start, range.end),
                })
            }
            NeededRight::ScanRange => {
                let scan: Scan = codec::decode(&frame.head).map_err(malformed)?;
                self.check_range(map()?, scan.keyspace, &scan.start, scan.end.as_deref())
            }
            NeededRight::ChangesRange => {
                let request: Changes = codec::decode(&frame.head).map_err(malformed)?;
                self.check_range(map()?, request.keyspace, &request.start, request.end.as_deref())
            }
            NeededRight::Keyspace => {
                let request: CopyRows = codec::decode(&frame.head).map_err(malformed)?;
                self.check_range(map()?, request.keyspace, &[], None)
            }
            NeededRight::Snapshot if kind == Kind::KeepSnapshot => {
                let request: KeepSnapshot = codec::decode(&frame.head).map_err(malformed)?;
                self.check_snapshot(map()?, &request.keyspaces)
            }
            NeededRight::Snapshot => match codec::decode(&frame.head).map_err(malformed)? {
                TakeSnapshot { purpose: SnapshotPurpose::Backup | SnapshotPurpose::Copy { .. }, .. } => {
                    map().and_then(|_| self.check_admin())
                }
                TakeSnapshot { keyspaces, .. } => self.check_snapshot(map()?, &keyspaces),
            },
            NeededRight::AdminToSet => match codec::decode_prefix::<Option<()>>(&frame.head).map_err(malformed)?.0 {
                None => Ok(()),
                Some(()) => map().and_then(|_| self.check_admin()),
            },
            NeededRight::Admin => map().and_then(|_| self.check_admin()),
        }
    }

    /// Checks that the caller may administer the cluster.
    ///
    /// # Errors
    /// A refusal that lists the caller's rights.
    pub fn check_admin(&self) -> Result<(), Failure> {
        match self {
            Self::Token(grant) if grant.rights != super::Rights::Admin => {
                Err(self.refusal("administer the cluster, which needs the right admin"))
            }
            Self::Trusted | Self::Token(_) => Ok(()),
        }
    }

    /// Checks that a missing keyspace may be created implicitly for the caller. This requires the right to write the whole keyspace.
    ///
    /// # Errors
    /// A refusal that lists the caller's rights.
    pub fn check_creation(&self, name: &str) -> Result<(), Failure> {
        match self {
            Self::Token(grant) if !grant.rights.cover(name, b"", None, true) => {
                Err(self.refusal(&format!("create the keyspace {name}, which does not exist")))
            }
            Self::Trusted | Self::Token(_) => Ok(()),
        }
    }

    /// Checks that the caller may read or write a key.
    ///
    /// # Errors
    /// A refusal that lists the caller's rights.
    pub fn check_key(&self, map: &Map, keyspace: KeyspaceId, key: &[u8], writes: bool) -> Result<(), Failure> {
        let Self::Token(grant) = self else { return Ok(()) };
        let name = self.name_of(map, keyspace)?;
        if grant.rights.cover_key(name, key, writes) {
            return Ok(());
        }
        let (does, shown) = (if writes { "write" } else { "read" }, &key[..key.len().min(SHOWN_BYTES_MAX)]);
        Err(self.refusal(&format!("{does} the key {} of keyspace {name}", shown.escape_ascii())))
    }

    /// Checks that the caller may read all keys from `start` (inclusive) to `end` (exclusive).
    ///
    /// # Errors
    /// A refusal that lists the caller's rights.
    pub fn check_range(
        &self,
        map: &Map,
        keyspace: KeyspaceId,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<(), Failure> {
        let Self::Token(grant) = self else { return Ok(()) };
        let name = self.name_of(map, keyspace)?;
        if grant.rights.cover(name, start, end, false) {
            return Ok(());
        }
        Err(self.refusal(&format!("read this whole range of keyspace {name}; use a prefix that its rights cover")))
    }

    /// Checks that the caller may remove all rows of a keyspace.
    ///
    /// # Errors
    /// A refusal that lists the caller's rights.
    pub fn check_clear(&self, map: &Map, keyspace: KeyspaceId) -> Result<(), Failure> {
        let Self::Token(grant) = self else { return Ok(()) };
        let name = self.name_of(map, keyspace)?;
        if grant.rights.cover(name, b"", None, true) {
            return Ok(());
        }
        Err(self.refusal(&format!("write all keys of keyspace {name}")))
    }

    /// Returns the map as the caller may see it. The boundaries of key ranges can be keys of rows, so a keyspace in
    /// which it has no right appears as hashed, as do retired shards. That map is still valid, and a scan by it reads
    /// all shards.
    #[must_use]
    pub fn visible_map(&self, map: &Map) -> Map {
        let mut visible = map.clone();
        let mut hidden = BTreeMap::<KeyspaceId, Vec<&mut Part>>::new();
        let has_boundary =
            |shard: &&mut ShardInfo| matches!(shard.part, Part::Range { .. }) && shard.part != Part::all();
        for shard in visible.shards.iter_mut().filter(has_boundary) {
            hidden.entry(shard.keyspace).or_default().push(&mut shard.part);
        }
        hidden.retain(|keyspace, _| self.check_snapshot(map, &[*keyspace]).is_err());
        for parts in hidden.into_values() {
            Part::hash_split(parts.len() as u32).into_iter().zip(parts).for_each(|(hashed, part)| *part = hashed);
        }
        visible
    }

    /// Checks that the caller may read some keys of each keyspace. Each read at the snapshot is checked like any other.
    fn check_snapshot(&self, map: &Map, keyspaces: &[KeyspaceId]) -> Result<(), Failure> {
        let Self::Token(grant) = self else { return Ok(()) };
        let super::Rights::Rows(rights) = &grant.rights else { return Ok(()) };
        keyspaces.iter().try_for_each(|keyspace| match self.name_of(map, *keyspace)? {
            name if rights.iter().any(|right| right.keyspace == name) => Ok(()),
            name => Err(self.refusal(&format!("use a snapshot of keyspace {name}"))),
        })
    }

    /// Returns the name of a keyspace, because rights refer to keyspaces by name. If the map does not list the keyspace, returns
    /// `WrongShard`, so that the client refreshes its map.
    fn name_of<'a>(&self, map: &'a Map, keyspace: KeyspaceId) -> Result<&'a str, Failure> {
        match map.keyspaces.iter().find(|info| info.id == keyspace) {
            Some(info) => Ok(&info.name),
            None if keyspace == KeyspaceId::SYSTEM => {
                self.check_admin()?;
                Ok("system")
            }
            None => Err(Failure::WrongShard { epoch: map.epoch }),
        }
    }

    fn refusal(&self, action: &str) -> Failure {
        let Self::Token(grant) = self else { return Failure::refusal(RefusalCode::NotAllowed, action) };
        let text = format!("the access token {} may not {action}; its rights are: {}", grant.name, grant.rights);
        Failure::refusal(RefusalCode::NotAllowed, text)
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the form that map_err asks for")]
fn malformed(error: codec::CodecError) -> Failure {
    Failure::malformed(&error)
}

#[cfg(test)]
mod tests {
    use super::super::{AccessId, Right, Rights};
    use super::*;
    use crate::frame::Header;
    use crate::ids::{ClusterId, Epoch};
    use crate::map::KeyspaceInfo;
    use crate::message::{BatchOp, KeySpan, RowsDigest, ShardReads};
    use crate::message::{Condition, Consistency, CopyProgress, Get, Write};

    fn map() -> Map {
        let keyspaces = ["default", "users"].into_iter().zip(1..);
        let keyspaces = keyspaces.map(|(name, id)| KeyspaceInfo { id: KeyspaceId(id), name: name.into(), replicas: 1 });
        Map { epoch: Epoch(5), keyspaces: keyspaces.collect(), ..Map::empty(ClusterId(1)) }
    }

    fn caller(rights: Rights) -> Caller {
        Caller::Token(Arc::new(Grant { id: AccessId(1), name: "web".into(), rights, expires_unix_s: None }))
    }

    /// Returns a caller whose token allows writes to one key prefix.
    fn narrow() -> Caller {
        caller(Rights::Rows(vec![Right { writes: true, ..("default/city/").parse().unwrap() }]))
    }

    fn frame<T: serde::Serialize>(kind: Kind, head: &T) -> Frame {
        Frame::new(Header::new(kind), codec::encode(head).unwrap(), vec![])
    }

    fn is_refused(done: Result<(), Failure>) -> bool {
        match done {
            Ok(()) => false,
            Err(Failure::Refusal { code: RefusalCode::NotAllowed, text, .. }) => {
                assert!(text.contains("web") && text.contains("write default/city/"), "{text}");
                true
            }
            Err(other) => panic!("{other:?}"),
        }
    }

    /// Checks every kind of request, for a row that the token covers and for rows that it does not cover.
    #[test]
    fn token_allows_only_requests_within_its_rights() {
        let (narrow, map) = (narrow(), map());
        for kind in Kind::ALL {
            for (keyspace, key, is_ours) in [
                (1, &b"city/zagreb"[..], true),
                (1, b"country/hr", false),
                (2, b"city/zagreb", false),
                (0, b"meta", false),
            ] {
                let keyspace = KeyspaceId(keyspace);
                let request = match kind {
                    Kind::Get | Kind::GetWithExpiry => {
                        frame(*kind, &Get { keyspace, key, consistency: Consistency::Eventual })
                    }
                    Kind::Put | Kind::Delete | Kind::Change => {
                        frame(*kind, &Write { keyspace, key, condition: Condition::Always, id: None })
                    }
                    Kind::TakeSnapshot | Kind::KeepSnapshot => {
                        let take =
                            |purpose| frame(Kind::TakeSnapshot, &TakeSnapshot { keyspaces: vec![keyspace], purpose });
                        let keep = KeepSnapshot { keyspaces: vec![keyspace], id: crate::SnapshotId(1), keep_ms: 0 };
                        for request in [take(SnapshotPurpose::Read { keep_ms: 1 }), frame(Kind::KeepSnapshot, &keep)] {
                            assert_eq!(is_refused(narrow.check(&request, Some(&map))), keyspace.0 != 1);
                        }
                        assert!(is_refused(narrow.check(&take(SnapshotPurpose::Backup), Some(&map))));
                        continue;
                    }
                    Kind::GetMany | Kind::GetManyAt => {
                        frame(*kind, &GetMany { keyspace, keys: vec![b"city/split", key] })
                    }
                    Kind::Batch | Kind::DecideBatch => {
                        let ops = vec![
                            BatchOp::Put { key: b"city/split", value_bytes: 0, condition: Condition::Always },
                            BatchOp::Read { key },
                        ];
                        frame(*kind, &Batch { keyspace, ops, id: None })
                    }
                    Kind::Validate => {
                        let end = crate::keys::prefix_end(key);
                        let range = KeySpan { start: key, end: end.as_deref(), skips_pages: false };
                        let validate = |read| {
                            let shards = vec![ShardReads { shard: crate::ShardId(1), reads: vec![read] }];
                            frame(*kind, &Validate { keyspace, shards })
                        };
                        let batch = |op| frame(Kind::Batch, &Batch { keyspace, ops: vec![op], id: None });
                        for request in [
                            validate(EarlierRead::Range { range, rows: 0, revision: 0 }),
                            batch(BatchOp::CheckRange { range, rows: RowsDigest::default() }),
                            batch(BatchOp::ReadRange {
                                range,
                                reverse: false,
                                keys_only: false,
                                rows_max: 1,
                                bytes_max: 1,
                            }),
                            batch(BatchOp::Add { key, by: 1, condition: Condition::Always }),
                        ] {
                            assert_eq!(is_refused(narrow.check(&request, Some(&map))), !is_ours);
                        }
                        validate(EarlierRead::Key { key, version: None, revision: 0 })
                    }
                    Kind::Scan | Kind::Count => {
                        let end = crate::keys::prefix_end(key);
                        frame(*kind, &Scan::range(keyspace, key.to_vec(), end))
                    }
                    Kind::Changes => {
                        let end = crate::keys::prefix_end(key);
                        let (start, consistency) = (key.to_vec(), Consistency::Eventual);
                        let request =
                            Changes { keyspace, start, end, after: None, wait: false, bytes_max: 0, consistency };
                        frame(*kind, &request)
                    }
                    Kind::CopyRows => {
                        let whole = frame(*kind, &CopyRows { keyspace, progress: CopyProgress::default() });
                        assert!(is_refused(narrow.check(&whole, Some(&map))), "needs the whole keyspace");
                        continue;
                    }
                    Kind::Map | Kind::Status | Kind::Unknown => {
                        assert_eq!(narrow.check(&frame(*kind, &()), Some(&map)), Ok(()));
                        continue;
                    }
                    Kind::Leaders => {
                        use crate::message::{LeaderMode, LeadersRequest};
                        let check = |set| narrow.check(&frame(*kind, &LeadersRequest { set }), Some(&map));
                        assert_eq!(check(None), Ok(()));
                        assert!(is_refused(check(Some(LeaderMode::Auto))));
                        continue;
                    }
                    Kind::Level => {
                        use crate::message::LevelRequest;
                        assert_eq!(narrow.check(&frame(*kind, &LevelRequest { hold: None }), Some(&map)), Ok(()));
                        assert!(is_refused(
                            narrow.check(&frame(*kind, &LevelRequest { hold: Some(true) }), Some(&map))
                        ));
                        continue;
                    }
                    _ => {
                        assert!(is_refused(narrow.check(&frame(*kind, &()), Some(&map))), "{kind:?}");
                        continue;
                    }
                };
                assert_eq!(is_refused(narrow.check(&request, Some(&map))), !is_ours, "{kind:?} {key:?} {keyspace}");
                assert_eq!(Caller::Trusted.check(&request, None), Ok(()));
                assert_eq!(caller(Rights::Admin).check(&request, Some(&map)), Ok(()));
                let early = caller(Rights::Admin).check(&request, None);
                assert!(matches!(early, Err(Failure::Busy { .. })), "{kind:?}: the token may be revoked");
            }
        }
    }

    #[test]
    fn right_to_read_does_not_allow_writes() {
        let reader = caller(Rights::Rows(vec!["default".parse().unwrap()]));
        assert_eq!(reader.check_key(&map(), KeyspaceId(1), b"k", false), Ok(()));
        assert!(reader.check_key(&map(), KeyspaceId(1), b"k", true).is_err());
        assert!(reader.check_admin().is_err());
    }

    #[test]
    fn unknown_keyspace_makes_the_caller_refresh_its_map() {
        let unknown = narrow().check_key(&map(), KeyspaceId(9), b"city/a", false);
        assert_eq!(unknown, Err(Failure::WrongShard { epoch: Epoch(5) }));
    }
}
