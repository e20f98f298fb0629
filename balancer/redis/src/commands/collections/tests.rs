//! Replies of commands on collections, as the documentation of Redis 7.2 specifies them.

use super::super::command::tests::parsed;
use super::super::evaluate::tests::check_transcript;
use super::*;
use crate::commands::evaluate::tests::shown;
use crate::storage::capacity::Capacity;
use crate::storage::encoding::{FLAT_BYTES_MAX, tree_in};
use proptest::prelude::*;

#[test]
fn hash_commands_follow_redis() {
    check_transcript(
        r#"
        HSET h a 1 b 2 => 2
        HSET h a 3 c 4 => 1
        HMSET h c 5 => OK
        HSETNX h c 6 => 0
        HSETNX h d 6 => 1
        HGET h a => "3"
        HGET h none => nil
        HGET none a => nil
        HMGET h a none d => ["3" nil "6"]
        HGETALL h => {"a": "3", "b": "2", "c": "5", "d": "6"}
        HGETALL none => {}
        HKEYS h => ["a" "b" "c" "d"]
        HVALS h => ["3" "2" "5" "6"]
        HLEN h => 4
        HSTRLEN h a => 1
        HSTRLEN h none => 0
        HEXISTS h b => 1
        HDEL h b none => 1
        HDEL h none => 0
        HKEYS h => ["a" "c" "d"]
        HINCRBY h a 4 => 7
        HINCRBY h n -1 => -1
        HINCRBYFLOAT h n 0.5 => "-0.5"
        HINCRBY h n 1 => ERR hash value is not an integer
        HINCRBYFLOAT h n x => ERR value is not a valid float
        HSET h text abc => 1
        HINCRBYFLOAT h text 1 => ERR hash value is not a float
        HSET h max 9223372036854775807 => 1
        HINCRBY h max 1 => ERR increment or decrement would overflow
        HRANDFIELD none => nil
        HRANDFIELD none 5 => []
        HSCAN h 0 MATCH [ac] COUNT 5 => ["0" ["a" "7" "c" "5"]]
        HSCAN h 999999999999999 => ["0" []]
        HSET h a => ERR wrong number of arguments for 'hset' command
        HSET h a 1 b => ERR wrong number of arguments for 'hset' command
        DEL h => 1
        EXISTS h => 0
        HSET one f 1 => 1
        HDEL one f => 1
        EXISTS one => 0
        TYPE one => none
        "#,
    );
}

#[test]
fn set_commands_follow_redis() {
    check_transcript(
        r#"
        SADD a 1 2 3 2 => 3
        SADD a 3 => 0
        SADD b 3 4 => 2
        SCARD a => 3
        SMEMBERS a => ["1" "2" "3"]
        SISMEMBER a 1 => 1
        SMISMEMBER a 1 9 => [1 0]
        SREM a 9 => 0
        SINTER a b => ["3"]
        SINTER a none => []
        SUNION a b none => ["1" "2" "3" "4"]
        SDIFF a b => ["1" "2"]
        SINTERCARD 2 a b LIMIT 5 => 1
        SINTERCARD 2 a a LIMIT 2 => 2
        SINTERCARD 3 a b => ERR Number of keys can't be greater than number of args
        SUNIONSTORE to a b => 4
        SDIFFSTORE to a a => 0
        EXISTS to => 0
        SMOVE a b 1 => 1
        SMOVE a b 1 => 0
        SMEMBERS b => ["3" "4" "1"]
        SPOP none => nil
        SPOP none 5 => []
        SPOP a -1 => ERR value is out of range, must be positive
        SREM a 2 3 => 2
        EXISTS a => 0
        SADD one x => 1
        SRANDMEMBER one => "x"
        SRANDMEMBER one -3 => ["x" "x" "x"]
        SRANDMEMBER one 3 => ["x"]
        SPOP one => "x"
        EXISTS one => 0
        SSCAN b 0 => ["0" ["3" "4" "1"]]
        SSCAN b x => ERR invalid cursor
        "#,
    );
}

