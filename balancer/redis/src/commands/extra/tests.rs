//! Transcripts with the replies of Valkey, except for the limits.

use super::geohash::{Point, Shape};
use super::*;
use crate::commands::command::Command;
use crate::commands::evaluate::tests::{check_transcript, shown};
use proptest::prelude::*;

fn run(rows: &mut RowSet, name: &str, words: &[&[u8]]) -> Reply {
    let words: Vec<Bytes> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
    Command::parse(name, &words).map_or_else(|error| error, |command| rows.run(&command.unwrap()))
}

#[test]
fn commands_are_sorted_and_in_the_table() {
    assert!(COMMANDS.is_sorted_by_key(|command| command.0));
    assert!(COMMANDS.iter().all(|command| table::arity(command.0).is_some()));
}

#[test]
fn bitmap_commands_follow_redis() {
    check_transcript(
        r#"
        SETBIT b 7 1 => 0
        SETBIT b 7 1 => 1
        SETBIT b 17 0 => 0
        GET b => "\x01\x00\x00"
        GETBIT b 4294967295 => 0
        SETBIT b 134217728 1 => ERR bit offset is not an integer or out of range; a string has at most 16777216 bytes
        SETBIT b 1 2 => ERR bit is not an integer or out of range
        SET a foobar => OK
        BITCOUNT a => 26
        BITCOUNT a 1 1 => 6
        BITCOUNT a 5 30 BIT => 17
        BITPOS a 1 2 => 17
        BITPOS a 0 1 2 BIT => -1
        BITPOS none 0 => 0
        BITOP AND c a b => 6
        GET c => "\x00\x00\x00\x00\x00\x00"
        BITOP NOT c c => 6
        BITPOS c 0 => 48
        BITOP OR c none => 0
        EXISTS c => 0
        BITFIELD f SET i8 #1 -100 INCRBY i8 8 -100 OVERFLOW SAT INCRBY u2 0 9 OVERFLOW FAIL INCRBY u2 0 1 => [0 56 3 nil]
        BITFIELD_RO f GET i64 0 GET u4 999 => [-4595923419731591168 0]
        BITFIELD_RO f SET u1 0 0 => ERR BITFIELD_RO only supports the GET subcommand
        "#,
    );
}

#[test]
fn hyperloglog_has_the_format_of_redis() {
    let mut rows = check_transcript(
        r#"
        PFADD p a b c => 1
        PFADD p a => 0
        GET p => "HYLL\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x80`\xf3\x80P\xb1\x84K\xfb\x80BZ"
        PFADD q c d => 1
        PFCOUNT p q none => 4
        PFMERGE q p => OK
        PFCOUNT q => 4
        APPEND q x => 31
        PFCOUNT q => INVALIDOBJ Corrupted HLL object detected
        SET q HYLL => OK
        PFADD q a => WRONGTYPE Key is not a valid HyperLogLog string value.
        "#,
    );
    let elements: Vec<String> = (0..20_000).map(|number| format!("element {number}")).collect();
    let words: Vec<&[u8]> = [&b"d"[..]].into_iter().chain(elements.iter().map(String::as_bytes)).collect();
    run(&mut rows, "PFADD", &words);
    assert_eq!(run(&mut rows, "STRLEN", &[b"d"]), Reply::Int(12_304));
    assert_eq!(run(&mut rows, "PFCOUNT", &[b"d"]), Reply::Int(19_988));
    assert_eq!(run(&mut rows, "PFCOUNT", &[&b"d"[..]; 1_000]), Reply::Int(19_988), "a repeated key is no more work");
}

#[test]
fn geospatial_commands_follow_redis() {
    check_transcript(
        r#"
        GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania => 2
        GEOADD g NX CH 0 0 Palermo => 0
        GEOADD g 0 86 North => ERR invalid longitude,latitude pair 0.000000,86.000000
        ZSCORE g Palermo => 3479099956230698
        GEODIST g Palermo Catania km => "166.2742"
        GEOHASH g Palermo none => ["sqc8b49rny0" nil]
        GEOPOS g Palermo => [[13.361389338970184 38.1155563954963]]
        GEORADIUS g 15 37 200 km WITHDIST DESC => [["Palermo" "190.4424"] ["Catania" "56.4413"]]
        GEOSEARCH g FROMLONLAT 15 37 BYBOX 400 400 km COUNT 1 => ["Catania"]
        GEOSEARCHSTORE near g FROMMEMBER Palermo BYRADIUS 1 m STOREDIST => 1
        ZRANGE near 0 -1 WITHSCORES => {"Palermo": 0}
        GEORADIUSBYMEMBER g none 1 m => ERR could not decode requested zset member
        GEORADIUS_RO g 15 37 200 km STORE near => ERR syntax error
        "#,
    );
}

