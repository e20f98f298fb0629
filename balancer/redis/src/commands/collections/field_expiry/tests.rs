//! Compares hashes with expiring fields with a model, while they are stored and loaded again and time passes.

use super::*;
use crate::commands::command::Command;
use crate::commands::command::tests::parsed;
use crate::commands::evaluate::tests::{check_transcript, shown};
use crate::storage::encoding::{MARK, tree_in};
use crate::storage::rows::Row;
use crate::storage::tree::Page;
use crate::storage::tree::Pages;
use crate::storage::tree::page::{page_key, pages_prefix};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Rows that expire as in a shard.
#[derive(Default)]
struct Shard {
    now: u64,
    rows: BTreeMap<Bytes, Row>,
    /// Number of pages that the last command has read or written.
    transferred_pages: usize,
}

impl Shard {
    /// Runs a command as the executor does: again until no page is missing.
    fn execute(&mut self, command: &Command) -> Reply {
        let mut rows = RowSet::new(self.now, 7, Pages::default());
        command.each_key(|key| _ = rows.load(key.clone(), self.row(key).map(|row| (1, row))));
        self.transferred_pages = 0;
        let reply = loop {
            let reply = rows.run(command);
            if !rows.is_incomplete() {
                break reply;
            }
            for (version, tree) in rows.pages.take_missing() {
                let page = self.rows[&page_key(tree, version.number)].value.clone();
                rows.pages.load(version, Page::decode(page, version).unwrap());
                self.transferred_pages += 1;
            }
            rows.reset();
        };
        rows.write_back_all();
        assert!(rows.abort.is_none() && !rows.is_incomplete());
        let pages = rows.pages.take_writes().into_iter();
        self.transferred_pages += pages.len();
        let pages = pages.map(|(key, value)| (key, value.map(|value| Row { value, expires: NEVER })));
        let written = rows.states.into_iter().filter(|(_, state)| state.is_written);
        for (key, row) in written.map(|(key, state)| (key, state.row)).chain(pages) {
            match row {
                Some(row) => self.rows.insert(key, row),
                None => self.rows.remove(&key),
            };
        }
        reply
    }

    fn row(&self, key: &[u8]) -> Option<Row> {
        self.rows.get(key).filter(|row| row.expires > self.now).cloned()
    }

    fn run(&mut self, line: &str) -> String {
        shown(&self.execute(&parsed(line).unwrap().unwrap()))
    }

    /// Returns the strings of a reply, in order.
    fn strings(&mut self, line: &str) -> Vec<String> {
        self.run(line).split('"').skip(1).step_by(2).map(str::to_owned).collect()
    }

    fn sorted(&mut self, line: &str) -> Vec<String> {
        let mut strings = self.strings(line);
        strings.sort_unstable();
        strings
    }

    fn reclaim(&mut self, count_max: usize) -> Reply {
        self.execute(&Command::FieldExpiry { key: "h".into(), op: FieldExpiryOp::Reclaim { count_max } })
    }

    /// Returns the sorted names of a complete scan. Calls `between` after each page.
    fn scan(&mut self, mut between: impl FnMut(&mut Self)) -> Vec<String> {
        let (mut cursor, mut names) = ("1".to_owned(), Vec::new()); // cursor 0 would return all fields at once
        loop {
            let mut page = self.strings(&format!("HSCAN h {cursor} COUNT 3 NOVALUES"));
            cursor = page.remove(0);
            names.append(&mut page);
            if cursor == "0" {
                names.sort_unstable();
                return names;
            }
            between(self);
        }
    }

    /// Sets the fields with these numbers in the hash `h`.
    fn fill(&mut self, option: &str, numbers: std::ops::Range<usize>) {
        let fields: Vec<String> = numbers.map(|number| format!("{number} {number:0100}")).collect();
        assert_eq!(self.run(&format!("HSETEX h {option} FIELDS {} {}", fields.len(), fields.join(" "))), "1");
    }
}

