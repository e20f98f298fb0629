//! Runs the test suites of Redis and of existing Redis clients against shkv. `tests/tools` installs them.
//!
//! They keep all processors busy, so they are in a separate test binary, which runs alone.
//!
//! Tests that cannot pass are listed in `clients.exceptions`. The list may only shrink: a listed test that passes is an error, too.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

#[allow(dead_code, reason = "only other tests start external servers")]
#[path = "it/external_tools.rs"]
mod external_tools;

use external_tools::tool;
use shkv_tests::Cluster;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Expected failures. Each line has the name of a suite and of a test. A line with `#` gives the reason for the lines below it.
const EXPECTED_FAILURES: &str = include_str!("clients.exceptions");
/// Test files of Redis.
const UNITS: [&str; 15] = [
    "unit/type/string",
    "unit/type/incr",
    "unit/type/hash",
    "unit/type/set",
    "unit/type/zset",
    "unit/type/list",
    "unit/expire",
    "unit/keyspace",
    "unit/multi",
    "unit/type/list-3",
    "unit/type/stream",
    "unit/type/stream-cgroups",
    "unit/scripting",
    "unit/pubsub",
    "unit/type/list-2",
];
/// Changes to test files of Redis: the file, a text, and its replacement.
const EDITS: [(&str, &str, &str); 4] = [
    // FCALL is not supported.
    ("unit/scripting", "foreach is_eval {0 1}", "foreach is_eval {1}"),
    // The file has only slow tests, which write about 40,000 times, one after the other. They run with fewer rounds.
    ("unit/type/list-2", "$i < 1000", "$i < 50"),
    ("unit/type/list-2", "tags {\"slow\"}", "tags {}"),
    ("unit/type/list-2", "LTRIM stress testing", "LTRIM of random ranges"),
];
/// Number of test files that run concurrently.
const CONCURRENT_UNITS: usize = 3;
/// Excludes slow tests, and tests that need internals of Redis or start their own server.
const TAGS: &str = "-slow -external:skip -needs:debug -needs:repl -needs:save -needs:config-maxmemory -large-memory";
/// Long-running tests, which repeat the same operations with random values.
const SLOW_TESTS: &str = "/(fuzz|[Ss]tress|10000 numeric|random access|expired volatile|smoke test)";
/// Tests that can block later tests. Some stop at an unsupported command, or wait for an event that shkv does not send. The others depend on
/// the order of commands that two clients send without waiting for replies, or on times of about 0.1 s.
const HANGING_TESTS: &str = "/(BRPOPLPUSH with multiple blocked clients|WATCH while still blocked|with non-integer timeout|\
                             Linked LMOVEs|Circular BRPOP|Blocking XREAD: key|new key test|expired events|Timedout|script timeout)";
/// Parts of the names of redis-py tests for unsupported features.
const UNSUPPORTED_TESTS: &str = "test_x or acl or bgsave or bit or client or cluster or command_ or config or debug or dump or function or geo or hexp or hpexp or \
                       httl or hpttl or hpersist or lastsave or latency or lcs or lolwut or memory or module or monitor or object or pf or psync or \
                       replica or restore or role or script or shutdown or slaveof or slowlog or sort or stralgo or sync or tfcall or \
                       tfunction or vector or vadd or wait or xa";

/// Returns the directory of the test suites, or prints that the test is skipped.
fn sources_dir() -> Option<PathBuf> {
    Some(tool("pip")?.parent()?.parent()?.join("clients"))
}

/// Starts a separate cluster, because the suites delete all rows.
fn cluster(data: &Path) -> Cluster {
    Cluster::start(Path::new(env!("CARGO_BIN_EXE_shkv")), data, &["--nodes", "1", "--redis", "127.0.0.1:0"])
}

fn port(cluster: &Cluster) -> String {
    cluster.ready()["redis"].as_str().unwrap().rsplit_once(':').unwrap().1.to_owned()
}

/// Returns the output of a program, whatever its exit code.
fn output_of(command: &mut Command) -> String {
    let done = command.output().unwrap();
    String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
}