#[test]
fn sort_and_lcs_follow_redis() {
    check_transcript(
        r#"
        RPUSH l 10 2 1 => 3
        SORT l => ["1" "2" "10"]
        SORT_RO l ALPHA DESC LIMIT 0 2 => ["2" "10"]
        MSET w1 3 w2 -1 => OK
        HSET h2 name two => 1
        SORT l BY w* GET # GET h*->name => ["2" "two" "10" nil "1" nil]
        SORT l BY nosort GET w* STORE out => 3
        LRANGE out 0 -1 => ["" "-1" "3"]
        RPUSH l x => 4
        SORT l => ERR One or more scores can't be converted into double
        MSET a ohmytext b mynewtext => OK
        LCS a b => "mytext"
        LCS a b IDX MINMATCHLEN 4 WITHMATCHLEN => {"matches": [[[4 7] [5 8] 4]], "len": 6}
        SETRANGE a 5999 x => 6000
        LCS a a LEN => ERR the product of the strings' lengths is 36012001; the limit is 33554432
        OBJECT ENCODING l => "listpack"
        OBJECT FREQ none => nil
        "#,
    );
}

#[test]
fn restore_accepts_only_an_intact_dump() {
    let mut rows = check_transcript("RPUSH l a b => 2");
    let Reply::Bulk(payload) = run(&mut rows, "DUMP", &[b"l"]) else { panic!("no payload") };
    assert_eq!(&payload[..14], b"shkv\x04\x01a\x01bshkv\x02");
    run(&mut rows, "SET", &[b"saved", &payload]);
    assert_eq!(run(&mut rows, "GET", &[b"saved"]), Reply::Bulk(payload.clone()));
    let list = b"\xffshkv\x04\x01a\x01b";
    let released = [&list[..], b"shkv\x01", &shkv_proto::hashing::key_hash(list).to_be_bytes()].concat();
    assert_eq!(run(&mut rows, "RESTORE", &[b"old", b"0", &released]), Reply::OK);
    assert_eq!(shown(&run(&mut rows, "LRANGE", &[b"old", b"0", b"-1"])), r#"["a" "b"]"#);
    let mut restore = |payload: &[u8]| shown(&run(&mut rows, "RESTORE", &[b"copy", b"500", payload]));
    assert_eq!(restore(&payload[1..]), "ERR DUMP payload version or checksum are wrong");
    assert_eq!(restore(b""), "ERR DUMP payload version or checksum are wrong");
    assert!(restore(b"\x00\xc0\n\n\x00n\x9fWE\x0e\xaec\xbb").contains("format of Redis"));
    assert_eq!(restore(&payload), "OK");
    assert!(restore(&payload).starts_with("BUSYKEY"));
    assert_eq!(shown(&run(&mut rows, "LRANGE", &[b"copy", b"0", b"-1"])), r#"["a" "b"]"#);
    assert_eq!(run(&mut rows, "PTTL", &[b"copy"]), Reply::Int(500));
}

proptest! {
    #[test]
    fn searched_scores_include_each_point_of_the_area(
        (longitude, latitude) in (-180.0..=180.0, -85.0..=85.0),
        (east, north, scale, is_box) in (-1.0..1.0, -1.0..1.0, -6..3, any::<bool>()),
    ) {
        let center = Point { longitude, latitude };
        let degrees = |part: f64| part * 2.0 * 10_f64.powi(scale);
        let longitude = (longitude + degrees(east) + 180.0).rem_euclid(360.0) - 180.0;
        let score = Point { longitude, latitude: (latitude + degrees(north)).clamp(-85.05, 85.05) }.score();
        let point = Point::of(score);
        let corner = Point { latitude: point.latitude, ..center };
        let shape = match is_box {
            true => Shape::Box { width: 2.0 * corner.meters_to(point), height: 2.0 * corner.meters_to(center) },
            false => Shape::Circle { radius: center.meters_to(point) },
        };
        prop_assert!(shape.contains(center, point));
        prop_assert_eq!(shape.scores(center).iter().filter(|range| range.contains(&(score.number() as i64))).count(), 1);
    }
}
