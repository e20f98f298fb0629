//! Sends the same random commands to Valkey and to two balancers, and compares the replies. Collections grow and shrink across the size at
//! which they get pages, and are exported and loaded in between.
//!
//! `SHKV_DIFFERENTIAL_SEED` selects other commands.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::binaries::binary;
use crate::external_tools::{ToolProcess, installed};
use crate::redis::is_executed;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use shkv_tests::{Cluster, Server, TIMEOUT, free_port, wait_for_blocking};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

/// Number of rounds. Each ends with an export and a load.
const ROUNDS: usize = 8;
/// Number of commands in a round.
const ROUND_COMMANDS: usize = 400;
/// The first letters of the keys of hashes, lists, sets, streams and sorted sets. Each type has two keys.
const TYPES: [char; 5] = ['h', 'l', 's', 'x', 'z'];

/// Commands that add items, and those that remove them. A word in braces is replaced: see [`Generator::word`].
const GROWING: &[&str] = &[
    "HSET {h} {pairs}",
    "HSET {h} {name} {value}",
    "HSETEX h1 PXAT {time} FIELDS 2 {name} {value} {name} {value}",
    "RPUSH {l} {names}",
    "LPUSH {l} {names}",
    "LINSERT {l} BEFORE {name} {value}",
    "SADD {s} {names}",
    "SUNIONSTORE {s} {s} {s}",
    "ZADD {z} {scored}",
    "ZADD {z} GT CH {scored}",
    "ZUNIONSTORE {z} 2 {z} {z} AGGREGATE MAX",
    "XADD {x} {id} field {value} other {value}",
    "XADD {x} {id} {pairs}",
];
const SHRINKING: &[&str] = &[
    "HDEL {h} {names} {names} {names}",
    "LPOP {l} {count}",
    "RPOP {l} {count}",
    "LTRIM {l} {count} -{count}",
    "LREM {l} {index} {name}",
    "SREM {s} {names} {names} {names}",
    "SDIFFSTORE {s} {s} {s}",
    "SINTERSTORE {s} {s} {s}",
    "ZREM {z} {names} {names}",
    "ZPOPMIN {z} {count}",
    "ZPOPMAX {z} {count}",
    "ZREMRANGEBYSCORE {z} {score} {score}",
    "ZREMRANGEBYRANK {z} {index} {index}",
    "XTRIM {x} MAXLEN {count}",
    "XDEL {x} {old_id} {old_id}",
    "DEL {any}",
];
const OTHERS: &[&str] = &[
    "HGET {h} {name}",
    "HMGET {h} {names}",
    "HLEN {h}",
    "HINCRBY {h} counter {index}",
    "HPEXPIREAT h1 {time} FIELDS 2 {name} {name}",
    "HPEXPIRETIME h1 FIELDS 2 {name} {name}",
    "HPERSIST h1 FIELDS 1 {name}",
    "LRANGE {l} {index} {index}",
    "LINDEX {l} {index}",
    "LSET {l} {index} {name}",
    "LPOS {l} {name} COUNT 0",
    "LMOVE {l} {l} LEFT RIGHT",
    "SMISMEMBER {s} {names}",
    "SMOVE {s} {s} {name}",
    "SCARD {s}",
    "ZINCRBY {z} {score} {name}",
    "ZRANGE {z} {index} {index} REV WITHSCORES",
    "ZRANGEBYSCORE {z} {score} {score} WITHSCORES LIMIT 2 {count}",
    "ZRANK {z} {name} WITHSCORE",
    "ZMSCORE {z} {names}",
    "ZCOUNT {z} ({score} {score}",
    "XGROUP CREATE {x} group 0 MKSTREAM",
    "XREADGROUP GROUP group ana COUNT 3 STREAMS {x} >",
    "XACK {x} group {old_id} {old_id}",
    "XREVRANGE {x} {old_id} - COUNT 3",
    "COPY {both} REPLACE",
    "RENAME {both}",
    "EXPIRE {any} 90000",
    "PERSIST {any}",
    "LLEN {any}",
    "TYPE {any}",
    "DBSIZE",
];

