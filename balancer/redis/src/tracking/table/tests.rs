//! Tests of the races between reads, writes and the feed, and of the limits of the table.

#![expect(clippy::disallowed_methods, reason = "reads the clock: only for a starting point")]

use super::*;
use crate::tracking::route::tests::closed_route;
use parking_lot::Mutex;

/// Records the invalidations of a client.
#[derive(Debug, Default)]
struct Recorder(Mutex<Vec<String>>);

impl ReplyOrder for Recorder {
    fn place(&self, _: &Arc<Route>, invalidation: Invalidation) {
        self.0.lock().push(match invalidation {
            Invalidation::Read(_, keys) | Invalidation::Matched(_, keys) => keys.join(&b'+').escape_ascii().to_string(),
            Invalidation::All => "all".into(),
        });
    }
}

impl Recorder {
    fn take(&self) -> String {
        std::mem::take(&mut *self.0.lock()).join(" ")
    }
}

/// Returns a table with room for 20 keys of 2 bytes, and a complete feed of database 0.
fn table() -> Table {
    let mut table = Table::new(&Budget::new("test", 1 << 20), 20 * cost(b"00"));
    table.set_feed(0, FeedState::Complete);
    table
}

fn add_client(table: &mut Table, id: u64, prefixes: &[&'static str]) -> Arc<Recorder> {
    let recorder = Arc::<Recorder>::default();
    let prefixes = prefixes.iter().map(|prefix| Bytes::from(*prefix)).collect();
    assert!(table.set_client(id, Arc::<Recorder>::downgrade(&recorder), closed_route(), &prefixes));
    recorder
}

/// Reads a key at a revision. `concurrent` runs while the read is in flight.
fn read_during(table: &mut Table, id: u64, key: &str, revision: u64, concurrent: impl FnOnce(&mut Table)) {
    let ticket = table.begin_read(0);
    concurrent(table);
    table.track(
        id,
        ticket,
        key.as_bytes(),
        Validity { revision: Some(revision), ..Validity::default() },
        Instant::now(),
    );
    table.end_read(ticket);
}

fn read(table: &mut Table, id: u64, key: &str, revision: u64) {
    read_during(table, id, key, revision, |_| {});
}

fn change(key: &str, version: u64, value: &'static str) -> Change {
    Change { key: key.to_owned().into(), version, value: Some(value.into()), txn: None, is_expired: false }
}

#[test]
fn only_changes_after_the_first_read_invalidate() {
    let mut table = table();
    let client = add_client(&mut table, 1, &[]);
    read(&mut table, 1, "a", 5);
    table.apply(0, &[change("a", 5, "")]);
    table.apply(1, &[change("a", 6, "")]);
    assert_eq!(client.take(), "");
    read(&mut table, 1, "a", 9);
    table.apply(0, &[change("a", 7, ""), change("a", 10, "")]);
    assert_eq!(client.take(), "a");
}

#[test]
fn read_that_races_with_the_feed_is_invalidated() {
    let mut table = table();
    let client = add_client(&mut table, 1, &[]);
    read_during(&mut table, 1, "seen", 5, |table| table.apply(0, &[change("seen", 5, "")]));
    read_during(&mut table, 1, "missed", 5, |table| table.apply(0, &[change("missed", 6, "")]));
    let flood: Vec<Change> = (0..=RECENT_KEYS_MAX).map(|number| change(&number.to_string(), 7, "")).collect();
    read_during(&mut table, 1, "0", 6, |table| table.apply(0, &flood));
    assert_eq!(client.take(), "missed 0");
    table.set_feed(0, FeedState::Interrupted);
    read(&mut table, 1, "during", 9);
    read_during(&mut table, 1, "before", 9, |table| table.set_feed(0, FeedState::Complete));
    read(&mut table, 1, "after", 9);
    assert_eq!(client.take(), "all during before");
}

#[test]
fn prefixes_are_invalidated_until_the_feed_is_complete() {
    let mut table = table();
    let client = add_client(&mut table, 1, &["a", "c"]);
    table.apply(0, &["a2", "b", "a1", "a2", "c"].map(|key| change(key, 1, "")));
    assert_eq!(client.take(), "a1+a2 c");
    for feed in [FeedState::Interrupted, FeedState::Interrupted, FeedState::Complete] {
        table.set_feed(3, feed);
        assert_eq!(client.take(), "all");
    }
}

#[test]
fn own_write_hides_no_other_change() {
    let mut table = table();
    let (own, other) = (add_client(&mut table, 1, &[""]), add_client(&mut table, 2, &[""]));
    let expect = |table: &mut Table| table.expect_own_write(1, 0, b"a", Some(key_hash(b"x")));
    expect(&mut table);
    table.apply(0, &[change("a", 1, "x")]);
    assert_eq!([own.take(), other.take()], ["", "a"]);
    expect(&mut table);
    table.apply(0, &[change("a", 2, "x"), change("a", 3, "x")]);
    assert_eq!(own.take(), "a", "two writes of the same value");
    expect(&mut table);
    table.apply(0, &[change("a", 4, "y")]);
    table.apply(0, &[change("a", 5, "x")]);
    assert_eq!(own.take(), "a a", "a write that has changed nothing");
    expect(&mut table);
    table.apply(0, &[change("a", 6, "x")]);
    table.cancel_own_write(1, &(0, "a".into()));
    assert_eq!(own.take(), "a", "a write that has failed");
    assert_eq!(table.databases[0].own_write_count, 0);
}

#[test]
fn key_is_invalidated_at_its_expiry() {
    let (mut table, now) = (table(), Instant::now());
    let client = add_client(&mut table, 1, &[]);
    let ticket = table.begin_read(0);
    table.track(
        1,
        ticket,
        b"a",
        Validity { revision: Some(1), ttl: Some(Duration::from_secs(2)), field_ttl: None },
        now,
    );
    table.expire_keys(now + Duration::from_secs(1));
    assert_eq!(client.take(), "");
    table.expire_keys(now + Duration::from_secs(2));
    assert_eq!(client.take(), "a");
}

#[test]
fn full_table_evicts_old_keys_of_the_largest_client() {
    let mut table = table();
    let (small, large) = (add_client(&mut table, 1, &[]), add_client(&mut table, 2, &[]));
    read(&mut table, 1, "00", 1);
    for number in (10..29).chain([10, 29]) {
        read(&mut table, 2, &number.to_string(), 1);
    }
    assert_eq!([small.take(), large.take()], ["", "11 12"]);
    assert!(!table.set_client(3, Weak::<Recorder>::new(), closed_route(), &[vec![0; 10_000].into()].into()));
    for id in [1, 2] {
        assert!(table.remove_client(id).is_some());
    }
    assert_eq!((table.entries.len(), table.memory.budget().used()), (0, 0));
}

#[test]
fn lost_timer_invalidates_all_prefixes_when_it_is_due() {
    let mut table = table();
    let client = add_client(&mut table, 1, &[""]);
    assert_eq!(table.begin_search(0), Some(Bytes::new()));
    let now = Instant::now();
    for number in 10..40 {
        table.set_field_timer(&(0, number.to_string().into()), Duration::from_secs(number), now);
    }
    assert!(client.take().starts_with("10 11"), "the first timers are evicted");
    table.expire_keys(now + Duration::from_secs(9));
    assert_eq!((client.take(), table.begin_search(0)), (String::new(), None));
    table.expire_keys(now + Duration::from_secs(10));
    assert_eq!((client.take(), table.begin_search(0)), ("all".into(), Some(Bytes::new())));
}
