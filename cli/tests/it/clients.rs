//! Runs the test suites of Redis and of existing Redis clients against shkv. `tests/tools` installs them.
//!
//! `clients.exceptions` lists the tests that fail, do not run, or are changed; a listed failure must occur. Each suite
//! must run an exact number of tests, so that a run that ends early or selects too few tests fails.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::discovery::{Members, slots};
use crate::external_tools::{installed, report_repetition, tool};
use crate::redis_programs::redis_port;
use parking_lot::Mutex;
use shkv_tests::{Cluster, free_port};
use std::collections::BTreeSet;
use std::process::Command;
use tempfile::TempDir;

/// The exceptions of all outside suites. The file describes its format.
const EXCEPTIONS: &str = include_str!("../clients.exceptions");
/// Test files of Redis, each with the number of its tests that run. The slowest come first.
const UNITS: [(&str, usize); 16] = [
    ("unit/type/zset", 268),
    ("unit/type/list", 212),
    ("unit/type/set", 93),
    ("unit/type/stream", 61),
    ("unit/type/list-3", 6),
    ("unit/type/hash", 69),
    ("unit/scripting", 102),
    ("unit/type/string", 68),
    ("unit/expire", 56),
    ("unit/type/list-2", 2),
    ("unit/type/stream-cgroups", 46),
    ("unit/multi", 31),
    ("unit/pubsub", 28),
    ("unit/keyspace", 52),
    ("unit/tracking", 42),
    ("unit/type/incr", 23),
];
/// Number of test files that run concurrently. They mostly wait for the disk.
const CONCURRENT_UNITS: usize = 4;
/// The suite coordinates its processes on the port that is this much below its `--baseport`.
const OWN_PORT_OFFSET: u16 = 32;
/// The releases of redis-py.
const REDIS_PY_5: &str = "redis-5.2.1";
const REDIS_PY_8: &str = "redis-8.2.1";
/// Test files of redis-py.
const PYTHON_FILES: [&str; 4] = ["test_commands.py", "test_pipeline.py", "test_encoding.py", "test_scripting.py"];

/// Returns the exceptions that have this text before their colon.
fn exceptions(label: &str) -> Vec<&'static str> {
    EXCEPTIONS.lines().filter_map(|line| line.strip_prefix(label)?.strip_prefix(": ")).collect()
}

/// Returns the arguments with which pytest omits the listed tests of a suite.
pub(crate) fn pytest_filter(suite: &str) -> [String; 2] {
    ["-k".into(), format!("not ({})", exceptions(&format!("skip {suite}")).join(" or "))]
}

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

    /// Checks that `count` tests have run, and that exactly the listed ones have failed.
    fn check(&self, suite: &str, count: usize, listed: &[&str]) -> Result<(), String> {
        let listed: BTreeSet<&str> = listed.iter().copied().collect();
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
    let mut listed = exceptions(suite);
    if [REDIS_PY_5, REDIS_PY_8].contains(&suite) {
        listed.extend(exceptions("redis-py"));
    }
    parse(output).check(suite, count, &listed).inspect_err(|_| println!("{suite}:\n{output}"))
}

#[test]
fn truncated_run_and_wrong_exceptions_are_errors() {
    let output = "[ok]: ZADD (1 ms)\n[err]: ZREM in tests/a.tcl\n[ignore]: ZPOP\n*** [err]: ZREM in tests/a.tcl\n";
    let results = Results::of_redis(output);
    assert_eq!(results, Results { passed: 1, failed: vec!["ZREM".into()] });
    assert_eq!(Results::of_pytest("PASSED a.py::ZADD\nFAILED a.py::Test::ZREM - Error: x\n1 passed"), results);
    assert_eq!(Results::of_unittest("ZADD (a) ... ok\nZREM (a) ... FAIL\nFAIL: ZREM (a)\n"), results);
    assert_eq!(results.check("zset", 2, &["ZREM"]), Ok(()));
    for (count, listed) in [(3, &["ZREM"][..]), (2, &[]), (2, &["ZREM", "ZADD"])] {
        assert!(results.check("zset", count, listed).is_err(), "{count}, {listed:?}");
    }
}

