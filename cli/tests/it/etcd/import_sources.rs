//! Imports from real members of etcd with TLS and authentication.

use super::*;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

/// Starts etcd with TLS, and returns its address.
fn start_with_tls(folder: &Path, flags: &[&str]) -> (ToolProcess, String) {
    let [addr, peer] = [free_addr(), free_addr()];
    let mut command = Command::new(installed("etcd/usr/bin/etcd"));
    command.current_dir(folder).args(["--data-dir", "etcd", "--unsafe-no-fsync"]).args(flags);
    command.args(["listen-client", "advertise-client"].map(|name| format!("--{name}-urls=https://{addr}")));
    command.args(["listen-peer", "initial-advertise-peer"].map(|name| format!("--{name}-urls=http://{peer}")));
    command.arg(format!("--initial-cluster=default=http://{peer}"));
    (ToolProcess::start(&mut command, "serving client traffic securely").0, addr)
}

/// Writes `NAME.crt` and `NAME.key` as `openssl req -x509` does: the certificate is its own authority.
pub(crate) fn write_self_signed(folder: &Path, name: &str) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let pem = |label: &str, der: &[u8]| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", encode(der));
    let certificate = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
    std::fs::write(folder.join(format!("{name}.crt")), certificate).unwrap();
    std::fs::write(folder.join(format!("{name}.key")), pem("PRIVATE KEY", &key.serialize_der())).unwrap();
}

#[test]
#[ignore = "step etcd: needs tools (etcd)"]
fn import_reads_what_etcdctl_reads_behind_tls() {
    let (_data, cluster, _) = start(&[]);
    let self_signed = ["--cert-file", "own.crt", "--key-file", "own.key"];
    for (flags, trusted) in [(&self_signed[..], "own.crt"), (&["--auto-tls"], "etcd/fixtures/client/cert.pem")] {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path();
        write_self_signed(folder, "own");
        write_self_signed(folder, "other");
        let (_etcd, addr) = start_with_tls(folder, flags);
        let etcdctl = |args: &[&str]| {
            let mut command = Command::new(installed("etcd/usr/bin/etcdctl"));
            stdout_of(command.current_dir(folder).args(["--endpoints", &addr, "--cacert", trusted]).args(args))
        };
        let import = |user: &str, authority: &str| {
            cluster.command(&["keyspace", "drop", "copy", "--yes"]).output().unwrap();
            let address = format!("etcds://{user}{addr}");
            let mut command = cluster.command(&["import", &address, "--keyspace", "copy", "--etcd-cacert", authority]);
            command.current_dir(folder);
            command
        };
        etcdctl(&["put", "colour", "blue"]);
        assert!(stdout_of(&mut import("root:unused@", trusted)).starts_with("copied 1 keys"));
        assert!(stderr_of(&mut import("", "other.crt")).contains("invalid peer certificate: "));
        for args in [&["user", "add", "root:tea"][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]] {
            etcdctl(args);
        }
        assert!(stdout_of(&mut import("root:tea@", trusted)).starts_with("copied 1 keys"));
        assert!(stderr_of(&mut import("root:coffee@", trusted)).contains("authentication failed"));
        assert!(stderr_of(&mut import("", trusted)).contains("user name is empty"));
    }
}