/// A reply. Of an error it has only the code.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reply {
    Text(String),
    Error(String),
    Null,
    Array(Vec<Reply>),
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(addr: &str) -> Self {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends commands as a pipeline, again while the last one was not executed, and returns its reply.
    fn execute(&mut self, lines: &[&str]) -> Reply {
        let mut request = String::new();
        for line in lines {
            request += &format!("*{}\r\n", line.split(' ').count());
            request.extend(line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())));
        }
        let send = || {
            self.0.get_mut().write_all(request.as_bytes()).unwrap();
            (1..lines.len()).for_each(|_| drop(self.read()));
            self.read()
        };
        wait_for_blocking(
            "a command is executed",
            send,
            |reply| !matches!(reply, Reply::Error(code) if !is_executed(code)),
        )
    }

    fn read(&mut self) -> Reply {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        match line.trim_end().split_at(1) {
            ("-", text) => Reply::Error(text.split(' ').next().unwrap().to_owned()),
            ("$" | "*", "-1") => Reply::Null,
            ("$", length) => {
                let mut bytes = vec![0; length.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                Reply::Text(String::from_utf8_lossy(&bytes[..bytes.len() - 2]).into_owned())
            }
            ("*", count) => Reply::Array((0..count.parse::<usize>().unwrap()).map(|_| self.read()).collect()),
            _ => Reply::Text(line.trim_end().to_owned()),
        }
    }
}

/// Fills in the templates of commands.
struct Generator {
    rng: SmallRng,
    /// The greatest id of a stream's entry.
    last_id: u64,
}

impl Generator {
    fn command(&mut self, is_growing: bool) -> String {
        let templates = match self.rng.random_range(0..10) {
            0..4 if is_growing => GROWING,
            0..4 => SHRINKING,
            4 => GROWING,
            _ => OTHERS,
        };
        let mut rest = *templates.choose(&mut self.rng).unwrap();
        let mut line = String::new();
        while let Some((before, after)) = rest.split_once('{') {
            let name;
            (name, rest) = after.split_once('}').unwrap();
            line += before;
            line += &self.word(name);
        }
        line + rest
    }

    fn word(&mut self, name: &str) -> String {
        match name {
            "h" | "l" | "s" | "x" | "z" => format!("{name}{}", self.rng.random_range(0..2)),
            "any" => format!("{}{}", TYPES.choose(&mut self.rng).unwrap(), self.rng.random_range(0..2)),
            "both" => {
                let kind = TYPES.choose(&mut self.rng).unwrap();
                let from = self.rng.random_range(0..2);
                format!("{kind}{from} {kind}{}", 1 - from)
            }
            "name" => {
                let number = self.rng.random_range(0..300);
                format!("{number}{}", "n".repeat(number % 7 * 30))
            }
            "value" => "v".repeat(*[1, 9, 127, 128, 300, 5_000].choose(&mut self.rng).unwrap()),
            "score" => match self.rng.random_range(0..4) {
                0 => self.rng.random_range(1..20).to_string(),
                1 => format!("{}e{}", self.rng.random_range(1..999), self.rng.random_range(-12..25)),
                _ => self.rng.random_range(-50.0..50.0_f64).to_string(),
            },
            "names" => self.several(&["name"]),
            "pairs" => self.several(&["name", "name"]),
            "scored" => self.several(&["score", "name"]),
            "index" => self.rng.random_range(-80..80).to_string(),
            "count" => self.rng.random_range(1..60).to_string(),
            "time" => self.rng.random_range(9_000_000_000_000..9_000_000_000_100_u64).to_string(),
            "id" => {
                self.last_id += 1;
                format!("{}-0", self.last_id)
            }
            "old_id" => format!("{}-0", self.last_id.saturating_sub(self.rng.random_range(0..40))),
            _ => panic!("unknown word {name}"),
        }
    }

    fn several(&mut self, names: &[&str]) -> String {
        let count = self.rng.random_range(1..50) * names.len();
        names.iter().cycle().take(count).map(|name| self.word(name)).collect::<Vec<_>>().join(" ")
    }
}

struct Comparison {
    seed: u64,
    generator: Generator,
    valkey: Connection,
    balancers: [Connection; 2],
    /// The types that were exported, each with whether the collection had pages.
    exported: BTreeSet<(char, bool)>,
}

impl Comparison {
    fn balancer(&mut self) -> &mut Connection {
        &mut self.balancers[self.generator.rng.random_range(0..2)]
    }

    /// Compares the replies to commands. Those with `unordered` words to an item are compared as sets.
    fn compare(&mut self, lines: &[&str], unordered: Option<usize>) {
        let [found, expected] = [self.balancer().execute(lines), self.valkey.execute(lines)].map(|reply| {
            let (Reply::Array(words), Some(width)) = (&reply, unordered) else { return reply };
            let mut items: Vec<&[Reply]> = words.chunks(width).collect();
            items.sort_unstable();
            Reply::Array(items.concat())
        });
        let seed = self.seed;
        assert_eq!(found, expected, "after {lines:?}; repeat with SHKV_DIFFERENTIAL_SEED={seed}");
    }

