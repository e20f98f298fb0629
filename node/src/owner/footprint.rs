//! The keys that a request needs while it waits for locks. Pure.

use crate::rows::memtable::Key;
use shkv_proto::message::{BatchOp, KeySpan};

/// The keys and ranges of a request.
#[derive(Debug, Default)]
pub struct Footprint {
    /// Sorted by key.
    keys: Vec<Claim<Key>>,
    ranges: Vec<Claim<(Key, Option<Key>)>>,
    /// Whether it takes a barrier, of which a shard has only one.
    is_barrier: bool,
}

#[derive(Debug)]
struct Claim<T> {
    on: T,
    /// Whether other readers may use the keys at the same time.
    is_shared: bool,
}

impl Claim<(Key, Option<Key>)> {
    fn span(&self) -> KeySpan<'_> {
        KeySpan { start: &self.on.0, end: self.on.1.as_deref(), skips_pages: false }
    }
}

impl Footprint {
    /// Returns the footprint of a write.
    pub(super) fn of_ops(ops: &[BatchOp<'_>]) -> Self {
        let mut footprint = Self { is_barrier: ops.iter().any(BatchOp::is_barrier), ..Self::default() };
        for op in ops {
            match op.range() {
                Some(range) => footprint.add_range(range, !op.is_barrier()),
                None => footprint.keys.push(Claim { on: Key::from(op.key()), is_shared: op.is_shared_read() }),
            }
        }
        footprint.keys.sort_unstable_by(|a, b| a.on.cmp(&b.on));
        footprint
    }

    /// Returns the footprint of a read, from `start` to before `end`.
    #[must_use]
    pub fn of_read(start: &[u8], end: Option<&[u8]>) -> Self {
        let mut footprint = Self::default();
        footprint.add_range(KeySpan { start, end, skips_pages: false }, true);
        footprint
    }

    fn add_range(&mut self, range: KeySpan<'_>, is_shared: bool) {
        self.ranges.push(Claim { on: (Key::from(range.start), range.end.map(Key::from)), is_shared });
    }

    /// Returns its ranges.
    pub(super) fn ranges(&self) -> impl Iterator<Item = KeySpan<'_>> {
        self.ranges.iter().map(Claim::span)
    }

    /// Returns whether both need a key, and at least one of them needs it exclusively.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        let (few, many) = if self.keys.len() < other.keys.len() { (self, other) } else { (other, self) };
        let meets_key = |claim: &Claim<Key>| {
            let mut same = many.keys_from(&claim.on).take_while(|other| other.on == claim.on);
            same.any(|other| !(claim.is_shared && other.is_shared))
        };
        (self.is_barrier && other.is_barrier)
            || few.keys.iter().any(meets_key)
            || self.meets_ranges_of(other)
            || other.meets_ranges_of(self)
    }

    fn keys_from(&self, start: &[u8]) -> impl Iterator<Item = &Claim<Key>> {
        self.keys[self.keys.partition_point(|claim| claim.on[..] < *start)..].iter()
    }

    fn meets_ranges_of(&self, other: &Self) -> bool {
        other.ranges.iter().any(|range| {
            let span = range.span();
            let keys = self.keys_from(span.start).take_while(|claim| span.contains(&claim.on));
            let ranges = self.ranges.iter().filter(|claim| claim.span().overlaps(span));
            let mut modes = keys.map(|claim| claim.is_shared).chain(ranges.map(|claim| claim.is_shared));
            modes.any(|is_shared| !(is_shared && range.is_shared))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::Condition;

    #[test]
    fn only_readers_share_a_key() {
        let write = |key| {
            Footprint::of_ops(&[BatchOp::Delete { key, condition: Condition::Always }, BatchOp::Read { key: b"b" }])
        };
        let shared = |key| Footprint::of_ops(&[BatchOp::ReadShared { key }]);
        let scan = |start: &[u8], end| Footprint::of_read(start, end);
        let clear = || Footprint::of_ops(&[BatchOp::Clear]);
        for (a, b, conflict) in [
            (write(b"x"), write(b"y"), true),
            (write(b"x"), shared(b"x"), true),
            (write(b"x"), shared(b"y"), false),
            (shared(b"x"), shared(b"x"), false),
            (write(b"x"), scan(b"c", None), true),
            (write(b"x"), scan(b"c", Some(b"x")), false),
            (shared(b"x"), scan(b"c", None), false),
            (scan(b"a", None), scan(b"c", None), false),
            (scan(b"a", Some(b"c")), clear(), true),
            (shared(b"x"), clear(), true),
        ] {
            assert_eq!([a.conflicts_with(&b), b.conflicts_with(&a)], [conflict; 2], "{a:?} and {b:?}");
        }
    }
}
