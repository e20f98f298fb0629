//! Runs the programs in `loads/`, which use Redis libraries with many jobs or threads and check their own results.

use crate::backup::start;
use crate::external_tools::installed;
use std::path::Path;
use std::process::Command;

fn run_program(name: &str) {
    let (_folder, cluster) = start(&["--redis", "127.0.0.1:0"]);
    let url = format!("redis://{}/0", cluster.ready()["redis"].as_str().expect("the ready line has `redis`"));
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/loads").join(name);
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "600"]).arg(installed("loads/bin/python")).arg("-B").arg(program).arg(url);
    let output = command.output().expect("`timeout` is installed");
    assert!(output.status.success(), "{name}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "step loads: needs tools"]
fn bullmq_adds_drains_and_cleans_12_000_jobs() {
    run_program("bullmq_load.py");
}

#[test]
#[ignore = "step loads: needs tools"]
fn cacheops_with_48_threads_has_no_failed_query() {
    run_program("cacheops_load.py");
}

#[test]
#[ignore = "step loads: needs tools"]
fn streaq_runs_its_tasks_with_functions() {
    run_program("streaq_load.py");
}