    fn run_commands(&mut self, is_growing: bool) {
        for number in 0..ROUND_COMMANDS {
            let line = self.generator.command(is_growing);
            if !number.is_multiple_of(10) {
                self.compare(&[&line], None);
                continue;
            }
            // In a transaction of shkv, DBSIZE does not see earlier writes.
            let second = Some(self.generator.command(is_growing)).filter(|line| line != "DBSIZE");
            self.compare(&["MULTI", &line, second.as_deref().unwrap_or("PING"), "EXEC"], None);
        }
    }

    fn compare_contents(&mut self) {
        self.compare(&["KEYS *"], Some(1));
        for (kind, key) in TYPES.into_iter().flat_map(|kind| [0, 1].map(|number| (kind, format!("{kind}{number}")))) {
            match kind {
                'h' => self.compare(&[&format!("HGETALL {key}")], Some(2)),
                'l' => self.compare(&[&format!("LRANGE {key} 0 -1")], None),
                's' => self.compare(&[&format!("SMEMBERS {key}")], Some(1)),
                'z' => self.compare(&[&format!("ZRANGE {key} 0 -1 WITHSCORES")], None),
                _ => {
                    self.compare(&[&format!("XRANGE {key} - +")], None);
                    self.compare(&[&format!("XPENDING {key} group")], None);
                }
            }
            if let Reply::Text(encoding) = self.balancer().execute(&[&format!("OBJECT ENCODING {key}")]) {
                self.exported.insert((kind, encoding != "listpack"));
            }
        }
    }
}

fn output_of(cluster: &Cluster, keyspace: &str, args: &[&str]) -> Vec<u8> {
    let output = cluster.command(args).args(["--keyspace", keyspace]).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
#[ignore = "step redis: needs tools"]
fn random_commands_agree_with_valkey() {
    let seed = std::env::var("SHKV_DIFFERENTIAL_SEED").map_or(1, |text| text.parse().unwrap());
    let (data, cluster) = start(&["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"]);
    output_of(&cluster, "default", &["keyspace", "create", "db1"]);
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let port = free_port().to_string();
    let mut valkey = Command::new(installed("valkey/bin/valkey-server"));
    valkey.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]).current_dir(data.path());
    let _valkey = ToolProcess::start(&mut valkey, "Ready to accept connections");
    let mut comparison = Comparison {
        seed,
        generator: Generator { rng: SmallRng::seed_from_u64(seed), last_id: 0 },
        valkey: Connection::open(&format!("127.0.0.1:{port}")),
        balancers: [cluster.ready(), other.ready()].map(|ready| Connection::open(ready["redis"].as_str().unwrap())),
        exported: BTreeSet::new(),
    };
    let export = data.path().join("export");
    let mut database = 0;
    for round in 0..ROUNDS {
        comparison.run_commands(round % 4 < 2);
        comparison.compare_contents();
        let keyspaces = ["default", "db1"];
        let by_prefix = |kind: char| {
            output_of(&cluster, keyspaces[database], &["range", "--output", "jsonl", "--prefix", &kind.to_string()])
        };
        std::fs::write(&export, TYPES.map(by_prefix).concat()).unwrap();
        if round.is_multiple_of(3) {
            // The copy must not need the original.
            output_of(&cluster, keyspaces[database], &["del", "--all"]);
            database = 1 - database;
            for balancer in &mut comparison.balancers {
                balancer.execute(&[&format!("SELECT {database}")]);
            }
        } else {
            // The load must undo these changes, of which Valkey gets none.
            for key in ["0", "1"] {
                for line in
                    ["HDEL h{} 0 7 14 21", "LTRIM l{} 9 -9", "SPOP s{} 9", "XTRIM x{} MAXLEN 1", "ZPOPMIN z{} 9"]
                {
                    comparison.balancer().execute(&[&line.replace("{}", key)]);
                }
            }
        }
        output_of(&cluster, keyspaces[database], &["load", export.to_str().unwrap()]);
        comparison.compare_contents();
    }
    let forms = ['h', 'l', 's', 'z'].into_iter().flat_map(|kind| [(kind, false), (kind, true)]);
    let untested: Vec<_> = forms.filter(|form| !comparison.exported.contains(form)).collect();
    assert_eq!(untested, [], "seed {seed} has not exported each type both with and without pages");
}
