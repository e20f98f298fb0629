//! Imports of CSV files, dumps of etcd, and Redis.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts a thread, and panics on errors")]

use crate::backup::{run_json, run_refused, start};
use crate::redis::Redis;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

/// Returns all rows of a keyspace.
fn rows(cluster: &shkv_tests::Cluster, keyspace: &str) -> BTreeMap<String, String> {
    let output = cluster.command(&["range", "--keyspace", keyspace, "--output", "jsonl"]).output().unwrap();
    let lines = String::from_utf8(output.stdout).unwrap();
    let row = |line: &str| -> (String, String) {
        let row: serde_json::Value = serde_json::from_str(line).unwrap();
        (row["key"].as_str().unwrap().into(), row["value"].as_str().unwrap().into())
    };
    lines.lines().map(row).collect()
}

fn to_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn csv_files_of_common_programs_load() {
    let (data, cluster) = start(&["--nodes", "1"]);
    let path = data.path().join("table.csv");
    let path = path.to_str().unwrap();
    let utf16 = |text: &str| -> Vec<u8> {
        [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
    };
    let ana = r#"{"City":"Graz, Austria","name":"Ana \"A\""}"#;
    let tables: [(Vec<u8>, &[&str]); 6] = [
        (b"id,name,City\n007,\"Ana \"\"A\"\"\",\"Graz, Austria\"\n\n8,Bo,\"two\nlines\"\n".to_vec(), &["--key", "id"]),
        (
            "\u{feff}id;name;City\r\n007;\"Ana \"\"A\"\"\";Graz, Austria\r\n8;Bo;\"two\nlines\"\r\n".into(),
            &["--key", "ID"],
        ),
        (
            b"sep=;\r\nid;name;City\r\n007;\"Ana \"\"A\"\"\";Graz, Austria\r\n8;Bo;\"two\nlines\"".to_vec(),
            &["--key", "1"],
        ),
        (
            utf16("id\tname\tCity\r\n007\t\"Ana \"\"A\"\"\"\tGraz, Austria\r\n8\tBo\t\"two\nlines\"\r\n"),
            &["--key", "id"],
        ),
        (
            b"name|id|City\n\"Ana \"\"A\"\"\"|007|Graz, Austria\nBo|8|\"two\nlines\"\n".to_vec(),
            &["--key", "id", "--delimiter", "|"],
        ),
        (b"City,id,name\r\"Graz, Austria\",007,\"Ana \"\"A\"\"\"\r\"two\nlines\",8,Bo\r".to_vec(), &["--key", "id"]),
    ];
    for (at, (table, flags)) in tables.iter().enumerate() {
        let name = format!("t{at}");
        run_json(&cluster, &["keyspace", "create", &name]);
        std::fs::write(path, table).unwrap();
        assert_eq!(
            run_json(&cluster, &[&["load", path, "--keyspace", &name], *flags].concat())["rows"],
            2,
            "table {at}"
        );
        let bo = r#"{"City":"two\nlines","name":"Bo"}"#;
        assert_eq!(rows(&cluster, &name), to_map(&[("007", ana), ("8", bo)]), "table {at}");
    }
    run_json(&cluster, &["keyspace", "create", "plain"]);
    std::fs::write(path, "a,1\nb,\"2,5\"\n").unwrap();
    let flags = ["load", path, "--keyspace", "plain", "--key", "1", "--value", "2", "--no-header"];
    run_json(&cluster, &flags);
    assert_eq!(rows(&cluster, "plain"), to_map(&[("a", "1"), ("b", "2,5")]));

    std::fs::write(path, "a title that is longer than what is read at first;name\nc;Cy\n").unwrap();
    run_json(&cluster, &["load", path, "--keyspace", "plain", "--key", "1", "--value", "name"]);
    assert_eq!(rows(&cluster, "plain")["c"], "Cy");

    let wrong = [
        ("id,name\n1,Ana\n", "nr", "there is no column \"nr\"; separated by ',' there are: id, name"),
        ("id,name\n1,Ana\n\n2,\"B\no\"\n3,Cy,4\n", "id", "line 6: it has 3 columns, and the first line 2; the 2 rows"),
        ("id,name\n1,Ana\n,Bo\n", "id", "line 3: the key is empty"),
        ("id,name\r\n1,Ana\r\n,Bo\r\n", "id", "line 3: the key is empty"),
        ("id,id,name\n1,2,Ana\n", "id", "several columns"),
    ];
    for (table, key, expected) in wrong {
        std::fs::write(path, table).unwrap();
        let error = run_refused(&cluster, &["load", path, "--key", key]);
        assert!(error.contains(expected), "{table:?}: {error}");
    }
    std::fs::write(path, b"id,name\n1,M\xfcller\n").unwrap();
    assert!(run_refused(&cluster, &["load", path, "--key", "id"]).contains("iconv"));
    std::fs::write(path, "id,name\n1,Ana\n").unwrap();
    assert!(run_refused(&cluster, &["load", path]).contains("--key COLUMN"));

    // A load that stopped at an error resumes after the loaded rows.
    std::fs::write(path, "id,name\n1,Ana\n2,\n3\n").unwrap();
    assert!(run_refused(&cluster, &["load", path, "--key", "id"]).contains("--resume"));
    std::fs::write(path, "id,name\n1,Ana\n2,\n3,Cy\n").unwrap();
    assert_eq!(run_json(&cluster, &["load", path, "--key", "id", "--resume"])["rows"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_dump_is_loaded() {
    let (data, cluster) = start(&["--nodes", "1"]);
    let path = data.path().join("etcd.json");
    let path = path.to_str().unwrap();
    // Output of etcdctl 3.5, which omits empty values and missing leases.
    let dump = r#"{"header":{"cluster_id":14841639068965178418,"revision":4,"raft_term":2},"kvs":[{"key":"Zm9v","create_revision":2,"mod_revision":2,"version":1,"value":"YmFy"},{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1},{"key":"bGVhc2Vk","create_revision":4,"mod_revision":4,"version":1,"value":"MQ==","lease":7587869134985498118}],"count":3}"#;
    for text in
        [format!("{dump}\n"), format!("{{\n  {}", &dump[1..]), dump.replace(":{", ": {\n").replace(",{", ",\r\n{")]
    {
        std::fs::write(path, text).unwrap();
        let output = cluster.command(&["import", path]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && error.contains("1 rows had a lease"), "{error}");
        assert_eq!(rows(&cluster, "default"), to_map(&[("foo", "bar"), ("empty", ""), ("leased", "1")]));
    }
    std::fs::write(path, &dump[..dump.len() - 20]).unwrap();
    assert!(run_refused(&cluster, &["load", path]).contains("the dump of etcd is incomplete"));
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_rows_keep_expiry() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    let client = cluster.client().await;
    client.put("session/7", "ada").ttl(Duration::from_secs(600)).await.unwrap();
    client.put("session/8", vec![b'x'; 100_000]).ttl(Duration::from_secs(600)).await.unwrap();
    client.put("stays", "1").await.unwrap();
    let dump = cluster.command(&["range", "--output", "jsonl"]).output().unwrap().stdout;
    let path = data.path().join("dump");
    std::fs::write(&path, [&dump[..], br#"{"key":"lock","value":"me","ttl":"10m"}"#].concat()).unwrap();
    client.delete_range(..).await.unwrap();
    assert_eq!(run_json(&cluster, &["load", path.to_str().unwrap()])["rows"], 4);
    for key in ["session/7", "session/8", "lock"] {
        let ttl = client.get(key).with_expiry().await.unwrap().unwrap().expiry.unwrap().left;
        assert!(ttl > Duration::from_secs(300) && ttl <= Duration::from_secs(600), "{key}: {ttl:?}");
    }
    assert!(client.get("stays").with_expiry().await.unwrap().unwrap().expiry.is_none());
}

/// The reply to `XINFO STREAM FULL` with the fields of Redis 6 that an import needs. A space stands for the end of a line.
const STREAM_INFO: &str = "*6 $17 last-generated-id $3 3-0 $7 entries *2 *2 $3 1-0 *2 $1 f $1 a *2 $3 2-0 *2 $1 f $1 b $6 groups *1 *8 $4 \
    name $1 g $17 last-delivered-id $3 1-0 $7 pending *1 *4 $3 1-0 $3 ana :5 :1 $9 consumers *1 *4 $4 name $3 ana \
    $9 seen-time :5 ";
/// Length of a list that is too large for one row.
const LONG_ITEMS: usize = 1_100;

fn long_item() -> String {
    "x".repeat(1_000)
}

/// Responds like a Redis server with a few rows. Two keys change right after their values are read: `renewed` is written again without an
/// expiry, and `expired` expires.
fn serve_redis_mock(mut stream: TcpStream) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
    let list = |all: &[&str]| format!("*{}\r\n{}", all.len(), all.iter().map(|text| bulk(text)).collect::<String>());
    let mut is_renewed = false;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let mut args = Vec::new();
        for _ in 0..line.trim()[1..].parse::<usize>().unwrap() {
            line.clear();
            reader.read_line(&mut line)?;
            let mut word = vec![0; line.trim()[1..].parse::<usize>().unwrap() + 2];
            reader.read_exact(&mut word)?;
            args.push(String::from_utf8_lossy(&word[..word.len() - 2]).into_owned());
        }
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let answer = match args[..] {
            ["SCAN", "0", ..] => {
                format!("*2\r\n{}{}", bulk("17"), list(&["text", "hash", "gone", "big", "renewed", "expired"]))
            }
            ["SCAN", ..] => format!("*2\r\n{}{}", bulk("0"), list(&["set", "zset", "list", "stream", "text", "long"])),
            ["TYPE", "text" | "big" | "renewed" | "expired"] => "+string\r\n".into(),
            ["TYPE", "long"] => "+list\r\n".into(),
            ["TYPE", "gone"] => "+none\r\n".into(),
            ["TYPE", key] => format!("+{key}\r\n"),
            ["PTTL", "text"] => ":3600000\r\n".into(),
            ["PTTL", "renewed"] if !is_renewed => ":1\r\n".into(),
            ["PTTL", "expired"] => ":-2\r\n".into(),
            ["PTTL", _] => ":-1\r\n".into(),
            ["GET", "big"] => bulk(&"x".repeat(17 << 20)),
            ["GET", _] => bulk("a\r\nb"),
            ["HGETALL", _] => list(&["name", "Ana", "city", "Graz"]),
            ["HPTTL" | "FUNCTION", ..] => "-ERR unknown command\r\n".into(),
            ["SMEMBERS", _] => list(&["b", "a"]),
            ["ZRANGE", ..] => list(&["low", "1.5", "high", "2"]),
            ["LRANGE", "long", ..] => list(&vec![&long_item()[..]; LONG_ITEMS]),
            ["LRANGE", ..] => list(&["2", "1", "2"]),
            ["XINFO", ..] => STREAM_INFO.replace(' ', "\r\n"),
            ["EXISTS", "gone"] => ":0\r\n".into(),
            ["EXISTS", _] => ":1\r\n".into(),
            _ => "+OK\r\n".into(),
        };
        is_renewed |= args[..] == ["GET", "renewed"];
        stream.write_all(answer.as_bytes())?;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_import_keeps_expiries() {
    let (_data, cluster) = start(&["--nodes", "1", "--redis", "127.0.0.1:0"]);
    let redis = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("redis://{}/0", redis.local_addr().unwrap());
    std::thread::spawn(move || redis.incoming().for_each(|stream| drop(serve_redis_mock(stream.unwrap()))));
    let error = run_refused(&cluster, &["import", "--json", &address]);
    assert!(error.contains("left out \"stream\": its type is stream"), "{error}");
    assert!(
        error.contains("left out \"big\": a string of 17.0 MiB") && error.contains("2 rows were left out"),
        "{error}"
    );
    let long = serde_json::to_string(&vec![long_item(); LONG_ITEMS]).unwrap();
    let expected = [
        ("long", &long[..]),
        ("text", "a\r\nb"),
        ("renewed", "a\r\nb"),
        ("hash", r#"{"city":"Graz","name":"Ana"}"#),
        ("set", r#"["a","b"]"#),
        ("zset", r#"[["low","1.5"],["high","2"]]"#),
        ("list", r#"["2","1","2"]"#),
    ];
    assert_eq!(rows(&cluster, "default"), to_map(&expected));
    // Without `--json`, Redis clients can read all imported values.
    assert!(run_refused(&cluster, &["import", &address]).contains("all others are loaded"));
    Redis::connect(&cluster).check_replies(
        r#"
        GET text => "a\r\nb"
        HGETALL hash => ["name" "Ana" "city" "Graz"]
        SMEMBERS set => ["b" "a"]
        ZRANGE zset 0 -1 WITHSCORES => ["low" "1.5" "high" "2"]
        LRANGE list 0 -1 => ["2" "1" "2"]
        LLEN long => 1100
        XPENDING stream g => [1 "1-0" "1-0" [["ana" "1"]]]
        XREADGROUP GROUP g ana STREAMS stream 0 => [["stream" [["1-0" ["f" "a"]]]]]
        XREADGROUP GROUP g ana STREAMS stream > => [["stream" [["2-0" ["f" "b"]]]]]
        XADD stream 3-* f c => "3-1"
        "#,
    );
    assert_eq!(Redis::connect(&cluster).command_line("RPOP long"), format!("\"{}\"", long_item()));
    let ttl = run_json(&cluster, &["get", "--ttl", "text"])["expires_in_ms"].as_u64().unwrap();
    assert!((3_500_000..=3_600_000).contains(&ttl), "{ttl}");
    let error = run_refused(&cluster, &["import", "redis://:geheim@127.0.0.1:1"]);
    assert!(error.contains("Redis: ") && !error.contains("geheim"), "{error}");
    assert!(run_refused(&cluster, &["load", "rediss://127.0.0.1:1"]).contains("without TLS"));
    assert!(!Path::new("redis:").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_import_through_a_node_keeps_a_stream() {
    let [(_from, source), (_to, target)] = [(); 2].map(|()| start(&["--nodes", "1", "--redis", "127.0.0.1:0"]));
    let address = format!("redis://{}", source.ready()["redis"].as_str().unwrap());
    Redis::connect(&source).check_replies(r#"XADD events 1-0 f a => "1-0""#);
    let nodes = run_json(&target, &["nodes"]);
    run_json(&target, &["--addr", nodes["nodes"][0]["addr"].as_str().unwrap(), "import", &address]);
    Redis::connect(&target).check_replies(r#"XRANGE events - + => [["1-0" ["f" "a"]]]"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_import_keeps_expiries_of_fields() {
    let [(_from, source), (_to, target)] = [(); 2].map(|()| start(&["--nodes", "1", "--redis", "127.0.0.1:0"]));
    let address = format!("redis://{}", source.ready()["redis"].as_str().unwrap());
    let fields: Vec<String> = (0..12_000).map(|number| format!("{number} v")).collect();
    Redis::connect(&source).check_replies(&format!(
        "HSET large {} => 12000
        HEXPIRE large 1000 FIELDS 1 7 => [1]
        HSETEX small EX 1000 FIELDS 1 a 1 => 1
        HSET plain a 1 => 1",
        fields.join(" ")
    ));
    let error = run_refused(&target, &["import", "--json", &address]);
    assert!(error.contains("left out \"small\": it has expiring fields") && error.contains("2 rows were"), "{error}");
    run_json(&target, &["import", &address]);
    Redis::connect(&target).check_replies(
        r#"
        HLEN large => 12000
        HEXPIRE large 900 GT FIELDS 1 7 => [0]
        HEXPIRE large 1000 GT FIELDS 2 7 8 => [1 0]
        HGETALL small => ["a" "1"]
        TTL small => -1
        HTTL plain FIELDS 1 a => [-1]
        "#,
    );
    let ttl = run_json(&target, &["get", "--ttl", "small"])["expires_in_ms"].as_u64().unwrap();
    assert!((900_000..=1_000_000).contains(&ttl), "{ttl}");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_import_copies_libraries_of_functions() {
    let [(_from, source), (_to, target)] = [(); 2].map(|()| start(&["--nodes", "1", "--redis", "127.0.0.1:0"]));
    let load = |redis: &mut Redis, library: &str, function: &str, result: u32| {
        let code =
            format!("#!lua name={library}\nredis.register_function('{function}', function() return {result} end)");
        assert_eq!(redis.command(&["FUNCTION", "LOAD", "REPLACE", &code]), format!("{library:?}"));
    };
    let (mut from, mut to) = (Redis::connect(&source), Redis::connect(&target));
    let address = format!("redis://{}", source.ready()["redis"].as_str().unwrap());
    load(&mut from, "first", "one", 1);
    assert_eq!(run_json(&target, &["import", &address])["libraries"], 1);
    to.check_replies("FCALL one 0 => 1");
    load(&mut to, "own", "taken", 5);

    load(&mut from, "first", "one", 2);
    load(&mut from, "second", "taken", 3);
    assert_eq!(run_json(&target, &["import", "--if-absent", &address])["libraries"], 0);
    let warnings = String::from_utf8(crate::backup::run(&target, &["import", &address]).stderr).unwrap();
    assert!(warnings.contains("\"second\" is not copied") && warnings.contains("already exists"), "{warnings}");
    to.check_replies("FCALL one 0 => 2\nFCALL taken 0 => 5");
}
