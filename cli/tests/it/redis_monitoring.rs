//! What dashboards read about Redis commands: statistics in INFO, metrics, and the slow log.

use crate::backup::start;
use crate::external_tools::{ToolProcess, tool};
use crate::redis::{Redis, execute};
use crate::redis_info::info;
use shkv_tests::http::Http;
use shkv_tests::{free_addr, wait_for, wait_until};
use std::process::Command;

const FLAGS: [&str; 4] = ["--nodes", "1", "--redis", "127.0.0.1:0"];

fn has_lines(text: &str, lines: &[&str]) -> bool {
    lines.iter().all(|wanted| text.lines().any(|line| line == *wanted))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_command_is_counted_once() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    execute(&mut redis, "MSET text a");
    execute(&mut redis, "CONFIG RESETSTAT");
    redis.pipeline(&["GET a", "get a", "GeT b"]);
    redis.pipeline(&["SET a 1", "SET b 2"]);
    redis.pipeline(&["GET", "LLEN text", "NOSUCH a", "BLPOP list 0.01", "DBSIZE", "MULTI", "SCARD text", "EXEC"]);
    redis.pipeline(&["UNSUBSCRIBE", "INCR text"]);
    let fields = info(&mut redis, "INFO all");
    let without_times = |(name, counts): (&String, &String)| {
        let counts = counts.split(',').filter_map(|count| Some(count.split_once("calls=")?.1));
        Some(format!("{} {}", name.strip_prefix("cmdstat_")?, Vec::from_iter(counts).join("/")))
    };
    assert_eq!(
        Vec::from_iter(fields.iter().filter_map(without_times)).join(", "),
        "blpop 1/0/0, config 1/0/0, dbsize 1/0/0, exec 1/0/0, get 3/1/0, incr 1/0/1, llen 1/0/1, multi 1/0/0, \
         scard 1/0/0, set 2/0/0, unsubscribe 1/0/0"
    );
    assert!(!fields["cmdstat_set"].contains(",usec=0,"));
    let errors = ["errorstat_ERR", "errorstat_WRONGTYPE", "total_error_replies"].map(|name| &fields[name][..]);
    assert_eq!(errors, ["count=3", "count=2", "5"]);

    execute(&mut redis, "CONFIG RESETSTAT");
    assert_eq!(Vec::from_iter(info(&mut redis, "INFO commandstats errorstats").into_keys()), ["cmdstat_config"]);
    let metrics = Http::new(cluster.http()).get("/metrics").await.text();
    let lines = [
        r#"shkv_balancer_redis_commands_total{command="get"} 4"#,
        r#"shkv_balancer_redis_command_errors_total{command="get"} 1"#,
        r#"shkv_balancer_redis_command_seconds_count{command="get"} 3"#,
        r#"shkv_balancer_redis_command_seconds_bucket{le="+Inf",command="set"} 2"#,
    ];
    assert!(has_lines(&metrics, &lines) && !metrics.to_lowercase().contains("nosuch"), "{metrics}");
}

#[test]
fn slow_log_is_bounded_and_follows_its_settings() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    redis.check_replies(
        r#"CONFIG GET slowlog* => ["slowlog-log-slower-than" "10000" "slowlog-max-len" "128"]
        CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 3 => OK
        CLIENT SETNAME worker => OK
        SLOWLOG GET -2 => ERR count should be greater than or equal to -1"#,
    );
    execute(&mut redis, &format!("SADD {}{}", "k".repeat(130), " m".repeat(40)));
    redis.command_line("BLPOP list 0.01");
    let entry = redis.command_line("SLOWLOG GET 1");
    let words = format!(r#"["SADD" "{}... (2 more bytes)"{}"#, "k".repeat(128), r#" "m""#.repeat(29));
    assert!(entry.contains(&format!(r#"{words} "... (11 more arguments)"] "127.0.0.1:"#)), "{entry}");
    assert!(entry.ends_with(r#" "worker"]]"#), "{entry}");
    for wrong in ["slowlog-max-len 1025", "slowlog-max-len -1", "slowlog-max-len 1 slowlog-log-slower-than x"] {
        assert!(redis.command_line(&format!("CONFIG SET {wrong}")).starts_with("ERR CONFIG SET failed"), "{wrong}");
    }
    redis.check_replies("SLOWLOG LEN => 3");
    for off in ["-1", "600000000", "0 slowlog-max-len 0"] {
        let set = format!("CONFIG SET slowlog-log-slower-than {off}");
        assert_eq!(redis.pipeline(&[&set, "SLOWLOG RESET", "PING", "SLOWLOG GET -1"]), ["OK", "OK", "PONG", "[]"]);
    }
}

#[test]
fn slow_log_has_the_cause_and_not_those_who_waited() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    execute(&mut redis, "CONFIG SET slowlog-log-slower-than 1");
    execute(&mut redis, "EVAL for\ti=1,1e5\tdo\tend 0");
    for _ in 0..3 {
        redis.pipeline(&["SET a 1", "SET b 2"].repeat(30));
    }
    let log = redis.command_line("SLOWLOG GET 128");
    assert!(log.contains(r#"["EVAL""#) && !log.contains(r#"["SET""#), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools"]
async fn redis_exporter_reads_the_statistics() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    for line in ["CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2", "SET a 1 EX 900", "SET b 1", "LLEN a"] {
        execute(&mut redis, line);
    }
    let addr = free_addr();
    let mut command = Command::new(tool("prometheus-redis-exporter"));
    command.args(["-web.listen-address", &addr, "-redis.addr", cluster.ready()["redis"].as_str().unwrap()]);
    let _exporter = ToolProcess::start(&mut command, "Providing metrics");
    wait_until("the exporter listens", async || tokio::net::TcpStream::connect(&addr).await.is_ok()).await;
    let lines = [
        "redis_up 1",
        "redis_slowlog_length 2",
        r#"redis_commands_total{cmd="llen"} 1"#,
        r#"redis_commands_failed_calls_total{cmd="llen"} 1"#,
        r#"redis_errors_total{err="WRONGTYPE"} 1"#,
        r#"redis_db_keys{db="db0"} 2"#,
        r#"redis_db_keys_expiring{db="db0"} 1"#,
    ];
    let scrape = async || Http::new(&addr).get("/metrics").await.text();
    wait_for("the exporter has the figures", scrape, |text| has_lines(text, &lines)).await;
    let text = scrape().await;
    assert!(!text.contains(r#"err="ERR""#), "the exporter's own commands fail:\n{text}");
}
