//! Libraries of functions: they are stored in the cluster, and every balancer calls their latest code.

use super::backup::start;
use super::redis::{Redis, execute};
use crate::binaries::binary;
use shkv_tests::Server;

fn library(name: &str, step: u32) -> String {
    format!(
        "#!lua name={name}
        local function add(keys, args) return redis.call('INCRBY', keys[1], args[1] * {step}) end
        redis.register_function('add', add)
        redis.register_function{{function_name = 'cheat', callback = add, flags = {{'no-writes'}}, description = 'd'}}"
    )
}

#[test]
fn functions_are_shared_and_survive_a_restart() {
    let (_folder, mut cluster) = start(&["--nodes", "1", "--shards", "2", "--redis", "127.0.0.1:0"]);
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let balancer = Server::start(binary(), &args);
    let mut redis = Redis::connect(&cluster);
    let mut other = Redis::connect_to(balancer.ready()["redis"].as_str().expect("the ready line has `redis`"));
    assert_eq!(execute(&mut other, "FCALL add 1 n 1"), "ERR Function not found");
    assert_eq!(redis.command(&["FUNCTION", "LOAD", &library("sums", 1)]), r#""sums""#);
    assert_eq!(execute(&mut other, "FCALL add 1 n 2"), "2");
    assert_eq!(other.command(&["FUNCTION", "LOAD", &library("sums", 10)]), "ERR Library 'sums' already exists");
    assert_eq!(other.command(&["FUNCTION", "LOAD", &library("more", 10)]), "ERR Function add already exists");

    // A pipeline calls the code that it has loaded.
    other.send(&["FCALL", "add", "1", "n", "1"]);
    other.send(&["FUNCTION", "LOAD", "REPLACE", &library("sums", 10)]);
    other.send(&["FCALL", "add", "1", "n", "1"]);
    assert_eq!([(); 3].map(|()| other.read_reply()), ["3", r#""sums""#, "13"]);
    redis.check_replies(
        r#"MULTI => OK
        FCALL Add 1 n 1 => QUEUED
        FCALL none 0 => QUEUED
        EXEC => [23 ERR Function not found]
        FCALL_RO add 1 n 1 => ERR Can not execute a script with write flag using *_ro command.
        COMMAND GETKEYS FCALL add 1 n 1 => ["n"]
        FUNCTION LIST LIBRARYNAME x* => []
        FUNCTION LIST => [["library_name" "sums" "engine" "LUA" "functions" [["name" "add" "description" nil "flags" []] ["name" "cheat" "description" "d" "flags" [no-writes]]]]]"#,
    );
    let refused = execute(&mut redis, "FCALL cheat 1 n 1");
    assert!(refused.starts_with("ERR Write commands are not allowed from read-only scripts"), "{refused}");

    // EXEC calls the code that is current then.
    other.check_replies("MULTI => OK\nFCALL add 1 n 1 => QUEUED");
    assert_eq!(redis.command(&["FUNCTION", "LOAD", "REPLACE", &library("sums", 100)]), r#""sums""#);
    other.check_replies("EXEC => [123]");

    balancer.kill();
    cluster.terminate();
    cluster.restart();
    let mut redis = Redis::connect(&cluster);
    for (line, reply) in [
        ("FCALL add 1 n 1", "223"),
        ("DBSIZE", "1"),
        ("FUNCTION DELETE none", "ERR Library not found"),
        ("FUNCTION DELETE sums", "OK"),
        ("FCALL add 1 n 1", "ERR Function not found"),
        ("FUNCTION FLUSH", "OK"),
    ] {
        assert_eq!(execute(&mut redis, line), reply, "{line}");
    }
}
