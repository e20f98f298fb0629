//! Runs the test suites of Redis and of existing Redis clients against shkv. `tests/tools` installs them.
//!
//! Tests that cannot pass are listed in `clients.exceptions`; a listed test that passes is an error, too. Each suite
//! must run an exact number of tests, so that a run that ends early or selects too few tests fails.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::external_tools::{installed, report_repetition, tool};
use crate::redis_programs::redis_port;
use parking_lot::Mutex;
use shkv_tests::{Cluster, free_port};
use std::collections::BTreeSet;
use std::process::Command;
use tempfile::TempDir;

/// Expected failures. Each line has the name of a suite and of a test. A line with `#` gives the reason for the lines
/// below it.
const EXPECTED_FAILURES: &str = include_str!("../clients.exceptions");
/// Test files of Redis, each with the number of its tests that run. The slowest come first.
const UNITS: [(&str, usize); 16] = [
    ("unit/type/zset", 268),
    ("unit/type/list", 210),
    ("unit/type/set", 93),
    ("unit/type/stream", 61),
    ("unit/type/list-3", 6),
    ("unit/type/hash", 67),
    ("unit/scripting", 100),
    ("unit/type/string", 67),
    ("unit/expire", 56),
    ("unit/type/list-2", 2),
    ("unit/type/stream-cgroups", 46),
    ("unit/multi", 31),
    ("unit/pubsub", 26),
    ("unit/keyspace", 52),
    ("unit/tracking", 42),
    ("unit/type/incr", 23),
];
/// Changes to test files of Redis: the file, a text, and its replacement.
const EDITS: [(&str, &str, &str); 7] = [
    // Ten rounds of a thousand writes print nothing for longer than the timeout of the suite.
    ("unit/type/zset", "$times < 10", "$times < 1"),
    // The test expects two messages, but changes that the feed reports together share one.
    ("unit/tracking", "$rd_sg SET otherkey2 1;", "after 300; $rd_sg SET otherkey2 1;"),
    // With FCALL, one test would load a library ten thousand times.
    ("unit/scripting", "foreach is_eval {0 1}", "foreach is_eval {1}"),
    // The file has only slow tests, which write about 40,000 times, one after the other. They run with fewer rounds.
    ("unit/type/list-2", "$i < 1000", "$i < 50"),
    ("unit/type/list-2", "tags {\"slow\"}", "tags {}"),
    ("unit/type/list-2", "LTRIM stress testing", "LTRIM of random ranges"),
    // The size of the table is not a setting.
    ("unit/tracking", "r config set tracking-table-max-keys 1000000", ""),
];
/// Number of test files that run concurrently. They mostly wait for the disk.
const CONCURRENT_UNITS: usize = 4;
/// The suite coordinates its processes on the port that is this much below its `--baseport`.
const OWN_PORT_OFFSET: u16 = 32;
/// Excludes slow tests, and tests that need internals of Redis or start their own server.
const TAGS: &str = "-slow -external:skip -needs:debug -needs:repl -needs:save -needs:config-maxmemory -large-memory";
/// Long-running tests, which repeat the same operations with random values.
const SLOW_TESTS: &str = "/(fuzz|[Ss]tress|10000 numeric|random access|expired volatile|smoke test)";
/// Tests that can block later tests. Some stop at an unsupported command, or wait for an event that shkv does not send. The others depend on
/// the order of commands that two clients send without waiting for replies, or on times of about 0.1 s.
const HANGING_TESTS: &str = "/(BRPOPLPUSH with multiple blocked clients|WATCH while still blocked|with non-integer timeout|\
                             Linked LMOVEs|Circular BRPOP|Blocking XREAD: key|new key test|expired events|Timedout|script timeout)";
/// Tests of `CLIENT TRACKING` that leave unread messages to later tests. They need settings or counters of Redis, FLUSHDB in
/// a transaction, the declared keys of scripts as in Redis 7.0, or a message before the reply to another client's write.
const UNORDERED_TRACKING_TESTS: &str = "/(of eviction keys|table key eviction|evacuate|Tracking info is|ASYNC flushall|\
                                        flushdb tracking|only occurs for scripts|pre-BCAST|redir-broken push)";
/// Test files of redis-py.
const PYTHON_FILES: [&str; 4] = ["test_commands.py", "test_pipeline.py", "test_encoding.py", "test_scripting.py"];
/// Parts of the names of redis-py's tests of unsupported features.
const UNSUPPORTED_TESTS: &str = "acl bgsave client cluster command_ config debug function lastsave latency lolwut \
                                 memory module monitor psync replica role shutdown slaveof slowlog stralgo sync tfcall \
                                 tfunction vector vadd";

/// Starts a separate cluster, because the suites delete all rows.
fn cluster() -> (TempDir, Cluster) {
    start(&["--nodes", "1", "--redis", "127.0.0.1:0"])
}

