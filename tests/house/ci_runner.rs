//! Tests of `.ci/run`, with steps that only record that they have run.

use super::repository_root;
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

const RECORDING_STEP: &str = r#"echo "${0##*/} $SHKV_CI_PROFILE" >>ran; [[ " $FAILING " != *" ${0##*/} "* ]]"#;

/// The result of `.ci/run`.
struct CiRun {
    exit_code: i32,
    /// The name and the profile of each step that has run.
    steps: Vec<String>,
    errors: String,
}

/// Returns the names of the real steps, and one that `.ci/run` does not list.
fn step_names() -> BTreeSet<String> {
    let entries = fs::read_dir(repository_root().join(".ci/steps")).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).chain(["new".to_owned()]).collect()
}

fn run(arguments: &str, failing: &[&str]) -> CiRun {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    fs::create_dir_all(root.join(".ci/steps")).unwrap();
    fs::copy(repository_root().join(".ci/run"), root.join(".ci/run")).unwrap();
    for name in step_names() {
        fs::write(root.join(".ci/steps").join(name), RECORDING_STEP).unwrap();
    }
    let mut command = Command::new("bash");
    command.arg(root.join(".ci/run")).args(arguments.split_whitespace()).env("FAILING", failing.join(" "));
    let output = command.output().unwrap();
    CiRun {
        exit_code: output.status.code().unwrap(),
        steps: fs::read_to_string(root.join("ran")).unwrap_or_default().lines().map(String::from).collect(),
        errors: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn each_step_belongs_to_a_tier() {
    let runs = ["", "--full", "--search 60"].map(|tier| run(tier, &[]));
    assert!(runs.iter().all(|run| run.exit_code == 0));
    let mut unused = step_names();
    for step in runs.iter().flat_map(|run| &run.steps) {
        unused.remove(step.split(' ').next().unwrap());
    }
    assert_eq!(Vec::from_iter(unused), ["quick", "tools"], "only these have no checks of their own");
}

#[test]
fn gate_ends_at_its_first_failure() {
    let gate = run("", &["lints"]);
    assert_eq!(gate.exit_code, 1);
    assert_eq!(gate.steps, ["format dev", "lints dev"]);
}

#[test]
fn full_run_continues_and_lists_all_failures() {
    let full = run("--full", &["lints", "etcd"]);
    assert_eq!(full.exit_code, 1);
    assert_eq!(full.steps, run("--full", &[]).steps);
    assert!(full.errors.ends_with("failed steps: lints etcd\n"), "{}", full.errors);
}

#[test]
fn named_step_uses_the_build_of_its_tier() {
    assert_eq!(run("python etcd", &[]).steps, ["python dev", "etcd release"]);
    assert_eq!(run("--all etcd", &[]).steps, ["etcd release"]);
    assert_eq!(run("etcd --dev", &[]).steps, ["etcd dev"]);
}

#[test]
fn wrong_arguments_run_nothing() {
    for arguments in ["format none", "../run", "--ful", "--search", "--search 0", "--search 1h", "--full --quick"] {
        let refused = run(arguments, &[]);
        assert_eq!(refused.exit_code, 2, "{arguments}");
        assert!(refused.steps.is_empty(), "{arguments}");
    }
}