/// Compares the failed tests with the exceptions.
fn check_failures(part: &str, passed: usize, failed: &BTreeSet<String>, output: &str) -> Result<(), String> {
    let expected = EXPECTED_FAILURES.lines().filter_map(|line| line.strip_prefix(part)?.strip_prefix(": "));
    let expected: BTreeSet<String> = expected.map(str::to_owned).collect();
    println!("{part}: {passed} passed, {} failed as expected", expected.len());
    let new: Vec<&String> = failed.difference(&expected).collect();
    let old: Vec<&String> = expected.difference(failed).collect();
    if passed > 0 && new.is_empty() && old.is_empty() {
        return Ok(());
    }
    let end = &output[output.len().saturating_sub(if passed == 0 { 3_000 } else { 0 })..];
    Err(format!(
        "{part}: {passed} passed; unexpected failures: {new:#?}; in clients.exceptions, but passed: {old:#?} {end}"
    ))
}

/// Checks that a test file of Redis has run to its end. The suite prints no summary after an exception or if it is killed, but it does after
/// its own timeout.
fn check_complete(unit: &str, output: &str) -> Result<(), String> {
    let lines: Vec<&str> = output.lines().map(str::trim).collect();
    if lines.contains(&"The End") && !lines.iter().any(|line| line.ends_with("clients state report follows.")) {
        return Ok(());
    }
    Err(format!("{unit} did not run to its end:\n{}", lines[lines.len().saturating_sub(40)..].join("\n")))
}

#[test]
fn truncated_run_is_an_error() {
    let (start, end) = ("[ok]: ZADD (1 ms)\n", "\n                   The End\n");
    assert_eq!(check_complete("zset", &[start, end].concat()), Ok(()));
    for rest in ["", "[exception]: I/O error\n", &format!("[TIMEOUT]: clients state report follows.\n{end}")] {
        assert!(check_complete("zset", &[start, rest].concat()).unwrap_err().contains("ZADD"), "{rest}");
    }
}