/// Returns the output of a program, whatever its exit code.
fn output_of(command: &mut Command) -> String {
    let done = command.output().unwrap();
    String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
}

/// The results of one run of a suite, without the tests that the suite has left out.
#[derive(PartialEq, Debug)]
struct Results {
    passed: usize,
    failed: Vec<String>,
}

impl Results {
    /// Parses the output of Redis's suite. Its summary, whose lines start with `***`, repeats the failures.
    fn of_redis(output: &str) -> Self {
        let name = |line: &str| Some(line.strip_prefix("[err]: ")?.split(" in tests/").next()?.to_owned());
        let passed = output.lines().filter(|line| line.starts_with("[ok]: ")).count();
        Self { passed, failed: output.lines().filter_map(name).collect() }
    }

    /// Parses the summary that `pytest -rpfE` prints.
    fn of_pytest(output: &str) -> Self {
        let name = |line: &str| {
            let path = line.strip_prefix("FAILED ").or_else(|| line.strip_prefix("ERROR "))?;
            Some(path.split(" - ").next()?.rsplit("::").next()?.to_owned())
        };
        let passed = output.lines().filter(|line| line.starts_with("PASSED ")).count();
        Self { passed, failed: output.lines().filter_map(name).collect() }
    }

    /// Parses the output of Python's `unittest` with verbosity 2.
    fn of_unittest(output: &str) -> Self {
        let name = |line: &str| {
            let test = line.strip_prefix("FAIL: ").or_else(|| line.strip_prefix("ERROR: "))?;
            Some(test.split(' ').next()?.to_owned())
        };
        let passed = output.lines().filter(|line| line.ends_with(" ... ok")).count();
        Self { passed, failed: output.lines().filter_map(name).collect() }
    }

    /// Checks that `count` tests have run, and that exactly those in `exceptions` have failed.
    fn check(&self, suite: &str, count: usize, exceptions: &str) -> Result<(), String> {
        let listed = exceptions.lines().filter_map(|line| line.strip_prefix(suite)?.strip_prefix(": "));
        let listed: BTreeSet<&str> = listed.collect();
        let failed: BTreeSet<&str> = self.failed.iter().map(String::as_str).collect();
        let ran = self.passed + self.failed.len();
        if ran == count && failed == listed {
            return Ok(());
        }
        let (new, old) = (&failed - &listed, &listed - &failed);
        Err(format!(
            "{suite}: {ran} of {count} tests ran; unexpected failures: {new:?}; listed, but not failed: {old:?}"
        ))
    }
}

/// Checks the output of a suite. The harness shows that output if the test fails.
fn check_output(suite: &str, count: usize, output: &str, parse: fn(&str) -> Results) -> Result<(), String> {
    parse(output).check(suite, count, EXPECTED_FAILURES).inspect_err(|_| println!("{suite}:\n{output}"))
}

#[test]
fn truncated_run_and_wrong_exceptions_are_errors() {
    let output = "[ok]: ZADD (1 ms)\n[err]: ZREM in tests/a.tcl\n[ignore]: ZPOP\n*** [err]: ZREM in tests/a.tcl\n";
    let results = Results::of_redis(output);
    assert_eq!(results, Results { passed: 1, failed: vec!["ZREM".into()] });
    assert_eq!(Results::of_pytest("PASSED a.py::ZADD\nFAILED a.py::Test::ZREM - Error: x\n1 passed"), results);
    assert_eq!(Results::of_unittest("ZADD (a) ... ok\nZREM (a) ... FAIL\nFAIL: ZREM (a)\n"), results);
    assert_eq!(results.check("zset", 2, "zset: ZREM\nlist: LPOP"), Ok(()));
    for (count, exceptions) in [(3, "zset: ZREM"), (2, "list: ZREM"), (2, "zset: ZREM\nzset: ZADD")] {
        assert!(results.check("zset", count, exceptions).is_err(), "{count}, {exceptions}");
    }
}

