//! Tokens stay listed or revoked in a cluster that pauses, or is rebuilt with the same secret.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

use crate::backup::{run, run_json, run_refused, start};
use crate::binaries::binary;
use shkv_tests::Frozen;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

fn write_secret(path: &str) {
    std::fs::write(path, Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn token_is_listed_after_a_pause_within_the_timeout() {
    let files = tempfile::tempdir().unwrap();
    let secret = files.path().join("secret").display().to_string();
    write_secret(&secret);
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1", "--secret-file", &secret]);
    let frozen = Frozen::new(&[cluster.pid()]);
    let mut create = cluster.command(&["access", "create", "web", "--timeout", "1m", "--secret-file", &secret]);
    let creating = create.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    std::thread::sleep(Duration::from_secs(3));
    drop(frozen);
    let created = creating.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&created.stderr), "");
    run_json(&cluster, &["access", "revoke", "web", "--secret-file", &secret]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_and_recover_keep_revocations() {
    let files = tempfile::tempdir().unwrap();
    let [secret, token, backup, recovered] =
        ["secret", "token", "backup", "recovered"].map(|name| files.path().join(name).display().to_string());
    let shkv = |args: &[&str]| Command::new(binary()).args(args).output().unwrap();
    write_secret(&secret);
    let admin = ["--secret-file", &secret];
    let flags = ["--nodes", "1", "--shards", "1", "--secret-file", &secret];

    let (data, mut cluster) = start(&flags);
    let created = run(&cluster, &[&admin[..], &["access", "create", "former", "--write", "default"]].concat());
    std::fs::write(&token, created.stdout).unwrap();
    let put = ["--access-token-file", &token, "put", "price", "0"];
    run_json(&cluster, &put);
    let first = run_json(&cluster, &[&admin[..], &["backup", &backup]].concat());
    run_json(&cluster, &[&admin[..], &["access", "revoke", "former"]].concat());
    run_json(&cluster, &[&admin[..], &["access", "create", "later", "--read", "default"]].concat());
    run_json(&cluster, &[&admin[..], &["backup", &backup]].concat());
    cluster.terminate();
    let recovery = shkv(&["recover", data.path().to_str().unwrap(), "--to", &recovered, "--yes"]);
    assert!(recovery.status.success(), "{recovery:?}");

    // The first moment is older than the revocation.
    for restore in [&["restore", &backup, "--at", first["time"].as_str().unwrap()][..], &["restore", &recovered]] {
        let (_data, cluster) = start(&flags);
        run_json(&cluster, &[&admin[..], restore].concat());
        let refusal = run_refused(&cluster, &put);
        assert!(refusal.contains("revoked"), "{restore:?}: {refusal}");
        run_json(&cluster, &[&admin[..], &["access", "revoke", "later"]].concat());
    }
}