#[test]
fn field_expiry_commands_follow_valkey() {
    check_transcript(
        r#"
        HEXPIRE h 10 FIELDS 2 a b => [-2 -2]
        HSET h a 1 b 2 c 3 d 4 => 4
        HEXPIRE h 100 FIELDS 2 a x => [1 -2]
        HEXPIRE h 100 NX FIELDS 3 a b b => [0 1 0]
        HEXPIRE h 200 XX FIELDS 2 a c => [1 0]
        HEXPIRE h 300 GT FIELDS 2 a c => [1 0]
        HEXPIRE h 400 XX LT FIELDS 1 c => [0]
        HEXPIRE h 400 LT FIELDS 2 a c => [0 1]
        HEXPIRE h 0 NX FIELDS 3 a d d => [0 2 -2]
        HINCRBY h a 1 => 2
        HINCRBYFLOAT h a 0.5 => "2.5"
        HSET h b 2 => 0
        HTTL h FIELDS 3 a b x => [300 -1 -2]
        HPEXPIREAT h 2000500 FIELDS 1 a => [1]
        HEXPIRETIME h FIELDS 1 a => [2001]
        HPERSIST h FIELDS 3 a a x => [1 -1 -2]
        HGETEX h PX 5 FIELDS 2 a x => ["2.5" nil]
        HGETEX h FIELDS 1 a => ["2.5"]
        HPTTL h FIELDS 1 a => [5]
        HGETEX h EX 0 FIELDS 2 a a => ["2.5" nil]
        HGETDEL h FIELDS 2 b c => ["2" "3"]
        HSETEX h XX FIELDS 1 a 1 => 0
        HSETEX h FXX FIELDS 1 a 1 => 0
        EXISTS h => 0
        HSETEX h NX FNX EX 100 FIELDS 2 a 1 b 2 => 1
        HSETEX h FNX FIELDS 2 a 1 c 2 => 0
        HSETEX h FXX KEEPTTL FIELDS 1 a 5 => 1
        HSETEX h FIELDS 1 b 5 => 1
        HTTL h FIELDS 2 a b => [100 -1]
        HEXPIRE h -1 FIELDS 1 a => ERR invalid expire time in 'hexpire' command
        HPEXPIRE h 9223372036854775807 FIELDS 1 a => ERR invalid expire time in 'hpexpire' command
        HEXPIRE h 1 ZZ FIELDS 1 a => ERR Unsupported option ZZ
        HEXPIRE h 1 FIELDS 2 a => ERR numfields should be greater than 0 and match the provided number of fields
        HSETEX h FIELDS 1 a 1 b => ERR numfields should be greater than 0 and match the provided number of fields
        HEXPIRE h 1 FIELDS 1 => ERR wrong number of arguments for 'hexpire' command
        HGETEX h KEEPTTL FIELDS 1 a => ERR syntax error
        HSETEX h EX 1 KEEPTTL FIELDS 1 a 1 => ERR syntax error
        SET s 1 => OK
        HTTL s FIELDS 1 a => WRONGTYPE Operation against a key holding the wrong kind of value
        "#,
    );
}

#[test]
fn hash_is_flat_again_without_expiries() {
    let mut shard = Shard::default();
    shard.run("HSETEX h PX 5 FIELDS 2 a 1 b 2");
    shard.run("HPERSIST h FIELDS 1 a");
    shard.now = 5;
    shard.run("HSET h a 3");
    assert_eq!(shard.row(b"h"), Some(Row { value: [&MARK[..], b"\x01\x01a\x013"].concat().into(), expires: NEVER }));
}

