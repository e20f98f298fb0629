//! Replies of commands on streams, their cost, and their stored format.

use super::StreamCommand;
use crate::commands::blocking::{self, BlockingCommand};
use crate::commands::command::tests::parsed;
use crate::commands::evaluate::tests::{check_transcript, shown};
use crate::resp::reply::{Protocol, Reply};
use crate::storage::rows::RowSet;
use crate::storage::tree::Page;
use crate::storage::tree::page::page_key;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;

fn run(rows: &mut RowSet, line: &str) -> Reply {
    rows.run(&parsed(line).unwrap().unwrap())
}

#[test]
fn entry_commands_follow_redis() {
    check_transcript(
        r#"
        XADD s NOMKSTREAM * f v => nil
        XADD s 0-0 f v => ERR The ID specified in XADD must be greater than 0-0
        XADD s * f v g => ERR wrong number of arguments for 'xadd' command
        XTRIM s MAXLEN 0 => 0
        EXISTS s => 0
        XADD s 0-* f a => "0-1"
        XADD s 5 f b => "5-0"
        XADD s 5-* f c => "5-1"
        XADD s 5-1 f c => ERR The ID specified in XADD is equal or smaller than the target stream top item
        XADD s * f d => "1000000-0"
        XADD s MAXLEN 4 * f e => "1000000-1"
        TYPE s => stream
        XRANGE s - 5 => [["5-0" ["f" "b"]] ["5-1" ["f" "c"]]]
        XRANGE s (5-0 + COUNT 1 => [["5-1" ["f" "c"]]]
        XRANGE s + - => []
        XRANGE s - (0-0 => ERR invalid end ID for the interval
        XREVRANGE s + - COUNT 1 => [["1000000-1" ["f" "e"]]]
        XREAD COUNT 1 STREAMS none s 0 5 => {"s": [["5-1" ["f" "c"]]]}
        XREAD STREAMS s $ => nil
        XDEL s 5-1 x => ERR Invalid stream ID specified as stream command argument
        XDEL s 5-1 5-1 9 => 1
        XTRIM s MAXLEN ~ 1 => 0
        XTRIM s MAXLEN 1 LIMIT 5 => ERR syntax error, LIMIT cannot be used without the special ~ option
        XTRIM s MINID 1000000-1 => 2
        XSETID s 7 => ERR The ID specified in XSETID is smaller than the target stream top item
        XSETID s 18446744073709551615-18446744073709551615 => OK
        XADD s * f v => ERR The stream has exhausted the last possible ID, unable to add more items
        XTRIM s MAXLEN ~ 0 => 1
        XLEN s => 0
        EXISTS s => 1
        SET text a => OK
        XLEN text => WRONGTYPE Operation against a key holding the wrong kind of value
        "#,
    );
}

#[test]
fn group_commands_follow_redis() {
    check_transcript(
        r#"
        XGROUP CREATE s g $ MKSTREAM => OK
        XGROUP CREATE s g $ => BUSYGROUP Consumer Group name already exists
        XADD s 1 f a => "1-0"
        XADD s 2 f b => "2-0"
        XADD s 3 f c => "3-0"
        XREADGROUP GROUP g ana STREAMS s t > > => NOGROUP No such key 't' or consumer group 'g' in XREADGROUP with GROUP option
        XREADGROUP GROUP g ana COUNT 2 STREAMS s > => {"s": [["1-0" ["f" "a"]] ["2-0" ["f" "b"]]]}
        XINFO GROUPS s => [{"name": "g", "consumers": 1, "pending": 2, "last-delivered-id": "2-0", "entries-read": 2, "lag": 1}]
        XREADGROUP GROUP g bo NOACK STREAMS s > => {"s": [["3-0" ["f" "c"]]]}
        XREADGROUP GROUP g bo STREAMS s > => nil
        XREADGROUP GROUP g bo STREAMS s 0 => {"s": []}
        XPENDING s g => [2 "1-0" "2-0" [["ana" "2"]]]
        XCLAIM s g bo 10 1 => []
        XCLAIM s g bo 0 1 3 IDLE 50 => [["1-0" ["f" "a"]]]
        XPENDING s g IDLE 50 - + 5 => [["1-0" "bo" 50 2]]
        XPENDING s g - + 5 ana => [["2-0" "ana" 0 1]]
        XDEL s 2 => 1
        XREADGROUP GROUP g ana STREAMS s 0 => {"s": [["2-0" nil]]}
        XAUTOCLAIM s g cy 10 - COUNT 1 JUSTID => ["2-0" ["1-0"] []]
        XAUTOCLAIM s g cy 10 2 => ["0-0" [] ["2-0"]]
        XCLAIM s g cy 0 3 FORCE JUSTID => ["3-0"]
        XACK s g 1 1 2 => 1
        XGROUP DELCONSUMER s g cy => 1
        XPENDING s g => [0 nil nil nil]
        XGROUP CREATECONSUMER s g ana => 0
        XGROUP SETID s none 0 => NOGROUP No such consumer group 'none' for key name 's'
        XGROUP DESTROY s g => 1
        XGROUP CREATE s g 0 => OK
        XINFO CONSUMERS s g => []
        XINFO HELP x => ERR wrong number of arguments for 'xinfo|help' command
        "#,
    );
}

#[test]
fn long_name_is_refused() {
    let words = ["s".into(), Bytes::from(vec![b'g'; 1_025])];
    assert_eq!(
        StreamCommand::parse("XPENDING", &words),
        Err(Reply::error("the name is 1025 bytes; the limit is 1024"))
    );
}

#[test]
fn read_reply_is_a_map_only_in_resp3() {
    let reply = Reply::Keyed(vec![(Reply::text("s"), Reply::Int(1))]);
    for (protocol, expected) in
        [(Protocol::Resp2, "*1\r\n*2\r\n$1\r\ns\r\n:1\r\n"), (Protocol::Resp3, "%1\r\n$1\r\ns\r\n:1\r\n")]
    {
        let mut out = BytesMut::new();
        reply.encode(protocol, &mut out);
        assert_eq!(out, expected);
    }
}

#[test]
fn blocked_read_resolves_the_last_id_once() {
    let mut rows = check_transcript(r#"XADD s 1 f a => "1-0""#);
    let words = ["BLOCK", "0", "STREAMS", "s", "$"].map(Bytes::from);
    let mut command = BlockingCommand::parse("XREAD", &words).unwrap().unwrap().into_first_attempt();
    let mut attempt = |rows: &mut RowSet| {
        let reply = rows.run(&command);
        shown(&blocking::resume(&mut command, reply))
    };
    assert_eq!(attempt(&mut rows), "nil");
    run(&mut rows, "XADD s 2 f b");
    assert_eq!(attempt(&mut rows), r#"{"s": [["2-0" ["f" "b"]]]}"#);
}

#[test]
fn stored_format_is_stable() {
    let mut rows = check_transcript("XGROUP CREATE s g 0 MKSTREAM => OK");
    run(&mut rows, "XADD s 1-2 f v");
    run(&mut rows, "XREADGROUP GROUP g c STREAMS s >");
    rows.write_back_all();
    let (id, now) = (&b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02"[..], &b"\xc0\x84\x3d"[..]);
    let expected: [&[&[u8]]; 6] = [
        &[b"\x22", id, &[0; 16], b"\x01\x01\0"],
        &[b"\x11e", id, b"\x04\x01f\x01v"],
        &[b"\x02gg\x11", id, b"\x02"],
        &[b"\x05m\x01gcc\x06", now, b"\xc1\x84\x3d"],
        &[b"\x14m\x01gp", id, b"\x05", now, b"\x01c"],
        &[b"\x16m\x01gq\x01c", id, b"\x05", now, b"\x01c"],
    ];
    let value = rows.row(&"s".into()).unwrap().value.clone();
    assert_eq!(value[22..], expected.concat().concat(), "the released format must not change");
}

/// The rows of a stream, without a cache of pages.
#[derive(Default)]
struct Stored {
    root: Option<crate::storage::rows::Row>,
    pages: BTreeMap<Bytes, Option<Bytes>>,
}

impl Stored {
    /// Executes commands on the key `s` like the executor. Returns the last reply, and the numbers of evaluations and of loaded pages.
    fn execute(&mut self, lines: &[String]) -> (Reply, usize, usize) {
        let (mut rows, mut loaded) = (RowSet::new(1, 0, Default::default()), 0);
        rows.load("s".into(), self.root.clone().map(|row| (1, row)));
        for evaluations in 1.. {
            let reply = lines.iter().fold(Reply::Null, |_, line| run(&mut rows, line));
            if !rows.is_incomplete() {
                rows.write_back_all();
                self.pages.extend(rows.pages.take_writes());
                self.root = rows.row(&"s".into()).cloned();
                return (reply, evaluations, loaded);
            }
            let mut missing = rows.pages.take_missing();
            missing.extend(rows.pages.take_prefetches().iter().map(|page| (page.version, page.tree)));
            for (version, tree) in missing {
                let value = self.pages[&page_key(tree, version.number)].clone().unwrap();
                rows.pages.load(version, Page::decode(value, version).unwrap());
                loaded += 1;
            }
            rows.reset();
        }
        unreachable!("the range is endless")
    }
}

#[test]
fn commands_on_a_long_stream_load_few_pages() {
    let mut stored = Stored::default();
    let mut lines: Vec<String> = (1..=5_000).map(|ms| format!("XADD s {ms} f {ms:0200}")).collect();
    lines.extend(["XGROUP CREATE s g 0", "XREADGROUP GROUP g ana COUNT 4000 STREAMS s >"].map(String::from));
    stored.execute(&lines);
    assert!(stored.pages.len() > 300);
    for line in ["XADD s MAXLEN 5000 6000 f v", "XREADGROUP GROUP g bo COUNT 1 STREAMS s >", "XACK s g 2000"] {
        let (reply, _, loaded) = stored.execute(&[line.into()]);
        assert!(loaded <= 12 && !matches!(reply, Reply::Error(_)), "{line}: {loaded} pages, {reply:?}");
    }
    let ids = (1..=4_000).step_by(40).map(|ms| ms.to_string()).collect::<Vec<_>>().join(" ");
    for line in [format!("XCLAIM s g bo 0 {ids}"), format!("XACK s g {ids}"), "XAUTOCLAIM s g cy 0 - COUNT 999".into()]
    {
        let (_, evaluations, _) = stored.execute(std::slice::from_ref(&line));
        assert!(evaluations <= 12, "{line}: {evaluations} evaluations");
    }
    let summary = stored.execute(&["XPENDING s g".into()]).0;
    assert_eq!(shown(&summary), r#"[3900 "2-0" "4001-0" [["ana" "2900"] ["bo" "1"] ["cy" "999"]]]"#);
}

#[test]
fn autoclaim_reads_no_entries_that_are_not_idle() {
    let mut stored = Stored::default();
    let mut lines: Vec<String> = (1..=200).map(|ms| format!("XADD s {ms} f {ms:04000}")).collect();
    lines.extend(
        ["XGROUP CREATE s g 0", "XREADGROUP GROUP g ana STREAMS s >", "XTRIM s MINID 2", "XDEL s 4"].map(String::from),
    );
    stored.execute(&lines);
    let (reply, _, loaded) = stored.execute(&["XAUTOCLAIM s g bo 1000 -".into()]);
    assert_eq!(shown(&reply), r#"["0-0" [] ["1-0" "4-0"]]"#);
    assert!(loaded < 20, "{loaded} pages");
}

#[test]
fn delivery_with_long_names_fits_into_a_commit() {
    let (mut stored, [group, ana, bo]) = (Stored::default(), ["g", "a", "b"].map(|letter| letter.repeat(1_024)));
    let mut lines: Vec<String> = (1..=2_000).map(|ms| format!("XADD s {ms} f v")).collect();
    lines.push(format!("XGROUP CREATE s {group} 0"));
    stored.execute(&lines);
    let (read, claim) =
        (format!("XREADGROUP GROUP {group} {ana} STREAMS s >"), format!("XAUTOCLAIM s {group} {bo} 0 - COUNT 2000"));
    for line in [&read, &read, &read, &claim] {
        let before = stored.pages.clone();
        stored.execute(std::slice::from_ref(line));
        let written = stored.pages.iter().filter(|(key, page)| before.get(*key) != Some(page));
        let bytes: usize = written.map(|(_, page)| page.as_ref().map_or(0, Bytes::len)).sum();
        assert!((1 << 20..shkv_proto::limits::BATCH_BYTES_MAX).contains(&bytes), "{bytes}");
    }
}
