//! Existing Redis programs: `redis-cli`, `redis-benchmark` and redis-py.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::binaries::binary;
use crate::external_tools::{installed, tool};
use shkv_tests::Cluster;
use std::process::Command;

/// Returns the port of a cluster's Redis listener.
pub(crate) fn redis_port(cluster: &Cluster) -> &str {
    cluster.ready()["redis"].as_str().unwrap().rsplit_once(':').unwrap().1
}

/// Returns the standard output of a command, which must succeed.
fn stdout_of(command: &mut Command) -> String {
    let done = command.output().unwrap();
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

#[test]
#[ignore = "step redis: needs tools"]
fn redis_cli_benchmark_and_python_client_work() {
    let (_data, cluster) = start(&["--shards", "3", "--redis", "127.0.0.1:0"]);
    let port = redis_port(&cluster);
    let cli = |args: &[&str]| stdout_of(Command::new(tool("redis-cli")).args(["-p", port]).args(args));
    assert_eq!(cli(&["-3", "set", "from-cli", "yes"]), "OK\n");
    assert_eq!(cli(&["get", "from-cli"]), "yes\n");
    assert_eq!(cli(&["--scan", "--pattern", "from-*"]), "from-cli\n");

    let commands = "set,get,incr,lpush,rpush,lpop,rpop,sadd,hset,spop,zadd,zpopmin,lrange,mset";
    let flags = ["-p", port, "-q", "-n", "500", "-P", "5", "-t", commands];
    let results = stdout_of(Command::new(tool("redis-benchmark")).args(flags));
    assert!(results.matches("requests per second").count() >= 16, "{results}");

    let program = "
import redis, sys
for protocol in (2, 3):
    db = redis.Redis(port=int(sys.argv[1]), protocol=protocol, decode_responses=True)
    db.set('py', 'yes', ex=100)
    with db.pipeline() as pipe:
        assert pipe.get('py').incr('py-count').expire('py-count', 100).execute()[0] == 'yes'
    def add(pipe):
        value = int(pipe.get('py-count'))
        pipe.multi()
        pipe.set('py-count', value + 1)
    db.transaction(add, 'py-count')
    assert 'py' in set(db.scan_iter('py*'))
    assert db.info()['redis_mode'] == 'standalone'
    db.delete('py', 'py-count')
";
    stdout_of(Command::new(installed("clients/redis-8.2.1/env/bin/python")).args(["-c", program, port]));
}

#[test]
#[ignore = "step redis: needs tools"]
fn redis_cli_connects_by_tls_with_a_token() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, stdout_of(Command::new(binary()).arg("secret"))).unwrap();
    let secret = ["--secret-file", secret.to_str().unwrap()];
    let (_data, cluster) = start(&[&["--nodes", "1", "--redis", "127.0.0.1:0"][..], &secret].concat());
    let shkv = |args: &[&str]| stdout_of(cluster.command(args).args(secret));
    shkv(&["put", "web/a", "1"]);
    let token = shkv(&["access", "create", "web", "--read", "default/web/"]);
    let certificate = folder.path().join("cluster.pem");
    std::fs::write(&certificate, shkv(&["access", "certificate"])).unwrap();
    let mut cli = Command::new(tool("redis-cli"));
    cli.env("REDISCLI_AUTH", token.trim()).args(["-p", redis_port(&cluster), "--tls", "--cacert"]).arg(&certificate);
    assert_eq!(stdout_of(cli.args(["get", "web/a"])), "1\n");
}
