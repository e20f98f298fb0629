//! etcd clients of a closed cluster: tokens and certificates select the keyspace, and limit what a client may do.

use super::*;
use crate::binaries::binary;
use std::path::PathBuf;

const DENIED: &str = "etcdserver: permission denied";

/// A closed cluster with its secret and its certificate.
pub(super) struct ClosedCluster {
    pub(super) cluster: Cluster,
    pub(super) etcd: Gateway,
    pub(super) folder: TempDir,
    _data: TempDir,
}

impl ClosedCluster {
    pub(super) fn start(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let secret = folder.path().join("secret").display().to_string();
        std::fs::write(&secret, stdout_of(Command::new(binary()).arg("secret"))).unwrap();
        let (_data, cluster, etcd) = start(&[&["--secret-file", &secret], flags].concat());
        let closed = Self { cluster, etcd, folder, _data };
        closed.save("cluster.pem", &["access", "certificate"]);
        closed
    }

    /// Returns a command of the operator.
    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.command(args);
        command.arg("--secret-file").arg(self.folder.path().join("secret"));
        command
    }

    /// Writes the output of a command to a file, and returns its path.
    pub(super) fn save(&self, name: &str, args: &[&str]) -> PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, stdout_of(&mut self.command(args))).unwrap();
        path
    }

    /// Returns a client that has logged in with a new token.
    pub(super) fn client(&self, name: &str, rights: &[&str]) -> Gateway {
        let password = stdout_of(self.command(&["access", "create", name]).args(rights));
        let response = self.etcd.call("auth/authenticate", &json!({ "name": "any", "password": password }));
        self.etcd.with_header("authorization", response["token"].as_str().unwrap())
    }
}

#[test]
fn token_selects_the_keyspace_and_limits_its_keys() {
    let closed = ClosedCluster::start(&[]);
    let all = all_keys(json!({}));
    assert_eq!(closed.etcd.error("kv/range", &all), "etcdserver: user name is empty");
    assert_eq!(
        closed.etcd.with_header("authorization", "wrong").error("kv/range", &all),
        "etcdserver: invalid auth token"
    );
    assert!(closed.etcd.error("auth/authenticate", &json!({ "password": "wrong" })).contains("authentication failed"));
    assert_eq!(closed.client("monitor", &[]).error("maintenance/status", &json!({})), DENIED);

    let app = closed.client("app", &["--write", "blue/app/"]);
    assert!(app.error("kv/range", &json!({ "key": encode("app/1") })).contains("not an etcd keyspace yet"));
    let blue = closed.client("blue", &["--write", "blue"]);
    blue.call("lease/grant", &json!({ "ID": 7, "TTL": 600 }));
    blue.call("kv/put", &json!({ "key": encode("private"), "lease": 7 }));
    assert!(closed.client("green", &["--write", "green"]).all().is_empty());

    app.put("app/1", "1");
    let private = json!({ "key": encode("private") });
    for (path, request) in [
        ("kv/range", all.clone()),
        ("kv/put", private.clone()),
        ("kv/deleterange", json!({ "key": encode("app/"), "range_end": encode("z") })),
        ("kv/txn", json!({ "compare": [private] })),
        ("kv/txn", json!({ "failure": [{ "request_txn": { "success": [{ "request_range": private }] } }] })),
        ("kv/put", json!({ "key": encode("app/1"), "lease": 7 })),
        ("lease/revoke", json!({ "ID": 7 })),
        ("lease/timetolive", json!({ "ID": 7, "keys": true })),
        ("kv/compaction", json!({ "revision": 2 })),
    ] {
        assert_eq!(app.error(path, &request), DENIED, "{path} {request}");
    }
    assert!(app.watch(&all).next().unwrap()["cancel_reason"].as_str().unwrap().ends_with(DENIED));

    let reader = closed.client("reader", &["--read", "blue"]);
    assert_eq!(reader.all().len(), 2);
    assert_eq!([reader.error("kv/put", &private), reader.error("lease/grant", &json!({ "TTL": 5 }))], [DENIED; 2]);
    let mut watch = reader.watch(&all);
    watch.next();
    stdout_of(&mut closed.command(&["access", "revoke", "reader"]));
    wait_for_blocking("the token is revoked", || reader.try_call("kv/range", &all), |response| response["code"] == 16);
    blue.put("private", "after the revocation");
    assert_eq!(watch.next().unwrap()["error"]["message"], "etcdserver: invalid auth token");
}