fn check_all(results: Vec<Result<(), String>>) {
    let wrong: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn redis_test_suite_passes() {
    let Some(clients) = sources_dir() else { return };
    if !clients.join("redis-7.0.15").exists() {
        eprintln!("skipped: `tests/tools` has not installed the source of Redis");
        return;
    }
    let once = |(number, unit): (usize, &str)| {
        let data = tempfile::tempdir().unwrap();
        let cluster = cluster(&data.path().join("shkv"));
        // The tests write to their own directory.
        let copied =
            Command::new("cp").arg("-r").arg(clients.join("redis-7.0.15")).arg(data.path().join("redis")).status();
        assert!(copied.unwrap().success());
        for (file, old, new) in EDITS {
            let path = data.path().join(format!("redis/tests/{file}.tcl"));
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(text.contains(old), "{file} does not contain {old}");
            std::fs::write(&path, text.replace(old, new)).unwrap();
        }
        let own_port = (22_000 + number * 100).to_string();
        let mut tests = Command::new("timeout");
        tests.current_dir(data.path().join("redis")).args([
            "250",
            "tclsh",
            "tests/test_helper.tcl",
            "--host",
            "127.0.0.1",
        ]);
        tests.args(["--port", &port(&cluster), "--baseport", &own_port, "--clients", "1", "--single", unit]);
        tests.args([
            "--durable",
            "--ignore-encoding",
            "--ignore-digest",
            "--timeout",
            "60",
            "--tags",
            TAGS,
            "--skiptest",
            HANGING_TESTS,
            "--skiptest",
            SLOW_TESTS,
        ]);
        let output = output_of(&mut tests);
        check_complete(unit, &output)?;
        let line = |line: &str, kind: &str| {
            let plain = line.replace("\u{1b}[0m", "");
            let at = plain.find(kind)?;
            let name = plain[at + kind.len()..].split(" in tests/").next()?;
            Some(
                name.rsplit_once(" (")
                    .filter(|(_, time)| time.ends_with("ms)"))
                    .map_or(name, |(name, _)| name)
                    .to_owned(),
            )
        };
        let passed = output.lines().filter_map(|text| line(text, "]: ").filter(|_| text.contains("ok"))).count();
        let of_kind = |text: &str| text.contains("[err") || text.contains("err\u{1b}") || text.contains("exception");
        let failed = output.lines().filter(|text| of_kind(text)).filter_map(|text| line(text, "]: ")).collect();
        check_failures(unit, passed, &failed, &output)
    };
    // Many tests depend on waits of fractions of a second, so repeat failed files once.
    let run = &|unit| once(unit).or_else(|_| once(unit));
    // Run several files concurrently, because most of their time is spent waiting for the disk.
    std::thread::scope(|scope| {
        let part =
            |first| move || UNITS.into_iter().enumerate().skip(first).step_by(CONCURRENT_UNITS).map(run).collect();
        let running: Vec<_> = (0..CONCURRENT_UNITS).map(|first| scope.spawn(part(first))).collect();
        check_all(running.into_iter().flat_map(|running| -> Vec<_> { running.join().unwrap() }).collect());
    });
}

/// Runs tests with pytest, and compares the failures with the exceptions.
fn pytest(part: &str, command: &mut Command) -> Result<(), String> {
    command.args(["--quiet", "--tb", "no", "--timeout", "20", "-rfE", "--color", "no", "-o", "filterwarnings="]);
    let output = output_of(command);
    let of_summary = |line: &str| {
        let name = line.strip_prefix("FAILED ").or_else(|| line.strip_prefix("ERROR "))?;
        Some(name.split(" - ").next()?.rsplit("::").next()?.to_owned())
    };
    let failed = output.lines().filter_map(of_summary).collect();
    let count = |line: &str| {
        line.split(' ').zip(line.split(' ').skip(1)).find(|(_, word)| word.starts_with("passed"))?.0.parse().ok()
    };
    check_failures(part, output.lines().rev().find_map(count).unwrap_or(0), &failed, &output)
}

#[test]
fn python_client_tests_pass() {
    let Some(clients) = sources_dir() else { return };
    let results = ["redis-5.2.1", "redis-8.2.1"].map(|release| {
        let data = tempfile::tempdir().unwrap();
        let cluster = cluster(data.path());
        let at = clients.join(release);
        let address = format!("redis://127.0.0.1:{}/0", port(&cluster));
        let mut tests = Command::new(at.join("env/bin/python"));
        tests.current_dir(&at).args([
            "-m",
            "pytest",
            "tests/test_commands.py",
            "tests/test_pipeline.py",
            "tests/test_encoding.py",
        ]);
        tests.args(["-k", &format!("not ({UNSUPPORTED_TESTS})"), "--redis-url", &address, "-p", "no:cacheprovider"]);
        pytest(release, &mut tests)
    });
    check_all(results.into());
}

#[test]
fn django_and_cachelib_tests_pass() {
    let Some(clients) = sources_dir() else { return };
    let data = tempfile::tempdir().unwrap();
    let cluster = cluster(&data.path().join("shkv"));
    let (python, port) = (clients.join("redis-8.2.1/env/bin/python"), port(&cluster));

    // The tests contain a fixed port, and start their own server unless `CI` is set.
    let copy = data.path().join("tests");
    std::fs::create_dir(&copy).unwrap();
    for file in std::fs::read_dir(clients.join("cachelib-0.17.2/tests")).unwrap() {
        let file = file.unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap_or_default();
        std::fs::write(copy.join(file.file_name()), text.replace("6360", &port)).unwrap();
    }
    let mut tests = Command::new(&python);
    tests.current_dir(&copy).env("CI", "true").args(["-m", "pytest", "test_redis_cache.py", "-p", "no:asyncio"]);
    let of_cachelib = pytest("cachelib", &mut tests);

    let cache = "django.core.cache.backends.redis.RedisCache";
    let settings = format!(
        "DATABASES = {{name: {{'ENGINE': 'django.db.backends.sqlite3'}} for name in ('default', 'other')}}\n\
         SECRET_KEY = 'x'\nUSE_TZ = False\n\
         CACHES = {{'default': {{'BACKEND': '{cache}', 'LOCATION': 'redis://127.0.0.1:{port}'}}}}\n"
    );
    std::fs::write(data.path().join("shkv_settings.py"), settings).unwrap();
    let mut tests = Command::new(&python);
    tests.current_dir(clients.join("django-5.2.20/tests")).env("PYTHONPATH", data.path());
    let output = output_of(tests.args([
        "runtests.py",
        "--settings",
        "shkv_settings",
        "--parallel",
        "1",
        "-k",
        "RedisCache",
        "cache",
    ]));
    let of_django = if output.contains("\nOK") { Ok(()) } else { Err(output) };
    check_all(vec![of_cachelib, of_django]);
}
