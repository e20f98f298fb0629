//! Tokens stay listed or revoked in a cluster that is rebuilt with the same secret.

use crate::backup::{run, run_json, run_refused, start};
use crate::binaries::binary;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn restore_and_recover_keep_revocations() {
    let files = tempfile::tempdir().unwrap();
    let [secret, token, backup, recovered] =
        ["secret", "token", "backup", "recovered"].map(|name| files.path().join(name).display().to_string());
    let shkv = |args: &[&str]| Command::new(binary()).args(args).output().unwrap();
    std::fs::write(&secret, shkv(&["secret"]).stdout).unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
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
