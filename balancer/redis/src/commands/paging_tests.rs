//! Tests that the commands which return pages end them by bytes, and lose no item.

use super::command::Command;
use crate::resp::reply::Reply;
use crate::storage::rows::RowSet;
use bytes::Bytes;

const ITEMS: usize = 10;
/// Eight such items fill a page.
const ITEM_BYTES: usize = 4 << 20;

/// Runs a command. `$` stands for `large`.
fn run(rows: &mut RowSet, line: &str, large: &Bytes) -> Reply {
    let (name, rest) = line.split_once(' ').unwrap();
    let word = |word: &str| if word == "$" { large.clone() } else { Bytes::from(word.to_owned()) };
    let reply = rows.run(&Command::parse(name, &Vec::from_iter(rest.split(' ').map(word))).unwrap().unwrap());
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    reply
}

/// Stores [`ITEMS`] items with each command. `#` stands for the item's number.
fn filled(lines: &[&str], item_bytes: usize) -> RowSet {
    let mut rows = RowSet::default();
    for line in lines {
        for number in 1..=ITEMS {
            run(&mut rows, &line.replace('#', &number.to_string()), &vec![number as u8; item_bytes].into());
        }
    }
    rows.write_back(&"k".into());
    rows
}

/// Follows the cursor, for which `#` stands. Returns the number of large items in each page.
fn page_sizes(rows: &mut RowSet, line: &str, item_bytes: usize) -> Vec<usize> {
    let mut cursor = "0".to_owned();
    let mut sizes = vec![];
    while sizes.is_empty() || !["0", "0-0"].contains(&&cursor[..]) {
        let Reply::Array(page) = run(rows, &line.replace('#', &cursor), &Bytes::new()) else { panic!("{line}") };
        let Reply::Bulk(next) = &page[0] else { panic!("{line}") };
        cursor = next.escape_ascii().to_string();
        sizes.push(page[1].bytes() / item_bytes);
    }
    sizes
}

#[test]
fn pages_of_collections_end_by_bytes() {
    for (fill, scan) in [("HSET k # $", "HSCAN k #"), ("SADD k $", "SSCAN k # COUNT 99"), ("ZADD k # $", "ZSCAN k #")] {
        assert_eq!(page_sizes(&mut filled(&[fill], ITEM_BYTES), scan, ITEM_BYTES), [8, 2], "{scan}");
    }
    let mut rows = filled(&["HSET k a# $", "HSETEX k EX 9 FIELDS 1 b# $"], ITEM_BYTES);
    let sizes = page_sizes(&mut rows, "HSCAN k # COUNT 99", ITEM_BYTES);
    assert!(sizes.iter().all(|size| *size <= 8) && sizes.iter().sum::<usize>() == 2 * ITEMS, "{sizes:?}");
}

#[test]
fn pages_of_streams_end_by_bytes() {
    let mut rows = filled(&["XADD k # f $"], ITEM_BYTES);
    for (line, entries) in [
        ("XREAD STREAMS k 0", ITEMS),
        ("XREAD COUNT 99 STREAMS k 0", 8),
        ("XGROUP CREATE k g 0", 0),
        ("XREADGROUP GROUP g c STREAMS k >", 8),
        ("XREADGROUP GROUP g c STREAMS k >", 2),
        ("XREADGROUP GROUP g c STREAMS k 0", 8),
    ] {
        assert_eq!(run(&mut rows, line, &Bytes::new()).bytes() / ITEM_BYTES, entries, "{line}");
    }
    assert_eq!(page_sizes(&mut rows, "XAUTOCLAIM k g d 0 #", ITEM_BYTES), [8, 2]);
}

#[test]
fn pages_end_sooner_for_a_long_pattern() {
    let scan = format!("SSCAN k # MATCH {}*", "?".repeat(1_000));
    assert_eq!(page_sizes(&mut filled(&["SADD k $"], 40_000), &scan, 40_000), [5, 5]);
}
