//! `shkv lock` and the processes of its job: children, orphans, daemons, signals and terminals.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::binaries::binary;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};
use shkv_tests::{Cluster, wait_for_blocking, wait_until_blocking};
use std::io::Write;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Starts `shkv lock job` with a script, in `folder`.
fn lock(cluster: &Cluster, folder: &Path, script: &str) -> Child {
    cluster.command(&["lock", "job", "--ttl", "6s", "--", "sh", "-c", script]).current_dir(folder).spawn().unwrap()
}

/// Waits until a script has written the id of a process to a file, and removes the file.
fn process_in(folder: &Path, file: &str) -> Pid {
    let read = || std::fs::read_to_string(folder.join(file)).unwrap_or_default();
    let text = wait_for_blocking("the process has started", read, |text| text.ends_with('\n'));
    std::fs::remove_file(folder.join(file)).unwrap();
    Pid::from_raw(text.trim().parse().unwrap()).unwrap()
}

fn is_running(process: Pid) -> bool {
    test_kill_process(process).is_ok()
}

fn is_locked(cluster: &Cluster) -> bool {
    cluster.command(&["get", "lock/job"]).output().unwrap().status.success()
}

#[test]
fn no_process_of_a_job_outlasts_its_lock() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    let work = "sh -c 'echo $$ >work; exec sleep 600'";
    let stubborn = "sh -c 'trap \"\" TERM; echo $$ >work; exec sleep 600'";
    for script in [format!("{work}; true"), format!("timeout 600 {work}; true"), format!("setsid -w {work}; true")] {
        let mut holder = lock(&cluster, folder, &script);
        let work = process_in(folder, "work");
        kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
        assert_eq!(holder.wait().unwrap().code(), Some(143), "{script}");
        assert!(!is_running(work) && !is_locked(&cluster), "{script}");
    }

    let mut holder = lock(&cluster, folder, &format!("({stubborn} &); sleep 600"));
    let work = process_in(folder, "work");
    cluster.command(&["del", "lock/job"]).output().unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(4));
    assert!(!is_running(work));

    let mut holder = lock(&cluster, folder, &format!("{stubborn}; true"));
    let work = process_in(folder, "work");
    holder.kill().unwrap();
    holder.wait().unwrap();
    wait_until_blocking("the job of a killed holder ends", || !is_running(work));
}

#[test]
fn job_ends_before_the_lock_of_a_failed_holder_expires() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    // `timeout` moves the work into another process group.
    let script =
        "timeout 600 sh -c 'trap \"echo $$ >terminated\" TERM; echo $$ >work; while :; do sleep 0.1; done'; true";
    for signal in [Signal::STOP, Signal::KILL] {
        let mut command = cluster.command(&["lock", "job", "--ttl", "6s", "--", "sh", "-c", script]);
        let mut holder = command.current_dir(folder).process_group(0).spawn().unwrap();
        let work = process_in(folder, "work");
        kill_process_group(Pid::from_child(&holder), signal).unwrap();
        // The work ignores SIGTERM, and writes no file after it was killed.
        process_in(folder, "terminated");
        wait_until_blocking("the job ends", || !is_running(work));
        let _ = std::fs::remove_file(folder.join("terminated")); // `timeout` repeats the signal
        kill_process(Pid::from_child(&holder), Signal::CONT).unwrap();
        assert_eq!(holder.wait().unwrap().code(), (signal == Signal::STOP).then_some(4));
    }
}

#[test]
fn notice_reaches_only_the_command_and_a_signal_arrives_once() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    let script = "trap 'echo $$ >terminated; echo TERM >>seen' TERM; trap 'echo $$ >noticed' USR1; trap 'exit 3' USR2
        sh -c 'trap \"\" TERM; echo $$ >work; exec sleep 600' & while :; do sleep 0.05; done";
    let mut command = cluster.command(&["lock", "job", "--", "sh", "-c", script]);
    let mut holder = command.current_dir(folder).process_group(0).spawn().unwrap();
    let (id, work) = (Pid::from_child(&holder), process_in(folder, "work"));
    kill_process_group(id, Signal::TERM).unwrap();
    process_in(folder, "terminated");
    kill_process(id, Signal::USR1).unwrap();
    process_in(folder, "noticed");
    assert!(is_running(work));
    kill_process(work, Signal::KILL).unwrap();
    kill_process(id, Signal::USR2).unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(3));
    assert_eq!(std::fs::read_to_string(folder.join("seen")).unwrap(), "TERM\n");
}

