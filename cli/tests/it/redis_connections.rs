//! Redis connections that are half-closed or reset, or whose clients send much before they read.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::redis::{Redis, execute};
use shkv_tests::{Cluster, TIMEOUT, wait_for_blocking};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

const FLAGS: [&str; 4] = ["--nodes", "1", "--redis", "127.0.0.1:0"];

fn connect(cluster: &Cluster) -> TcpStream {
    let stream = TcpStream::connect(cluster.ready()["redis"].as_str().unwrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn wait_until_alone(redis: &mut Redis) {
    let clients = || redis.command_line("CLIENT LIST");
    wait_for_blocking("the other connections end", clients, |it| it.matches(" addr=").count() == 1);
}

#[test]
fn half_closed_connection_is_served() {
    let (_data, cluster) = start(&FLAGS);
    let mut stream = connect(&cluster);
    stream.write_all(&b"INCR count\r\n".repeat(2_000)).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert!(replies.lines().eq((1..=2_000).map(|count| format!(":{count}"))), "{replies:.200}");
}

#[test]
fn commands_before_a_close_are_executed() {
    const CLIENTS: usize = 5;
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("SET up 1 => OK\nSELECT 1 => OK\nSET up 1 => OK");
    // Each makes the push wait for a reply, to which the client's kernel answers with a reset. The last one also fills
    // its own lane.
    let many = "SELECT 1\r\n".to_owned() + &"INCR n\r\n".repeat(2_000);
    for (list, first) in
        ["HELLO 3\r\nSELECT 1\r\n", "SET a 1\r\nSELECT 1\r\n", "SELECT 1\r\nWATCH a\r\nINFO\r\n", &many]
            .into_iter()
            .enumerate()
    {
        for pushed in 1..=CLIENTS {
            connect(&cluster).write_all(format!("{first}LPUSH {list} job\r\n").as_bytes()).unwrap();
            let length = || execute(&mut redis, &format!("LLEN {list}"));
            wait_for_blocking(&format!("the push after {first:.40?}"), length, |it| *it == pushed.to_string());
        }
    }
}

#[test]
fn blocked_command_ends_with_its_connection() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    let mut stream = connect(&cluster);
    stream.write_all(b"PING\r\nBLPOP gate 0\r\nSET late 1\r\n").unwrap();
    wait_for_blocking("the client blocks", || redis.command_line("CLIENT LIST"), |list| list.contains("flags=b"));
    drop(stream);
    wait_until_alone(&mut redis);
    redis.check_replies("LPUSH gate open => 1\nLLEN gate => 1\nSETNX late 2 => 1");
}

#[test]
fn commands_after_a_push_see_what_a_blocked_client_has_moved() {
    let (_data, cluster) = start(&FLAGS);
    let [mut pusher, mut blocked, mut observer] = [(); 3].map(|()| Redis::connect(&cluster));
    let blocks = ["GET other", "MGET other more", "LLEN other", "SET other 1", "PING"];
    let blocks = blocks.map(|command| (format!("WATCH to => OK\nMULTI => OK\n{command} => QUEUED"), "EXEC => none"));
    let reads = ["LLEN from => 0", "LLEN to => 1", "EXISTS from => 0"].map(|read| ("PING => PONG".into(), read));
    for (before, after) in blocks.iter().chain(&reads).cycle().take(40) {
        execute(&mut pusher, "DEL from to other");
        blocked.send(&["BRPOPLPUSH", "from", "to", "0"]);
        wait_for_blocking("it blocks", || pusher.command_line("INFO clients"), |it| it.contains("blocked_clients:1"));
        observer.check_replies(before);
        pusher.check_replies("LPUSH from item => 1");
        observer.check_replies(after);
        assert_eq!(blocked.read_reply(), "\"item\"");
    }
}

#[test]
fn one_pipeline_may_use_the_whole_pool() {
    const MIB: usize = 256;
    let (_data, cluster) = start(&[&FLAGS[..], &["--balancer-memory-bytes", "4GiB"]].concat());
    let mut stream = connect(&cluster);
    let reply = format!("$1048576\r\n{}\r\n", "x".repeat(1 << 20));
    let command = format!("*2\r\n$4\r\nECHO\r\n{reply}");
    (0..MIB).for_each(|_| stream.write_all(command.as_bytes()).unwrap());
    let mut received = vec![0; reply.len()];
    for number in 0..MIB {
        stream.read_exact(&mut received).unwrap();
        assert!(received == reply.as_bytes(), "reply {number}");
    }
}

/// Starts a member with 64 MiB for unread replies. Returns the value of `a`, `b` and the field `f` of `hash`.
fn start_with_large_values() -> (tempfile::TempDir, Cluster, String) {
    let (data, cluster) = start(&[&FLAGS[..], &["--balancer-memory-bytes", "1152MiB"]].concat());
    let value = "x".repeat(1 << 20);
    let mut redis = Redis::connect(&cluster);
    execute(&mut redis, "SET count 0");
    assert_eq!(redis.command(&["MSET", "a", &value, "b", &value]), "OK");
    assert_eq!(redis.command(&["HSET", "hash", "f", &value]), "1");
    (data, cluster, value)
}

/// Returns the next line that is not the length of a string.
fn next_line(stream: &mut impl BufRead) -> String {
    stream.lines().map(Result::unwrap).find(|line| !line.starts_with('$')).unwrap()
}

#[test]
fn reads_beyond_the_pool_wait_and_keep_their_order() {
    let (_data, cluster, value) = start_with_large_values();
    let mut other = Redis::connect(&cluster);
    for (setup, read) in [("SELECT 0", "GET a"), ("SELECT 0", "HGET hash f"), ("CLIENT TRACKING ON", "GET a")] {
        let mut stream = BufReader::new(connect(&cluster));
        stream.get_mut().write_all(format!("{setup}\r\n").as_bytes()).unwrap();
        assert_eq!(next_line(&mut stream), "+OK");
        let first: u64 = execute(&mut other, "INCR count").parse().unwrap();
        stream.get_mut().write_all(format!("{read}\r\nGET count\r\n").repeat(120).as_bytes()).unwrap();
        let mut counts = Vec::new();
        for number in 0..120 {
            let reply = next_line(&mut stream);
            assert!(reply == value, "{setup}, {read}, reply {number}: {reply:.200}");
            counts.push(next_line(&mut stream).parse::<u64>().unwrap());
            execute(&mut other, "INCR count");
        }
        assert!(counts.is_sorted() && counts[119] > first, "{setup}, {read}: {counts:?}");
    }
}

#[test]
fn writes_behind_waiting_reads_stop_nobody() {
    let (_data, cluster, value) = start_with_large_values();
    let mut stream = BufReader::new(connect(&cluster));
    // The reads fill a segment, and the writes fill the socket.
    let write = format!("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1048576\r\n{}\r\n", "y".repeat(1 << 20));
    let pipeline = "GET a\r\nGET b\r\n".repeat(128) + "INCR count\r\n" + &write.repeat(40);
    stream.get_mut().write_all(pipeline.as_bytes()).unwrap();
    assert_eq!(execute(&mut Redis::connect(&cluster), "INCR count"), "1");
    for (count, expected) in [(256, &value[..]), (1, ":2"), (40, "+OK")] {
        for number in 0..count {
            let reply = next_line(&mut stream);
            assert!(reply == expected, "reply {number} of {count}: {reply:.200}");
        }
    }
}

#[test]
fn large_reads_before_writes_wait_and_hold_no_key() {
    let (_data, cluster, value) = start_with_large_values();
    let mut other = Redis::connect(&cluster);
    for (setup, read) in [("SELECT 0", "GET a"), ("CLIENT TRACKING ON OPTIN", "HGET hash f")] {
        execute(&mut other, "SET count 0");
        let mut stream = BufReader::new(connect(&cluster));
        let pipeline = format!("{read}\r\nGET count\r\nINCR count\r\n").repeat(120) + &"GET b\r\n".repeat(20);
        stream.get_mut().write_all(format!("{setup}\r\n{pipeline}").as_bytes()).unwrap();
        assert_eq!(next_line(&mut stream), "+OK");
        for number in 0..140 {
            let reply = next_line(&mut stream);
            assert!(reply == value, "{setup}, {read}, reply {number}: {reply:.200}");
            if number == 0 {
                assert!(execute(&mut other, "INCRBY count 0").parse::<u64>().unwrap() < 120);
            }
            if number < 120 {
                assert_eq!(next_line(&mut stream), number.to_string());
                assert_eq!(next_line(&mut stream), format!(":{}", number + 1));
            }
        }
    }
}

#[test]
fn deferred_writes_end_with_their_connection() {
    let (_data, cluster, value) = start_with_large_values();
    let mut other = Redis::connect(&cluster);
    let mut stream = BufReader::new(connect(&cluster));
    stream.get_mut().write_all(("GET a\r\n".repeat(120) + "SET count 1\r\n").as_bytes()).unwrap();
    assert!(next_line(&mut stream) == value);
    drop(stream);
    wait_until_alone(&mut other);
    assert_eq!(execute(&mut other, "INCRBY count 0"), "0");
}

#[test]
fn large_read_waits_for_the_memory_of_stalled_clients() {
    let (_data, cluster, value) = start_with_large_values();
    let stalled = [(); 10].map(|()| {
        let mut stream = connect(&cluster);
        stream.write_all(&b"GET a\r\n".repeat(100)).unwrap();
        let mut kind = [0];
        stream.peek(&mut kind).unwrap();
        assert_eq!(&kind, b"$");
        stream
    });
    let mut stream = BufReader::new(connect(&cluster));
    stream.get_mut().write_all(b"GET b\r\n").unwrap();
    assert!(next_line(&mut stream) == value);
    drop(stalled);
}

#[test]
fn unread_replies_do_not_count_as_unread_messages() {
    let (_data, cluster, _) = start_with_large_values();
    let mut client = crate::redis_channels::Redis::connect(cluster.ready());
    client.command("HELLO 3");
    client.check("SUBSCRIBE news => >[subscribe news 1]");
    let mut other = Redis::connect(&cluster);
    client.send(&format!("MGET{}\r\nINCR count", " a".repeat(40)));
    wait_for_blocking("the reply is queued", || execute(&mut other, "GET count"), |count| count == "\"1\"");
    assert_eq!(execute(&mut other, "PUBLISH news hello"), "1");
    let received = [(); 3].map(|()| client.read());
    assert!(received.iter().any(|it| it == ">[message news hello]") && received.iter().any(|it| it.len() > 40 << 20));
}

#[test]
fn pipelined_subscriptions_precede_a_later_message() {
    let (_data, cluster) = start(&FLAGS);
    let mut client = crate::redis_channels::Redis::connect(cluster.ready());
    let changes = (1..=200).map(|task| format!("SUBSCRIBE {task}\r\nUNSUBSCRIBE {task}\r\nSUBSCRIBE {task}\r\n"));
    client.send(&(String::from_iter(changes) + "SUBSCRIBE 1\r\nPUNSUBSCRIBE\r\nSUBSCRIBE\r\nSUBSCRIBE last\r\nPING"));
    client.check("=> [subscribe 1 1]");
    assert_eq!(execute(&mut Redis::connect(&cluster), "PUBLISH 200 done"), "1");
    let mut expected = Vec::new();
    for task in 1..=200 {
        let subscribed = format!("[subscribe {task} {task}]");
        expected.extend([subscribed.clone(), format!("[unsubscribe {task} {}]", task - 1), subscribed]);
    }
    expected.extend(
        ["[subscribe 1 200]", "[punsubscribe -1 200]", "ERR wrong", "[subscribe last 201]", "[pong"].map(Into::into),
    );
    let mut received = Vec::from_iter(expected.iter().map(|_| client.read()));
    received.remove(received.iter().position(|it| it == "[message 200 done]").unwrap());
    for (received, expected) in received.iter().zip(&expected[1..]) {
        assert!(received.starts_with(expected), "{received} instead of {expected}");
    }
}

#[test]
fn unread_messages_do_not_delay_a_subscription() {
    let (_data, cluster, value) = start_with_large_values();
    let mut client = crate::redis_channels::Redis::connect(cluster.ready());
    client.check("SUBSCRIBE first => [subscribe first 1]");
    let mut other = Redis::connect(&cluster);
    (0..16).for_each(|_| assert_eq!(other.command(&["PUBLISH", "first", &value]), "1"));
    client.send("SUBSCRIBE second");
    wait_for_blocking("it takes effect", || execute(&mut other, "PUBLISH second done"), |count| count == "1");
}

#[test]
#[cfg(target_os = "linux")]
fn last_reply_before_a_stop_arrives_with_the_end_of_its_connection() {
    let (_data, mut cluster) = start(&FLAGS);
    let mut streams = [(); 16].map(|()| connect(&cluster));
    // Returns whether the end came with a reply whose last byte was held back; `None` if none was.
    let ping_until_held = |stream: &mut TcpStream| loop {
        let mut reply = [0; b"+PONG\r\n".len()];
        stream.write_all(b"PING\r\n").ok()?;
        let bytes = stream.read(&mut reply).ok().filter(|bytes| *bytes > 0)?;
        if bytes < reply.len() {
            stream.read_exact(&mut reply[bytes..]).unwrap();
            stream.set_nonblocking(true).unwrap();
            return Some(matches!(stream.read(&mut reply), Ok(0)));
        }
    };
    let mut redis = Redis::connect(&cluster);
    let clients = || redis.command_line("CLIENT LIST");
    wait_for_blocking("all are accepted", clients, |it| it.matches(" addr=").count() > streams.len());
    let have_ended: Vec<bool> = std::thread::scope(|scope| {
        let clients = streams.each_mut().map(|stream| scope.spawn(|| ping_until_held(stream)));
        cluster.terminate();
        clients.into_iter().filter_map(|client| client.join().unwrap()).collect()
    });
    assert!(!have_ended.is_empty() && !have_ended.contains(&false), "{have_ended:?}");
}