/// Runs one test file of Redis against a new cluster.
fn run_unit(unit: &str, count: usize) -> Result<(), String> {
    let (data, cluster) = cluster();
    let copy = data.path().join("redis"); // the tests write to their own directory
    assert_eq!(output_of(Command::new("cp").arg("-r").arg(installed("clients/redis-7.0.15")).arg(&copy)), "");
    for (file, old, new) in EDITS {
        let path = copy.join(format!("tests/{file}.tcl"));
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "{file} does not contain {old}");
        std::fs::write(&path, text.replace(old, new)).unwrap();
    }
    let mut tests = Command::new("timeout");
    tests.current_dir(copy).env("TERM", "dumb").arg("900").arg(tool("tclsh")).arg("tests/test_helper.tcl");
    tests.args(["--host", "127.0.0.1", "--port", redis_port(&cluster), "--clients", "1", "--single", unit]);
    tests.args(["--baseport", &(free_port() + OWN_PORT_OFFSET).to_string()]);
    tests.args(["--durable", "--ignore-encoding", "--ignore-digest", "--timeout", "400", "--tags", TAGS]);
    tests.args(["--skiptest", HANGING_TESTS, "--skiptest", SLOW_TESTS, "--skiptest", UNORDERED_TRACKING_TESTS]);
    check_output(unit, count, &output_of(&mut tests), Results::of_redis)
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn redis_test_suite_passes() {
    let remaining = Mutex::new(UNITS.into_iter());
    let next = || remaining.lock().next();
    let errors = Mutex::new(Vec::new());
    let work = || {
        while let Some((unit, count)) = next() {
            // Many of these tests assume that a command takes less than 0.1 s, which a busy disk does not guarantee.
            let result = run_unit(unit, count).or_else(|error| {
                report_repetition(unit, &error);
                run_unit(unit, count)
            });
            errors.lock().extend(result.err());
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_UNITS {
            scope.spawn(work);
        }
    });
    let errors = errors.into_inner();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

fn pytest(suite: &str, count: usize, command: &mut Command) {
    command.args(["--quiet", "--tb", "line", "--timeout", "60", "-rpfE", "--color", "no", "-o", "filterwarnings="]);
    check_output(suite, count, &output_of(command), Results::of_pytest).unwrap();
}

fn check_redis_py(release: &str, count: usize) {
    let at = installed(&format!("clients/{release}"));
    let (_data, cluster) = cluster();
    let address = format!("redis://127.0.0.1:{}/0", redis_port(&cluster));
    let unsupported = UNSUPPORTED_TESTS.replace(' ', " or ");
    let mut tests = Command::new(at.join("env/bin/python"));
    tests.current_dir(&at).args(["-m", "pytest"]).args(PYTHON_FILES.map(|file| format!("tests/{file}")));
    tests.args(["-k", &format!("not ({unsupported})"), "--redis-url", &address, "-p", "no:cacheprovider"]);
    pytest(release, count, &mut tests);
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn tests_of_redis_py_5_pass() {
    check_redis_py("redis-5.2.1", 276);
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn tests_of_redis_py_8_pass() {
    check_redis_py("redis-8.2.1", 301);
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn cache_tests_of_redis_py_pass() {
    let at = installed("clients/redis-8.2.1");
    let (data, cluster) = cluster();
    let address = format!("redis://127.0.0.1:{}/0", redis_port(&cluster));
    let mut tests = Command::new(at.join("env/bin/python"));
    tests.current_dir(&at).args(["-m", "pytest", "tests/test_cache.py::TestCache", "--protocol", "3"]);
    tests.args(["--redis-url", &address, "-o", &format!("cache_dir={}", data.path().join("pytest").display())]);
    // INFO does not count the tracked keys, and an invalidation may follow the effects of another client's later write.
    tests.args(["-k", "not (enters_the_invalidation_table or burst_during_a_blocking_command)"]);
    pytest("redis-py cache", 56, &mut tests);
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn tests_of_cachelib_pass() {
    let (data, cluster) = cluster();
    // The tests contain a fixed port, and start their own server unless `CI` is set.
    let copy = data.path().join("tests");
    std::fs::create_dir(&copy).unwrap();
    for file in std::fs::read_dir(installed("clients/cachelib-0.17.2/tests")).unwrap() {
        let file = file.unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap_or_default();
        std::fs::write(copy.join(file.file_name()), text.replace("6360", redis_port(&cluster))).unwrap();
    }
    let mut tests = Command::new(installed("clients/redis-8.2.1/env/bin/python"));
    tests.current_dir(&copy).env("CI", "true").args(["-m", "pytest", "test_redis_cache.py", "-p", "no:asyncio"]);
    pytest("cachelib", 104, &mut tests);
}

#[test]
#[ignore = "needs tools; .ci/run runs it"]
fn cache_tests_of_django_pass() {
    let (data, cluster) = cluster();
    let cache = "django.core.cache.backends.redis.RedisCache";
    let port = redis_port(&cluster);
    let settings = format!(
        "DATABASES = {{name: {{'ENGINE': 'django.db.backends.sqlite3'}} for name in ('default', 'other')}}\n\
         SECRET_KEY = 'x'\nUSE_TZ = False\n\
         CACHES = {{'default': {{'BACKEND': '{cache}', 'LOCATION': 'redis://127.0.0.1:{port}'}}}}\n"
    );
    std::fs::write(data.path().join("shkv_settings.py"), settings).unwrap();
    let mut tests = Command::new(installed("clients/redis-8.2.1/env/bin/python"));
    tests.current_dir(installed("clients/django-5.2.20/tests")).env("PYTHONPATH", data.path());
    tests.args([
        "runtests.py",
        "--settings",
        "shkv_settings",
        "--parallel",
        "1",
        "-v",
        "2",
        "-k",
        "RedisCache",
        "cache",
    ]);
    check_output("django", 59, &output_of(&mut tests), Results::of_unittest).unwrap();
}