#[test]
fn lock_waits_for_background_work_but_not_for_daemons() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    let script = "setsid sh -c 'echo $$ >daemon; exec sleep 600' & sleep 600 & echo $! >work; echo $$ >first; exit 7";
    let mut holder = lock(&cluster, folder, script);
    let [daemon, work, first] = ["daemon", "work", "first"].map(|file| process_in(folder, file));
    wait_until_blocking("the script ends", || !is_running(first));
    let refused = cluster.command(&["lock", "job", "--wait", "1s", "--", "true"]).output().unwrap();
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(5) && error.contains("after 1s; the command was not run"), "{error}");
    kill_process(work, Signal::TERM).unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(7));
    assert!(is_running(daemon) && !is_locked(&cluster));
    kill_process(daemon, Signal::TERM).unwrap();
}

#[test]
fn lock_has_the_exit_codes_and_signals_of_timeout() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    let code = |program: &str| cluster.command(&["lock", "job", "--", program]).output().unwrap().status.code();
    assert_eq!([code("no-such-program"), code("/")], [Some(127), Some(126)]);
    let missing = cluster.command(&["lock", "job", "--output", "json", "--", "no-such-program"]).output().unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&missing.stderr).unwrap()["error"]["kind"], "failed");

    // Tests may have been started in the background, where a shell makes them ignore SIGINT.
    let start_with = |signals: &str, script: &str| {
        let mut command = Command::new("env");
        command.arg(signals).arg(binary()).args(["lock", "job", "--addr", &cluster.addr(), "--", "sh", "-c", script]);
        command.current_dir(folder).spawn().unwrap()
    };
    let mut holder = start_with("--default-signal", "echo $$ >work; exec sleep 600");
    process_in(folder, "work");
    kill_process(Pid::from_child(&holder), Signal::INT).unwrap();
    assert_eq!(holder.wait().unwrap().signal(), Some(Signal::INT.as_raw()), "a script must end, too");
    assert!(!is_locked(&cluster));

    let mut holder = start_with("--ignore-signal=HUP", "kill -HUP $$ $PPID; exit 9");
    assert_eq!(holder.wait().unwrap().code(), Some(9), "nohup applies to the job");
    assert_eq!(start_with("--ignore-signal=CHLD", "exit 8").wait().unwrap().code(), Some(8));

    let mut holder = start_with("--default-signal", "sh -c 'echo $$ >work; exec sleep 600' &");
    let work = process_in(folder, "work");
    kill_process(Pid::from_child(&holder), Signal::INT).unwrap();
    holder.wait().unwrap();
    assert!(!is_running(work), "a background process ignores SIGINT");

    // A file of commands at the prompt.
    let job = "trap 'echo $$ >interrupted' INT; echo $$ >work; while [ ! -e done ]; do sleep 0.05; done; exit 6";
    std::fs::write(folder.join("job"), job).unwrap();
    let mut command = Command::new("env");
    command.arg("--default-signal").arg(binary()).args(["prompt", "--addr", &cluster.addr()]).current_dir(folder);
    let mut prompt = command.stdin(Stdio::piped()).spawn().unwrap();
    prompt.stdin.take().unwrap().write_all(b"lock job -- sh job\n").unwrap();
    process_in(folder, "work");
    kill_process(Pid::from_child(&prompt), Signal::INT).unwrap();
    process_in(folder, "interrupted");
    assert!(is_locked(&cluster));
    std::fs::write(folder.join("done"), "").unwrap();
    assert_eq!(prompt.wait().unwrap().code(), Some(6));
}

/// `script` provides the terminal.
#[test]
fn job_reads_the_terminal_and_gets_ctrl_c_once() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = data.path();
    // SIGUSR1 takes the same way as a second SIGINT would, after it.
    let job = "trap 'echo $$ >interrupted; echo INT >>seen' INT; trap 'exit 3' USR1; read line; echo $line >seen\n\
               echo $HOLDER >holder; while :; do sleep 0.05; done";
    std::fs::write(folder.join("job"), job).unwrap();
    let line = format!(
        "HOLDER=$$ exec env --default-signal '{}' lock job --addr {} -- sh job",
        binary().display(),
        cluster.addr()
    );
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh").current_dir(folder);
    let mut terminal = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut keys = terminal.stdin.take().unwrap();
    keys.write_all(b"typed\n").unwrap();
    let holder = process_in(folder, "holder");
    keys.write_all(b"\x03").unwrap();
    process_in(folder, "interrupted");
    kill_process(holder, Signal::USR1).unwrap();
    assert_eq!(terminal.wait().unwrap().code(), Some(3));
    assert_eq!(std::fs::read_to_string(folder.join("seen")).unwrap(), "typed\nINT\n");
}

#[test]
fn lock_can_leave_background_processes() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let line = ["lock", "job", "--leave-background", "--", "sh", "-c", "sleep 600 & echo $! >work; exit 7"];
    assert_eq!(cluster.command(&line).current_dir(data.path()).status().unwrap().code(), Some(7));
    let work = process_in(data.path(), "work");
    assert!(is_running(work) && !is_locked(&cluster));
    kill_process(work, Signal::TERM).unwrap();
}