#[test]
fn certificate_has_the_rights_of_its_grant() {
    let closed = ClosedCluster::start(&[]);
    closed.client("blue", &["--write", "blue"]).put("key", "1");
    let import = |into: &str, certificate: &Path| {
        let mut command = closed.command(&["import", &format!("etcds://{}", closed.etcd.addr), "--keyspace", into]);
        command.arg("--etcd-cacert").arg(closed.folder.path().join("cluster.pem")).arg("--etcd-cert").arg(certificate);
        command
    };
    let issue =
        |by: &ClosedCluster, name, right| by.save(name, &["access", "create", name, "--read", right, "--certificate"]);
    let reader = issue(&closed, "reader", "blue");
    stdout_of(&mut import("copy", &reader));
    assert_eq!(stdout_of(&mut closed.command(&["range", "--keyspace", "copy"])), "key\t1\n");

    assert!(stderr_of(&mut import("other", &issue(&closed, "part", "blue/k"))).contains(DENIED));
    let foreign = ClosedCluster::start(&[]);
    let foreign = issue(&foreign, "foreign", "blue");
    assert!(stderr_of(&mut import("other", &foreign)).contains("user name is empty"));
    // It does not prevent a login by token.
    let token = stdout_of(&mut closed.command(&["access", "create", "moved", "--read", "blue"]));
    let url = format!("etcds://app:{}@{}", token.trim(), closed.etcd.addr);
    let mut login = closed.command(&["import", &url, "--keyspace", "by-token"]);
    stdout_of(
        login.arg("--etcd-cert").arg(&foreign).arg("--etcd-cacert").arg(closed.folder.path().join("cluster.pem")),
    );

    stdout_of(&mut closed.command(&["access", "revoke", "reader"]));
    let refusal = || stderr_of(&mut import("copy", &reader));
    wait_for_blocking("the certificate is revoked", refusal, |error| error.contains("invalid auth token"));
}

#[test]
fn unlisted_certificate_is_revoked_by_its_text() {
    let closed = ClosedCluster::start(&[]);
    closed.client("blue", &["--write", "blue"]).put("key", "1");
    // No server can listen on the port 0.
    let offline = ["access", "create", "reader", "--read", "blue", "--certificate", "--addr", "127.0.0.1:0"];
    let certificate = closed.save("reader", &offline);
    assert!(!stdout_of(&mut closed.command(&["access", "list"])).contains("reader"));
    let import = |into: &str| {
        let mut command = closed.command(&["import", &format!("etcds://{}", closed.etcd.addr), "--keyspace", into]);
        command.arg("--etcd-cacert").arg(closed.folder.path().join("cluster.pem")).arg("--etcd-cert").arg(&certificate);
        command
    };
    stdout_of(&mut import("copy"));

    let text = std::fs::read_to_string(&certificate).unwrap();
    stdout_of(closed.command(&["access", "revoke"]).args(["--", &text]));
    let refusal = || stderr_of(&mut import("copy"));
    wait_for_blocking("the certificate is revoked", refusal, |error| error.contains("invalid auth token"));
}

#[test]
fn metrics_need_any_valid_token() {
    let closed = ClosedCluster::start(&[]);
    assert_eq!(closed.etcd.call("auth/status", &json!({}))["enabled"], true);
    let token = stdout_of(&mut closed.command(&["access", "create", "monitor"]));
    let with = |credentials: &str| closed.etcd.with_header("authorization", credentials).metrics();
    for response in [closed.etcd.metrics(), with("Bearer wrong")] {
        assert!(response.starts_with("HTTP/1.0 401") && !response.contains("# TYPE"), "{response}");
    }
    for credentials in [format!("Bearer {token}"), format!("Basic {}", encode(format!("any:{}", token.trim())))] {
        assert!(with(&credentials).contains("# TYPE shkv_"), "{credentials}");
    }
    stdout_of(&mut closed.command(&["access", "revoke", "monitor"]));
    wait_for_blocking("the token is revoked", || with(&format!("Bearer {token}")), |it| it.starts_with("HTTP/1.0 401"));
}