#[test]
fn sorted_set_commands_follow_redis() {
    check_transcript(
        r#"
        ZADD z 2 b 1 a 2 a => 2
        ZADD z 3 c 1.5 a => 1
        ZRANGE z 0 -1 WITHSCORES => {"a": 1.5, "b": 2, "c": 3}
        ZADD z XX CH 4 a 9 x => 1
        ZADD z NX 5 a => 0
        ZADD z GT CH 3 a => 0
        ZADD z LT CH 1 a => 1
        ZADD z NX XX 1 a => ERR XX and NX options at the same time are not compatible
        ZADD z GT LT 1 a => ERR GT, LT, and/or NX options at the same time are not compatible
        ZADD z INCR 2 a => 3
        ZADD z NX INCR 2 a => nil
        ZADD infinite NX INCR +inf a => inf
        ZADD infinite NX INCR -inf a => nil
        DEL infinite => 1
        ZADD z 1 a 2 => ERR syntax error
        ZADD z x a => ERR value is not a valid float
        ZADD z nan a => ERR value is not a valid float
        ZRANGE z 0 -1 => ["b" "a" "c"]
        ZINCRBY z -inf a => -inf
        ZINCRBY z +inf a => ERR resulting score is not a number (NaN)
        ZSCORE z a => -inf
        ZSCORE z none => nil
        ZMSCORE z b none => [2 nil]
        ZRANK z b => 1
        ZREVRANK z b WITHSCORE => [1 2]
        ZRANK z none => nil
        ZCARD z => 3
        ZCOUNT z (2 +inf => 1
        ZCOUNT z -inf 2 => 2
        ZCOUNT z 5 1 => 0
        ZRANGE z (2 3 BYSCORE => ["c"]
        ZRANGE z 3 -inf BYSCORE REV LIMIT 1 1 => ["b"]
        ZREVRANGEBYSCORE z +inf 2 WITHSCORES => {"c": 3, "b": 2}
        ZREVRANGE z 0 0 => ["c"]
        ZREVRANGE z 1 -1 => ["b" "a"]
        ZRANGEBYSCORE z 0 x => ERR min or max is not a float
        ZRANGE z 0 1 LIMIT 0 1 => ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX
        ZRANGESTORE to z 0 1 => 2
        ZRANGE to 0 -1 => ["a" "b"]
        ZPOPMIN z => ["a" -inf]
        ZPOPMAX z 5 => {"c": 3, "b": 2}
        ZPOPMAX z => []
        EXISTS z => 0
        ZADD l 0 a 0 b 0 c 0 d => 4
        ZRANGEBYLEX l [b (d => ["b" "c"]
        ZREVRANGEBYLEX l + (b LIMIT 0 1 => ["d"]
        ZRANGE l + - BYLEX => []
        ZRANGE l - + BYLEX LIMIT 1 -1 => ["b" "c" "d"]
        ZLEXCOUNT l - [c => 3
        ZRANGEBYLEX l a b => ERR min or max not valid string range item
        ZREMRANGEBYLEX l - (b => 1
        ZREMRANGEBYRANK l -1 -1 => 1
        ZREMRANGEBYSCORE l 1 2 => 0
        ZREM l b x => 1
        ZRANGE l 0 -1 => ["c"]
        ZSCAN l 0 => ["0" ["c" "0"]]
        "#,
    );
}

#[test]
fn sorted_sets_combine_with_weights() {
    check_transcript(
        r#"
        ZADD a 1 x 2 y => 2
        ZADD b 10 y 20 z => 2
        SADD s y => 1
        ZUNION 2 a b WITHSCORES => {"x": 1, "y": 12, "z": 20}
        ZUNION 2 a b WEIGHTS 2 1 AGGREGATE MAX WITHSCORES => {"x": 2, "y": 10, "z": 20}
        ZINTER 3 a b s WITHSCORES => {"y": 13}
        ZINTER 2 a b => ["y"]
        ZDIFF 2 a b => ["x"]
        ZDIFF 2 a b WEIGHTS 1 1 => ERR syntax error
        ZINTERCARD 2 a b => 1
        ZUNIONSTORE to 2 a b AGGREGATE MIN => 3
        ZRANGE to 0 -1 WITHSCORES => {"x": 1, "y": 2, "z": 20}
        ZINTERSTORE to 2 a none => 0
        EXISTS to => 0
        ZUNIONSTORE to 0 a => ERR at least 1 input key is needed for 'zunionstore' command
        ZUNION 3 a b => ERR syntax error
        ZMPOP 2 none b MAX COUNT 5 => ["b" [["z" 20] ["y" 10]]]
        ZMPOP 1 none MIN => nil
        ZMPOP 1 a MIN COUNT 0 => ERR count should be greater than 0
        SINTER a s => WRONGTYPE Operation against a key holding the wrong kind of value
        "#,
    );
}

#[test]
fn list_commands_follow_redis() {
    check_transcript(
        r#"
        RPUSHX l a => 0
        RPUSH l a b c => 3
        LPUSH l x y => 5
        LRANGE l 0 -1 => ["y" "x" "a" "b" "c"]
        LRANGE l -2 100 => ["b" "c"]
        LRANGE l 3 1 => []
        LRANGE none 0 -1 => []
        LLEN l => 5
        LINDEX l -1 => "c"
        LINDEX l 5 => nil
        LSET l 0 z => OK
        LSET l 9 z => ERR index out of range
        LSET none 0 z => ERR no such key
        LINSERT l BEFORE a new => 6
        LINSERT l AFTER none new => -1
        LINSERT none AFTER a new => 0
        LPOP l => "z"
        RPOP l 2 => ["c" "b"]
        LPOP none => nil
        LPOP none 2 => nil
        LPOP l 0 => []
        LRANGE l 0 -1 => ["x" "new" "a"]
        LMOVE l m LEFT RIGHT => "x"
        RPOPLPUSH l m => "a"
        LRANGE m 0 -1 => ["a" "x"]
        RPOPLPUSH m m => "x"
        LRANGE m 0 -1 => ["x" "a"]
        LMPOP 2 none m LEFT COUNT 9 => ["m" ["x" "a"]]
        EXISTS m => 0
        RPUSH r 1 2 1 2 1 => 5
        LPOS r 1 => 0
        LPOS r 1 RANK -1 => 4
        LPOS r 1 RANK 2 COUNT 0 => [2 4]
        LPOS r 1 COUNT 0 MAXLEN 3 => [0 2]
        LPOS r 9 => nil
        LPOS r 9 COUNT 1 => []
        LREM r -2 1 => 2
        LRANGE r 0 -1 => ["1" "2" "2"]
        LREM r 0 2 => 2
        LTRIM r 1 -1 => OK
        EXISTS r => 0
        "#,
    );
}

#[test]
fn wrong_type_is_refused_and_row_unchanged() {
    let wrong = "WRONGTYPE Operation against a key holding the wrong kind of value";
    let mut lines = String::from("SET s 1 => OK\nHSET h f 1 => 1\nSADD set m => 1\nZADD z 1 m => 1\nRPUSH l i => 1\n");
    for line in [
        "HGET s f",
        "SADD h x",
        "LPUSH z x",
        "ZADD l 1 x",
        "HSET set f 1",
        "GET h",
        "APPEND l x",
        "INCR set",
        "STRLEN z",
        "GETRANGE h 0 1",
        "SETRANGE h 0 x",
        "GETDEL l",
        "GETEX l PX 5",
        "SET h 1 GET",
        "GETSET h 1",
        "INCRBYFLOAT z 1",
        "SMOVE set h m",
        "LMOVE l h LEFT LEFT",
        "SUNION set z",
        "ZUNION 2 z l",
        "HGETALL s",
    ] {
        lines.push_str(&format!("{line} => {wrong}\n"));
    }
    lines.push_str(
        r#"
        MGET s h => ["1" nil]
        TYPE h => hash
        TYPE set => set
        TYPE z => zset
        TYPE l => list
        TYPE s => string
        HGETALL h => {"f": "1"}
        LRANGE l 0 -1 => ["i"]
        EXPIRE h 100 => 1
        HSET h g 2 => 1
        TTL h => 100
        RENAME h k => OK
        HLEN k => 2
        COPY k c => 1
        HDEL c f => 1
        HLEN k => 2
        SET k 1 => OK
        TTL k => -1
        SMOVE none s x => 0
        "#,
    );
    check_transcript(&lines);
}

fn run(rows: &mut RowSet, line: &str) -> Reply {
    rows.run(&parsed(line).unwrap().unwrap())
}

#[test]
fn range_by_member_allows_ascending_scores() {
    check_transcript(
        r#"
        ZADD z 1 a 2 b 3 c 4 d => 4
        ZRANGE z [b [c BYLEX => ["b" "c"]
        ZLEXCOUNT z (a + => 3
        ZLEXCOUNT none [a [b => 0
        "#,
    );
}

#[test]
fn large_flat_collection_is_converted_by_its_next_write() {
    let key = "l".into();
    let mut source = RowSet::default();
    run(&mut source, &format!("RPUSH l {}", "x".repeat(FLAT_BYTES_MAX * 2)));
    let flat = source.export(&key).unwrap().unwrap().value;
    assert!(tree_in(&flat).is_none());

    let mut rows = RowSet::default();
    rows.replace(&key, flat); // as release 0.2.0 has stored it
    run(&mut rows, "RPUSH l y");
    rows.write_back_all();
    assert!(tree_in(&rows.row(&key).unwrap().value).is_some());
    assert_eq!(run(&mut rows, "LLEN l"), Reply::Int(2));
}

#[test]
fn merge_into_a_large_collection_writes_few_pages() {
    let words = |numbers: std::ops::Range<usize>, score: &str| -> String {
        numbers.map(|number| format!("{score} member{number:030}")).collect()
    };
    for (add, score, union, read) in [
        ("ZADD", " 2", "ZUNIONSTORE # 3 new all new WEIGHTS 3 1 0.5", "ZRANGE # 0 -1 WITHSCORES"),
        ("SADD", "", "SUNIONSTORE # new all", "SORT # ALPHA"),
    ] {
        let mut rows = RowSet::default();
        rows.capacity = Capacity::Large;
        run(&mut rows, &format!("{add} all{}", words(0..10_000, score)));
        run(&mut rows, &format!("{add} new{}", words(9_998..10_002, score)));
        run(&mut rows, "EXPIRE all 100");
        let written_pages = |rows: &mut RowSet| {
            rows.write_back_all();
            rows.pages.take_writes().len()
        };
        written_pages(&mut rows);
        let [copied, merged] = ["other", "all"].map(|target| {
            assert_eq!(run(&mut rows, &union.replace('#', target)), Reply::Int(10_002));
            (written_pages(&mut rows), run(&mut rows, &read.replace('#', target)))
        });
        assert!(copied.0 > 100 && merged.0 < 20, "{union}: {} and {} pages", copied.0, merged.0);
        assert!(copied.1 == merged.1, "{union}");
        assert_eq!(run(&mut rows, "TTL all"), Reply::Int(-1));
    }
}

#[test]
fn scan_of_a_large_collection_returns_each_item_once() {
    let names = |prefix: &str| (0..2_000).map(|n| format!("{prefix}name{n}")).collect::<Vec<_>>().join(" ");
    for (fill, scan, step) in [("SADD k", "SSCAN", 1), ("HSET k", "HSCAN", 2), ("ZADD k", "ZSCAN", 2)] {
        let mut rows = RowSet::default();
        let items = if scan == "HSCAN" {
            names("").replace(' ', " 1 ") + " 1"
        } else {
            names(if step == 2 { "1 " } else { "" })
        };
        run(&mut rows, &format!("{fill} {items}"));
        rows.write_back_all();
        let (mut cursor, mut found, mut calls) = ("0".to_owned(), Vec::new(), 0);
        while cursor != "0" || calls == 0 {
            let Reply::Array(reply) = run(&mut rows, &format!("{scan} k {cursor} COUNT 300")) else { panic!("{scan}") };
            let [next, Reply::Array(items)] = &reply[..] else { panic!("{reply:?}") };
            found.extend(items.iter().step_by(step).map(shown));
            (cursor, calls) = (shown(next).replace('"', ""), calls + 1);
        }
        let count = found.len();
        found.sort_unstable();
        found.dedup();
        assert_eq!((count, found.len(), calls), (2_000, 2_000, 7), "{scan}");
    }
}

#[test]
fn random_indexes_repeat_only_for_negative_counts() {
    for length in 1..20 {
        for count in 0..25 {
            let mut chosen = random_indexes(length, count, 7).unwrap();
            assert_eq!(chosen.len(), length.min(count as usize));
            chosen.sort_unstable();
            chosen.dedup();
            assert_eq!(chosen.len(), length.min(count as usize));
            assert_eq!(random_indexes(length, -count, 7).unwrap().len(), count as usize);
        }
    }
    assert_eq!(random_indexes(0, -5, 7), Ok(vec![]));
    assert!(random_indexes(1, i64::MIN, 7).is_err());
}

/// Returns a reply as text. The order of hashes and sets depends on their form, so their items are sorted.
fn unordered(reply: &Reply) -> String {
    let mut parts: Vec<String> = match reply {
        Reply::Set(all) => all.iter().map(shown).collect(),
        Reply::Map(all) => all.iter().map(|(name, value)| shown(name) + &shown(value)).collect(),
        reply => vec![shown(reply)],
    };
    parts.sort_unstable();
    parts.join(" ")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Collections that are stored after each command, flat or in pages, have the same replies as collections that stay decoded.
    #[test]
    fn stored_collections_behave_like_decoded_ones(lines in prop::collection::vec(line(), 1..60), is_large: bool) {
        let (mut decoded, mut stored) = (RowSet::default(), RowSet::default());
        let fill = ["HSET h @ 1", "SADD s @", "SADD t @", "ZADD z 2 @", "ZADD x 0 @", "RPUSH l @"];
        let fill = fill.iter().flat_map(|form| (0..5).map(|n| form.replace('@', &n.to_string().repeat(2_000))));
        for line in fill.filter(|_| is_large).chain(lines) {
            let reply = run(&mut stored, &line);
            stored.write_back_all();
            prop_assert_eq!(unordered(&run(&mut decoded, &line)), unordered(&reply), "{}", line);
        }
    }
}

fn line() -> impl Strategy<Value = String> {
    let forms = [
        "HSET h # 1",
        "HDEL h #",
        "HGETALL h",
        "HINCRBY h # 2",
        "SADD s #",
        "SREM s #",
        "SMEMBERS s",
        "SMOVE s t #",
        "SUNIONSTORE t s t",
        "ZADD z # #",
        "ZINCRBY z 1 #",
        "ZREM z #",
        "ZRANGE z 0 -1 WITHSCORES",
        "ZPOPMAX z",
        "ZRANK z #",
        "RPUSH l #",
        "LPUSH l #",
        "LPOP l",
        "LMOVE l m RIGHT LEFT",
        "LREM l 1 #",
        "LRANGE m 0 -1",
        "DEL h",
        "RENAME l m",
        "COPY z x REPLACE",
        "SINTER s t",
        "ZREMRANGEBYRANK z 1 #",
        "LTRIM l # -2",
        "LPOS l # RANK -1",
        "SET s #",
        "EXISTS h s z l",
        "ZUNIONSTORE z 2 z s",
        "HGET h #",
        "HEXISTS h #",
        "HSTRLEN h #",
        "HLEN h",
        "SISMEMBER s #",
        "SCARD s",
        "ZSCORE z #",
        "ZREVRANK z # WITHSCORE",
        "ZCARD z",
        "ZCOUNT z (1 #",
        "ZREVRANGE z 0 #",
        "ZRANGE z # 1 BYSCORE REV LIMIT 1 2",
        "ZADD x 0 #",
        "ZRANGEBYLEX x [1 (#",
        "LLEN l",
        "LINDEX l #",
        "LRANGE l -2 -1",
        "LRANGE l 1 #",
    ];
    (prop::sample::select(forms.to_vec()), 0..6_u8).prop_map(|(form, item)| form.replace('#', &item.to_string()))
}

#[test]
fn scan_respects_count_from_the_sizes_of_redis() {
    let long = format!("n# {}", "v".repeat(65));
    for (fill, item, whole_max) in
        [("SADD", "n#", 128), ("SADD", "#", 512), ("ZADD", "1 n#", 128), ("HSET", "n# 1", 512), ("HSET", &long, 10)]
    {
        for length in [whole_max, whole_max + 1] {
            let mut rows = RowSet::default();
            let items = Vec::from_iter((0..length).map(|number| item.replace('#', &number.to_string())));
            run(&mut rows, &format!("{fill} k {}", items.join(" ")));
            rows.write_back_all();
            let mut pages = Vec::new();
            let mut cursor = "0".to_owned();
            while cursor != "0" || pages.is_empty() {
                let line = format!("{}SCAN k {cursor} COUNT 10", &fill[..1]);
                let Reply::Array(reply) = run(&mut rows, &line) else { panic!("{line}") };
                let [next, Reply::Array(found)] = &reply[..] else { panic!("{reply:?}") };
                pages.push(found.len() / item.split(' ').count());
                cursor = shown(next).replace('"', "");
            }
            assert_eq!(pages[0], if length == whole_max { length } else { 10 }, "{fill} {item}");
            assert_eq!(pages.iter().sum::<usize>(), length, "{fill} {item}");
        }
    }
}