#[test]
fn cost_does_not_grow_with_the_hash() {
    let mut shard = Shard::default();
    shard.fill("KEEPTTL", 0..5_000);
    shard.run("HPEXPIRE h 100 FIELDS 1 0");
    assert!(shard.transferred_pages < 20, "{}", shard.transferred_pages);
    shard.fill("PX 10", 2..10_000);
    shard.now = 10;
    for (line, reply) in [
        ("HLEN h", "2"),
        ("HGET h 7", "nil"),
        ("HKEYS h", r#"["1" "0"]"#),
        ("HRANDFIELD h 5", r#"["1" "0"]"#),
        ("HSETEX h PX 5 FIELDS 1 7 x", "1"),
        ("HDEL h 7 8", "1"),
        ("COPY h c", "1"),
    ] {
        assert_eq!(shard.run(line), reply, "{line}");
        assert!(shard.transferred_pages < 20, "{line}: {}", shard.transferred_pages);
    }
    let tree = tree::Tree::id_in(&tree_in(&shard.rows[&b"h"[..]].value).unwrap()).unwrap();
    let pages = |shard: &Shard| shard.rows.keys().filter(|key| key.starts_with(&pages_prefix(tree))).count();
    assert!(pages(&shard) > 300);
    while shard.reclaim(1_000) != Reply::Int(0) {}
    assert!(pages(&shard) < 10, "{}", pages(&shard));
    assert_eq!(shard.run("HPTTL h FIELDS 3 0 1 2"), "[90 -1 -2]");
}

#[test]
fn scan_finds_fields_whose_expiry_changes() {
    let mut shard = Shard::default();
    shard.fill("KEEPTTL", 0..50);
    shard.fill("PX 10", 50..100);
    let (names, mut numbers) = (shard.sorted("HKEYS h"), 0..);
    let found = shard.scan(|shard| {
        for number in numbers.by_ref().take(4) {
            shard.run(&format!("HPEXPIRE h 10 FIELDS 1 {number}"));
            shard.run(&format!("HPERSIST h FIELDS 1 {}", number + 50));
        }
    });
    assert_eq!(found, names);
}

/// The hash `h`: its fields with their values and expiries, and the expiry of the key.
#[derive(Default)]
struct Model {
    fields: BTreeMap<String, (String, u64)>,
    expires: Option<u64>,
}

impl Model {
    /// Applies one of the steps to the model and to the shard.
    fn step(&mut self, shard: &mut Shard, (kind, name, ms): (u8, &str, u64), value: String) {
        let (at, exists) = (shard.now + ms, self.fields.contains_key(name));
        let mut set_expiry = |expires| self.fields.get_mut(name).into_iter().for_each(|field| field.1 = expires);
        match kind {
            0 => {
                assert_eq!(shard.run(&format!("HSET h {name} {value}")), u8::from(!exists).to_string());
                self.fields.insert(name.into(), (value, NEVER));
            }
            1..=4 => {
                shard.run(&format!("HSETEX h PX {ms} FIELDS 1 {name} {value}"));
                self.fields.insert(name.into(), (value, at));
            }
            5 | 6 => {
                shard.run(&format!("HPEXPIRE h {ms} FIELDS 1 {name}"));
                set_expiry(at);
            }
            7 => {
                shard.run(&format!("HPERSIST h FIELDS 1 {name}"));
                set_expiry(NEVER);
            }
            8 => assert_eq!(shard.run(&format!("HDEL h {name}")) == "1", self.fields.remove(name).is_some()),
            9 => {
                shard.run(&format!("PEXPIRE h {}", 2 * ms));
                self.expires = Some(at + ms);
            }
            10 => assert_eq!(shard.run("PERSIST h") == "1", self.expires.take().is_some()),
            11 => drop(shard.reclaim(2)),
            12 => drop([shard.run("COPY h c"), shard.run("RENAME c h")]),
            _ => shard.now += ms / 2,
        }
        self.fields.retain(|_, (_, expires)| self.expires.unwrap_or(NEVER).min(*expires) > shard.now);
        self.expires = self.expires.filter(|_| !self.fields.is_empty());
    }

    fn check(&self, shard: &mut Shard) {
        let names: Vec<String> = self.fields.keys().cloned().collect();
        assert_eq!(shard.row(b"h").is_some(), !names.is_empty(), "the row expires with its last field");
        assert_eq!(shard.run("HLEN h"), names.len().to_string());
        assert_eq!(shard.sorted("HKEYS h"), names);
        assert_eq!(shard.sorted("HRANDFIELD h 99"), names);
        assert_eq!(shard.scan(|_| {}), names);
        let key_expires = (!names.is_empty()).then(|| self.expires.unwrap_or(NEVER));
        assert_eq!(shard.run("PEXPIRETIME h"), time_left(key_expires, 0, true, true).to_string());
        for name in (0..NAMES).map(|name| name.to_string()) {
            let (value, expires) = self.fields.get(&name).cloned().unzip();
            assert_eq!(shard.strings(&format!("HGET h {name}")).pop(), value);
            let expected = format!("[{}]", time_left(expires, 0, true, true));
            assert_eq!(shard.run(&format!("HPEXPIRETIME h FIELDS 1 {name}")), expected);
        }
    }
}

/// Number of distinct fields in the model.
const NAMES: u8 = 12;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn expiring_fields_behave_like_the_model(
        steps in prop::collection::vec((0..15_u8, 0..NAMES, 0..30_u64), 1..80),
        value_bytes in prop::sample::select(vec![1_usize, 1_500]),
    ) {
        let (mut model, mut shard) = (Model::default(), Shard { now: 1_000, ..Shard::default() });
        for (number, (kind, name, ms)) in steps.into_iter().enumerate() {
            model.step(&mut shard, (kind, &name.to_string(), ms), format!("{number:0value_bytes$}"));
            model.check(&mut shard);
        }
    }
}