/// Runs one test file of Redis against a new cluster.
fn run_unit(unit: &str, count: usize) -> Result<(), String> {
    let (data, cluster) = cluster();
    let copy = data.path().join("redis"); // the tests write to their own directory
    assert_eq!(output_of(Command::new("cp").arg("-r").arg(installed("clients/redis-7.0.15")).arg(&copy)), "");
    for edit in exceptions(&format!("edit {unit}")) {
        let (old, new) = edit.split_once(" =>").unwrap();
        let path = copy.join(format!("tests/{unit}.tcl"));
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "{unit} does not contain {old}");
        std::fs::write(&path, text.replace(old, new.trim_start())).unwrap();
    }
    let mut tests = Command::new("timeout");
    tests.current_dir(copy).env("TERM", "dumb").arg("900").arg(tool("tclsh")).arg("tests/test_helper.tcl");
    tests.args(["--host", "127.0.0.1", "--port", redis_port(&cluster), "--clients", "1", "--single", unit]);
    tests.args(["--baseport", &(free_port() + OWN_PORT_OFFSET).to_string()]);
    tests.args(["--durable", "--timeout", "400"]).args(exceptions("option"));
    tests.args(["--tags", &format!("-{}", exceptions("skip tag").join(" -"))]);
    tests.args(["--skiptest", &format!("/{}", exceptions("skip redis").join("|"))]);
    check_output(unit, count, &output_of(&mut tests), Results::of_redis)
}

#[test]
#[ignore = "step redis: needs tools"]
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
    let mut tests = Command::new(at.join("env/bin/python"));
    tests.current_dir(&at).args(["-m", "pytest"]).args(PYTHON_FILES.map(|file| format!("tests/{file}")));
    tests.args(pytest_filter("redis-py")).args(["--redis-url", &address, "-p", "no:cacheprovider"]);
    pytest(release, count, &mut tests);
}

#[test]
#[ignore = "step redis: needs tools"]
fn tests_of_redis_py_5_pass() {
    check_redis_py(REDIS_PY_5, 464);
}

#[test]
#[ignore = "step redis: needs tools"]
fn tests_of_redis_py_8_pass() {
    check_redis_py(REDIS_PY_8, 552);
}

#[test]
#[ignore = "step redis: needs tools"]
fn cluster_tests_of_redis_py_pass() {
    let at = installed(&format!("clients/{REDIS_PY_5}"));
    let members = Members::with_slots(slots::FLAGS);
    let addr = members.cluster_port(0);
    let mut tests = Command::new(at.join("env/bin/python"));
    tests.current_dir(&at).args(["-m", "pytest", "tests/test_cluster.py", "--redis-cluster-nodes", "3"]);
    tests.args(["--redis-url", &format!("redis://{addr}/0"), "-p", "no:cacheprovider"]);
    tests.args(pytest_filter("redis-py cluster"));
    pytest("redis-py cluster", 197, &mut tests);
}

#[test]
#[ignore = "step redis: needs tools"]
fn cache_tests_of_redis_py_pass() {
    let at = installed("clients/redis-8.2.1");
    let (data, cluster) = cluster();
    let address = format!("redis://127.0.0.1:{}/0", redis_port(&cluster));
    let mut tests = Command::new(at.join("env/bin/python"));
    tests.current_dir(&at).args(["-m", "pytest", "tests/test_cache.py::TestCache", "--protocol", "3"]);
    tests.args(["--redis-url", &address, "-o", &format!("cache_dir={}", data.path().join("pytest").display())]);
    tests.args(pytest_filter("redis-py cache"));
    pytest("redis-py cache", 56, &mut tests);
}

#[test]
#[ignore = "step redis: needs tools"]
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
#[ignore = "step redis: needs tools"]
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
