//! Closed clusters of real processes, which require a secret or an access token: access rights, closing an open cluster, and replacing the
//! secret of a running one.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts and kills processes, sleeps, and panics on errors"
)]

use crate::binaries::binary;
use crate::external_tools::{ToolProcess, tool};
use base64::Engine;
use serde_json::Value;
use shkv_client::{AccessToken, Client, ClientConfig, Error, RefusalCode};
use shkv_net::session::{SessionError, connect};
use shkv_proto::NodeId;
use shkv_proto::message::{Failure, Hello, Role};
use shkv_tests::http::Http;
use shkv_tests::{Server, free_addr, is_fully_replicated, wait_for, wait_for_status, wait_until};
use std::io::{BufRead, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// Runs a command without credentials in its environment.
fn shkv(args: &[&str]) -> Output {
    let mut command = Command::new(binary());
    for name in ["SHKV_SECRET", "SHKV_SECRET_FILE", "SHKV_ACCESS_TOKEN_FILE"] {
        command.env_remove(name);
    }
    command.env("SHKV_ACCESS_TOKEN", "").args(args).stdin(Stdio::null()).output().unwrap()
}

fn stdout_of(args: &[&str]) -> String {
    let output = shkv(args);
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the error message of a command that is refused.
fn stderr_of_refused(args: &[&str]) -> String {
    let output = shkv(args);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{args:?}: {error}{}", String::from_utf8_lossy(&output.stdout));
    error
}

/// A secret, and the certificate that release 0.2.0 has exported for it.
const RELEASED_SECRET: &str = "shkv-secret-1-BJISFPj5CgwqzW0_5YF4IEKPM8pLMQLQmhdrMQSE-ZOsM2Ql\n";
const RELEASED_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBEzCBxqADAgECAgEBMAUGAytlcDAPMQ0wCwYDVQQDDARzaGt2MCAXDTc1MDEw
MTAwMDAwMFoYDzQwOTYwMTAxMDAwMDAwWjAPMQ0wCwYDVQQDDARzaGt2MCowBQYD
K2VwAyEA4J92yKDVu7KRbIlwA+HkLeoFkj/ofdP3b/IRYJG4Qa+jRTBDMA4GA1Ud
DwEB/wQEAwICBDAdBgNVHQ4EFgQUxgSQzX6JB8dwJg6bceyFYlWBDwswEgYDVR0T
AQH/BAgwBgEB/wIBADAFBgMrZXADQQDmJVxdjwjQRxFIsbEyOOn8NPuRZYmgGVDW
YNWB3Mh8zrBtTSBKnhgfaBtEwnFuxZAC/1FJFhEXhgR3Ue8xfggG
-----END CERTIFICATE-----
";

/// Three members of one cluster, each in its own process.
struct ClosedMembers {
    folder: TempDir,
    addrs: Vec<String>,
    http: Vec<String>,
    nodes: Vec<String>,
    servers: Vec<Option<Server>>,
}

impl ClosedMembers {
    fn new() -> Self {
        let addrs = || (0..3).map(|_| free_addr()).collect();
        Self {
            folder: tempfile::tempdir().unwrap(),
            addrs: addrs(),
            http: addrs(),
            nodes: addrs(),
            servers: vec![None, None, None],
        }
    }

    /// Returns the secret file of a member. Each has its own, as on separate machines.
    fn secret(&self, member: usize) -> PathBuf {
        self.folder.path().join(format!("secret{member}"))
    }

    fn set_secrets(&self, text: &str) {
        (0..3).for_each(|member| std::fs::write(self.secret(member), text).unwrap());
    }

    /// Changes the secret files, and waits until every member has read its own.
    async fn replace_secrets(&mut self, text: &str) {
        let reloads = |server: &mut Server| server.stderr().matches("the secrets of this member were replaced").count();
        let before: Vec<usize> = self.servers.iter_mut().flatten().map(reloads).collect();
        self.set_secrets(text);
        for (server, before) in self.servers.iter_mut().flatten().zip(before) {
            wait_until("a member has read the new secrets", async || reloads(server) > before).await;
        }
    }

    fn args(&self, number: usize, more: &[&str]) -> Vec<String> {
        let (name, data) = (format!("m{number}"), self.folder.path().join(format!("m{number}")));
        let join = self.addrs.join(",");
        let mut line = vec!["serve", "--bootstrap", "--name", &name, "--data", data.to_str().unwrap()];
        line.extend(["--join", &join, "--listen", &self.addrs[number], "--http", &self.http[number]]);
        line.extend(["--node-listen", &self.nodes[number], "--shards", "4"]);
        line.into_iter().chain(more.iter().copied()).map(str::to_owned).collect()
    }

    /// Restarts a member after a graceful stop.
    fn restart(&mut self, number: usize, more: &[&str]) {
        drop(self.servers[number].take());
        self.servers[number] = Some(start_server(&self.args(number, more)));
    }

    /// Starts all members concurrently, because they wait for each other.
    fn start(&mut self, is_closed: bool) {
        let starting = (0..3).map(|number| {
            let secret = self.secret(number).to_str().unwrap().to_owned();
            let more = if is_closed { &["--secret-file", &secret][..] } else { &[] };
            let line = self.args(number, more);
            std::thread::spawn(move || start_server(&line))
        });
        let starting: Vec<_> = starting.collect();
        self.servers = starting.into_iter().map(|one| Some(one.join().unwrap())).collect();
    }

    /// Returns a client with an administrator's token.
    async fn client(&self) -> Client {
        let token: AccessToken = self.token(&["--admin"]).parse().unwrap();
        connect_as(&self.addrs, &token).await
    }

    fn token(&self, rights: &[&str]) -> String {
        let (secret, addr) = (self.secret(0), self.addrs.join(","));
        let line = ["access", "create", "test", "--secret-file", secret.to_str().unwrap(), "--addr", &addr];
        stdout_of(&[&line, rights].concat()).trim().to_owned()
    }
}

/// Sends a request with curl. Returns the status, or 0 without a response, and the body.
fn curl(args: &[&str]) -> (u32, String) {
    let output = Command::new("curl").args(["-s", "-w", "\n%{http_code}"]).args(args).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (body, status) = text.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

fn start_server(line: &[String]) -> Server {
    Server::start(binary(), &line.iter().map(String::as_str).collect::<Vec<_>>())
}

async fn connect_as(addrs: &[String], token: &AccessToken) -> Client {
    let attempt = async || Client::connect_as(addrs.to_vec(), ClientConfig::default(), token.clone()).await;
    wait_for("a member accepts the token", attempt, Result::is_ok).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_cluster_requires_credentials() {
    let mut members = ClosedMembers::new();
    members.set_secrets(&stdout_of(&["secret"]));
    members.start(true);
    let client = members.client().await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;

    // The command line.
    let (addr, secret) = (members.addrs[0].clone(), members.secret(0));
    let secret = secret.to_str().unwrap();
    assert!(stderr_of_refused(&["status", "--addr", &addr]).contains("closed"));
    assert!(stdout_of(&["status", "--addr", &addr, "--secret-file", secret]).contains("m2"));
    let token_file = members.folder.path().join("token");
    let with = |token: &str, args: &[&str]| {
        std::fs::write(&token_file, token).unwrap();
        let file = token_file.to_str().unwrap().to_owned();
        let line: Vec<String> = args.iter().map(ToString::to_string).collect();
        [line, vec!["--addr".into(), addr.clone(), "--access-token-file".into(), file]].concat()
    };
    let done =
        |token: &str, args: &[&str]| stdout_of(&with(token, args).iter().map(String::as_str).collect::<Vec<_>>());
    let refused = |token: &str, args: &[&str]| {
        stderr_of_refused(&with(token, args).iter().map(String::as_str).collect::<Vec<_>>())
    };
    let city_token = members.token(&["--write", "default/city/"]);
    done(&city_token, &["put", "city/zagreb", "HR"]);
    assert_eq!(done(&city_token, &["get", "city/zagreb"]).trim(), "HR");
    assert_eq!(done(&city_token, &["range", "--prefix", "city/"]).lines().count(), 1);
    assert!(done(&city_token, &["status"]).contains("m2"));
    for args in [
        &["put", "country/hr", "x"][..],
        &["get", "country/hr"],
        &["del", "country/hr"],
        &["range"],
        &["count"],
        &["range", "--prefix", "c"],
        &["keyspace", "create", "mine"],
        &["keyspace", "drop", "default", "--yes"],
        &["drain", "m1"],
        &["rm", "m1"],
        &["add"],
        &["transfer", "1", "m1"],
        &["access", "list"],
        &["access", "revoke", "test"],
    ] {
        let message = refused(&city_token, args);
        assert!(message.contains("write default/city/"), "{args:?}: {message}");
    }
    let reader = members.token(&["--read", "default"]);
    assert_eq!(done(&reader, &["get", "city/zagreb"]).trim(), "HR");
    assert!(refused(&reader, &["put", "city/zagreb", "x"]).contains("may not write"));

    // Invalid tokens.
    let other = members.folder.path().join("other");
    std::fs::write(&other, stdout_of(&["secret"])).unwrap();
    let foreign = stdout_of(&[
        "access",
        "create",
        "x",
        "--admin",
        "--secret-file",
        other.to_str().unwrap(),
        "--addr",
        &free_addr(),
    ]);
    assert!(exit_code_and_stderr(&with(&foreign, &["status"])).1.contains("not a member of the cluster"));
    let mut changed = city_token.clone().into_bytes();
    let last = changed.len() - 5;
    changed[last] = if changed[last] == b'A' { b'B' } else { b'A' };
    assert_ne!(exit_code_and_stderr(&with(&String::from_utf8(changed).unwrap(), &["status"])).0, Some(0));
    let short = members.token(&["--admin", "--expires", "1s"]);
    let status = async || exit_code_and_stderr(&with(&short, &["status"]));
    wait_for("the token expires", status, |(code, error)| *code == Some(2) && error.contains("expired")).await;

    // Revoking a token also closes its open connections. Running commands then read the replacement token from their token file.
    let revoked = members.token(&["--admin", "--expires", "90d"]);
    let holder = connect_as(&members.addrs, &revoked.parse().unwrap()).await;
    holder.put("k", "v").await.unwrap();
    let (file, backup) = (members.folder.path().join("renewed"), members.folder.path().join("backup"));
    let (file, backup) = (file.to_str().unwrap(), backup.to_str().unwrap());
    std::fs::write(file, &revoked).unwrap();
    let (mut watch, mut changes) = follow(&addr, ["--access-token-file", file], &["watch"]);
    let (mut backup, mut moments) =
        follow(&addr, ["--access-token-file", file], &["backup", backup, "--follow", "--every", "1s"]);
    assert!(changes.next().unwrap().unwrap().contains("ready") && moments.next().unwrap().unwrap().contains("unix_ms"));
    let bearer = format!("authorization: Bearer {revoked}");
    let over_http = ["-sN", "-H", &bearer, &format!("http://{}/v1/watch/default", members.http[0])];
    let (mut over_http, mut streamed) = with_lines(Command::new("curl").args(over_http));
    assert!(streamed.next().unwrap().unwrap().contains("ready"));
    let renewed = members.token(&["--admin"]);
    std::fs::write(file, &renewed).unwrap();
    let revoke = |token: &str| stdout_of(&["access", "revoke", token, "--addr", &addr, "--secret-file", secret]);
    revoke(&revoked);
    let error = wait_for_refusal(&holder).await;
    assert!(error.to_string().contains("revoked"), "{error}");
    client.put("after", "1").await.unwrap();
    assert!(changes.any(|line| line.unwrap().contains("after")));
    assert!(!streamed.any(|line| line.unwrap().contains("after")), "a revoked token can still watch over HTTP");
    over_http.wait().unwrap();
    let now = shkv_net::platform::unix_time().as_millis() as u64;
    let unix_ms =
        |line: std::io::Result<String>| serde_json::from_str::<Value>(&line.unwrap()).unwrap()["unix_ms"].as_u64();
    assert!(moments.any(|line| unix_ms(line) > Some(now)));
    let listed = stdout_of(&["access", "list", "--addr", &addr, "--secret-file", secret, "--output", "json"]);
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let is_revoked = |token: &&Value| !token["revoked_unix_s"].is_null();
    assert_eq!(listed["tokens"].as_array().unwrap().iter().filter(is_revoked).count(), 1, "{listed}");
    revoke(&renewed);
    for ended in [&mut watch, &mut backup] {
        assert_eq!(ended.wait().unwrap().code(), Some(2));
        let stderr = std::io::read_to_string(ended.stderr.take().unwrap()).unwrap();
        assert!(stderr.lines().last().unwrap().contains("revoked"), "{stderr}");
    }

    // Peers without the secret are refused in every role.
    let node = wait_for_status(&client, |_| true).await.map.unwrap().nodes[0].addr.clone();
    for addr in [&addr, &node] {
        for role in [Role::Node(NodeId(7)), Role::Balancer, Role::Client] {
            let refused = connect(addr, Hello::new(None, role)).await.err();
            let is_clear = |error: &SessionError| match error {
                SessionError::Refused(Failure::Refusal { code: RefusalCode::NotAllowed, text, .. }) => {
                    text.contains("closed")
                }
                _ => false,
            };
            assert!(refused.as_ref().is_some_and(is_clear), "{role:?} at {addr}: {refused:?}");
        }
    }
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let start_stranger = |data: &TempDir, more: &[&str]| {
        let data = data.path().to_str().unwrap();
        let line = ["node", "--name", "stranger", "--listen", "127.0.0.1:0", "--join", &addr, "--data", data];
        Server::start(binary(), &[&line, more].concat())
    };
    let strangers = [
        (start_stranger(&folders[0], &[]), "closed"),
        (start_stranger(&folders[1], &["--secret-file", other.to_str().unwrap()]), "not a member of the cluster"),
    ];
    for (mut stranger, reason) in strangers {
        let is_refusal = |line: &str| line.contains("does not accept the node") && line.contains(reason);
        wait_for("the node is refused", async || stranger.stderr(), |log| log.lines().any(is_refusal)).await;
        let map = client.newest_map().await.unwrap();
        assert!(map.nodes.iter().all(|node| node.name != "stranger"), "a node without the secret has joined");
    }
}

/// Writes until the client is refused, and returns the refusal. Other errors occur when a member closes the connection.
async fn wait_for_refusal(client: &Client) -> Error {
    let is_refused = |result: &Result<_, Error>| matches!(result, Err(Error::Refused { .. }));
    wait_for("the client is refused", async || client.put("k", "v").await, is_refused).await.unwrap_err()
}

/// Starts a command that runs until it is stopped. Returns the process and the lines that it prints.
fn follow(addr: &str, credentials: [&str; 2], args: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    with_lines(Command::new(binary()).args(args).args(["--addr", addr, "--output", "jsonl"]).args(credentials))
}

fn with_lines(command: &mut Command) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, lines)
}

/// Returns the exit code and the error message of a command.
fn exit_code_and_stderr(args: &[String]) -> (Option<i32>, String) {
    let output = shkv(&args.iter().map(String::as_str).collect::<Vec<_>>());
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_port_accepts_tls_and_tokens() {
    let mut members = ClosedMembers::new();
    members.set_secrets(RELEASED_SECRET);
    members.start(true);
    wait_for_status(&members.client().await, |status| is_fully_replicated(status, 3)).await;
    let at = |scheme: &str, path: &str| format!("{scheme}://{}{path}", members.http[1]);
    let row = "/v1/kv/default/city/zagreb";
    let bearer = format!("authorization: Bearer {}", members.token(&["--write", "default/city/"]));
    assert_eq!(curl(&[&at("http", "/livez")]).0, 200);
    assert_eq!(curl(&[&at("http", row)]).0, 401);
    assert_eq!(curl(&["-X", "PUT", "-d", "HR", "-H", &bearer, &at("http", row)]).0, 200);
    assert_eq!(curl(&["-H", &bearer, &at("http", "/v1/kv/default/country")]).0, 403);
    assert_eq!(curl(&["-H", &bearer, &at("http", "/v1/kv/default?prefix=city/")]).0, 200);
    assert_eq!(curl(&["-H", &bearer, &at("http", "/v1/kv/default")]).0, 403);
    assert_eq!(curl(&["-H", &bearer, "-X", "POST", "-d", "{\"n\":1}", &at("http", "/add")]).0, 403);
    // An idempotency key belongs to its access token.
    let other_bearer = format!("authorization: Bearer {}", members.token(&["--write", "default/city/"]));
    for (bearer, sum) in [(&bearer, 1), (&other_bearer, 2), (&bearer, 1)] {
        let add = ["-H", bearer, "-H", "idempotency-key: 1", "-d", r#"{"ops":[{"op":"add","by":1}]}"#];
        let (_, body) = curl(&[&add[..], &[&at("http", "/v1/kv/default/city/visits")]].concat());
        assert!(body.contains(&format!("\"results\":[{sum}]")), "{body}");
    }
    let watching = format!("authorization: Bearer {}", members.token(&[]));
    for (path, expected) in [("/metrics", 200), ("/v1/status", 200), (row, 403), ("/v1/kv/default?prefix=x", 403)] {
        assert_eq!(curl(&["-H", &watching, &at("http", path)]).0, expected, "{path}");
    }

    let certificate = members.folder.path().join("cluster.pem");
    let secret = members.secret(0);
    std::fs::write(&certificate, stdout_of(&["access", "certificate", "--secret-file", secret.to_str().unwrap()]))
        .unwrap();
    let trust_options = ["--cacert", certificate.to_str().unwrap()];
    assert_eq!(curl(&[&trust_options[..], &["-H", &bearer, &at("https", row)]].concat()), (200, "HR".into()));
    assert_eq!(curl(&["-H", &bearer, &at("https", row)]).0, 0, "curl must not trust the certificate by default");
    let user = format!("me:{}", bearer.rsplit(' ').next().unwrap());
    assert_eq!(curl(&[&trust_options[..], &["-u", &user, &at("https", row)]].concat()), (200, "HR".into()));
    let tls_1_2 = ["--tls-max", "1.2", "-H", &bearer, &at("https", row)];
    assert_eq!(curl(&[&trust_options[..], &tls_1_2].concat()), (200, "HR".into()));
    // A certificate that was exported during a change of the secret is valid whichever line is the first.
    let both = members.folder.path().join("both.secret");
    std::fs::write(&both, stdout_of(&["secret"]) + &std::fs::read_to_string(&secret).unwrap()).unwrap();
    let exported = stdout_of(&["access", "certificate", "--secret-file", both.to_str().unwrap()]);
    std::fs::write(&certificate, exported).unwrap();
    assert_eq!(curl(&[&trust_options[..], &["-H", &bearer, &at("https", row)]].concat()), (200, "HR".into()));
    let released = members.folder.path().join("released.pem");
    std::fs::write(&released, RELEASED_CERTIFICATE).unwrap();
    let trusting_released = ["--cacert", released.to_str().unwrap(), "-H", &bearer, &at("https", row)];
    assert_eq!(curl(&trusting_released), (200, "HR".into()));
}

/// Runs Prometheus with the configuration and the alerts of `docs/operate/monitoring.md`. It must scrape all members,
/// and raise an alert when they stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step programs: needs tools"]
async fn prometheus_scrapes_closed_members_and_alerts() {
    let prometheus = tool("prometheus");
    let mut members = ClosedMembers::new();
    members.set_secrets(RELEASED_SECRET);
    members.start(true);
    wait_for_status(&members.client().await, |status| is_fully_replicated(status, 3)).await;
    let folder = members.folder.path();
    let certificate = stdout_of(&["access", "certificate", "--secret-file", members.secret(0).to_str().unwrap()]);
    std::fs::write(folder.join("cluster.pem"), certificate).unwrap();
    std::fs::write(folder.join("released.pem"), RELEASED_CERTIFICATE).unwrap();
    let page = include_str!("../../../docs/operate/monitoring.md");
    let config = page.split("```\n").find(|part| part.starts_with("scrape_configs:")).unwrap();
    let targets = members.http.iter().map(|addr| format!("'{addr}'")).collect::<Vec<_>>().join(", ");
    let config = config.replace("'a:8080', 'b:8080', 'c:8080'", &targets);
    // Programs in Go verify certificate chains more strictly than curl: a second job uses the certificate of release 0.2.0.
    let (jobs, rules) = config.split_at(config.find("rule_files:").unwrap());
    let released = jobs.replace("scrape_configs:\n", "").replace("job_name: ", "job_name: released-");
    let config = format!("{jobs}{}{rules}", released.replace("cluster.pem", "released.pem"));
    let often = "global: {scrape_interval: 200ms, scrape_timeout: 200ms, evaluation_interval: 200ms}\n";
    std::fs::write(folder.join("prometheus.yml"), format!("{often}{config}")).unwrap();
    std::fs::write(folder.join("prometheus.token"), members.token(&[])).unwrap();
    std::fs::write(folder.join("alerts.yaml"), include_str!("../../../packaging/monitoring/alerts.yaml")).unwrap();
    let listen = free_addr();
    let mut command = Command::new(prometheus);
    command.current_dir(folder).args(["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"]);
    let (_running, _) = ToolProcess::start(
        command.arg(format!("--web.listen-address={listen}")),
        "Server is ready to receive web requests",
    );
    let mut http = Http::new(listen);
    let until = async |http: &mut Http, path: &str, expected: &str| {
        wait_for(path, async || http.get(path).await.text(), |answer| answer.contains(expected)).await;
    };
    until(&mut http, "/api/v1/query?query=sum(up)", r#","6"]"#).await;
    until(&mut http, "/api/v1/alerts", r#""alerts":[]"#).await;
    members.servers.clear();
    until(&mut http, "/api/v1/alerts", "ShkvNoMetrics").await;
}

/// Writes a self-signed certificate for `localhost` and then its private key, as PEM with CR LF line endings. Between the two writes, the
/// files do not match.
fn write_certificate(files: &[PathBuf; 2]) {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let texts = [("CERTIFICATE", own.cert.der().to_vec()), ("PRIVATE KEY", own.signing_key.serialize_der())];
    for (file, (kind, der)) in files.iter().zip(texts) {
        let coded = base64::engine::general_purpose::STANDARD.encode(der);
        std::fs::write(file, format!("-----BEGIN {kind}-----\r\n{coded}\r\n-----END {kind}-----\r\n")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listeners_reload_custom_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (files, secret) = ([path("cert.pem"), path("key.pem")], path("secret"));
    std::fs::write(&secret, stdout_of(&["secret"])).unwrap();
    write_certificate(&files);
    let data = path("data");
    let [cert, key, data, secret] = [&files[0], &files[1], &data, &secret].map(|path| path.to_str().unwrap());
    let line = ["up", "--nodes", "1", "--shards", "1", "--spawn", "process", "--data", data, "--secret-file", secret];
    let more = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--tls-cert", cert, "--tls-key", key];
    let mut server = Server::start(binary(), &[&line[..], &more].concat());
    // Succeeds only if the node, which is a child process, has the secret, too.
    stdout_of(&["put", "k", "v", "--addr", &server.addr(), "--secret-file", secret]);
    let port = server.ready()["http"].as_str().unwrap().rsplit(':').next().unwrap().to_owned();
    let url = format!("https://localhost:{port}/livez");
    let answers = |authority: &Path| curl(&["--cacert", authority.to_str().unwrap(), &url]).0 == 200;
    assert!(answers(&files[0]));

    let old = path("old.pem");
    std::fs::copy(&files[0], &old).unwrap();
    std::fs::write(&files[0], "half a certif").unwrap();
    wait_until("the invalid file is logged", async || server.stderr().contains("what was read before stays in use"))
        .await;
    assert!(answers(&old), "an invalid file must change nothing");
    std::fs::remove_file(secret).unwrap(); // a missing secret file must not prevent reloading the certificate
    write_certificate(&files);
    wait_until("the new certificate is used", async || answers(&files[0])).await;
    assert!(!answers(&old));

    assert!(stderr_of_refused(&["status", "--addr", &server.addr()]).contains("closed"));
    let audited = |error: &str| error.lines().any(|line| line.contains("shkv::audit") && line.contains("refused"));
    wait_until("the refusal is in the audit log", async || audited(&server.stderr())).await;
}

/// Sends a request to every documented route with a token for a prefix that has no rows. No response may contain rows of other prefixes,
/// and nothing may change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn narrow_token_reads_only_its_rows() {
    const MARK: &str = "for others only";
    let mut members = ClosedMembers::new();
    members.set_secrets(&stdout_of(&["secret"]));
    members.start(true);
    let client = members.client().await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let bearer = |rights: &[&str]| format!("authorization: Bearer {}", members.token(rights));
    let (admin, city_bearer) = (bearer(&["--admin"]), bearer(&["--write", "default/city/"]));
    let send = |method: &str, path: &str, body: &str, bearer: &str| {
        let url = format!("http://{}{path}", members.http[0]);
        let line = ["--max-time", "20", "-H", bearer, "-X", method, "-d", body, &url];
        if method == "HEAD" { curl(&["--max-time", "20", "-H", bearer, "-I", &url]) } else { curl(&line) }
    };
    let item =
        format!(r#"{{"key":{{"encoding":"string","data":"k"}},"value":{{"encoding":"string","data":"{MARK}"}}}}"#);
    let rows = [
        ("PUT", "/v1/kv/default/k", MARK.to_owned(), "/v1/kv/default/k"),
        ("PUT", "/set", format!("[{item}]"), "/fetch"),
        ("PUT", "/key-value-store/k", format!(r#"{{"value":"{MARK}"}}"#), "/key-value-store/k"),
    ];
    for (method, path, body, _) in &rows {
        let (status, answer) = send(method, path, body, &admin);
        assert!((200..300).contains(&status), "{path}: {status} {answer}");
    }
    let description: Value = serde_json::from_str(&send("GET", "/openapi.json", "", &city_bearer).1).unwrap();
    let mut count = 0;
    for (path, item) in description["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap().iter().filter(|(_, operation)| operation.is_object()) {
            let path = path.replace("{keyspace}", "default").replace("{key}", "k").replace("{id}", "1");
            let content = operation["requestBody"]["content"].as_object();
            let example =
                content.and_then(|content| content.values().next()).map(|content| content["example"].to_string());
            let (status, answer) = send(&method.to_uppercase(), &path, &example.unwrap_or_default(), &city_bearer);
            assert!(status > 0 && status != 500 && !answer.contains(MARK), "{method} {path}: {status} {answer}");
            count += 1;
        }
    }
    assert!(count > 40, "only {count} routes are described");
    for (_, _, _, path) in &rows {
        let (status, answer) = send("GET", path, "", &admin);
        assert!(status == 200 && answer.contains(MARK), "{path}: {status} {answer}");
    }
    assert_eq!(client.status().await.unwrap().map.unwrap().nodes.len(), 3);
}

/// Tasks that write rows and read them back until stopped. They panic on errors.
struct CheckedWriters {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<()>>,
}

impl CheckedWriters {
    fn start(client: &Client, name: &'static str) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let write = |writer: usize| {
            let (client, stop, done) = (client.clone(), stop.clone(), done.clone());
            async move {
                for n in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let (key, value) = (format!("{name}/{writer}/{}", n % 100), n.to_string());
                    client.put(&key, value.clone()).deadline(Duration::from_secs(20)).await.unwrap();
                    let row = client.get(&key).deadline(Duration::from_secs(20)).await.unwrap().unwrap();
                    assert_eq!(row.value, value.as_bytes(), "{key}");
                    done.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        let writing = (0..4).map(|writer| tokio::spawn(write(writer))).collect();
        Self { stop, done, tasks: writing }
    }

    async fn wait_for_progress(&self) {
        let wanted = self.done.load(Ordering::Relaxed) + 200;
        wait_until("writes continue", async || self.done.load(Ordering::Relaxed) >= wanted).await;
    }

    async fn stop(self) {
        self.wait_for_progress().await;
        self.stop.store(true, Ordering::Relaxed);
        for writing in self.tasks {
            writing.await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_cluster_replaces_its_secret() {
    let mut members = ClosedMembers::new();
    members.start(false);
    let open = Client::connect(members.addrs.iter().cloned()).await.unwrap();
    wait_for_status(&open, |status| is_fully_replicated(status, 3)).await;
    let without_token = CheckedWriters::start(&open, "open");
    without_token.wait_for_progress().await;
    let first = stdout_of(&["secret"]);
    members.set_secrets(&first);
    let secrets: Vec<String> = (0..3).map(|member| members.secret(member).to_str().unwrap().to_owned()).collect();
    for (member, secret) in secrets.iter().enumerate() {
        members.restart(member, &["--secret-file", secret, "--also-open"]);
        wait_for_status(&open, |status| is_fully_replicated(status, 3)).await;
        without_token.wait_for_progress().await;
    }
    // All members now accept clients with and without a token, so clients can be switched one at a time.
    let closed = members.client().await;
    let with_token = CheckedWriters::start(&closed, "closed");
    with_token.wait_for_progress().await;
    without_token.stop().await;
    for (member, secret) in secrets.iter().enumerate() {
        members.restart(member, &["--secret-file", secret]);
        wait_for_status(&closed, |status| is_fully_replicated(status, 3)).await;
        with_token.wait_for_progress().await;
    }
    assert!(Client::connect(members.addrs.iter().cloned()).await.is_err());

    // Replace the secret: first all members accept the new one, then they sign with it, then the old one is removed.
    let second = stdout_of(&["secret"]);
    let (mut watch, mut changes) =
        follow(&members.addrs[0], ["--secret-file", &secrets[0]], &["watch", "--prefix", "last"]);
    assert!(changes.next().unwrap().unwrap().contains("ready"));
    members.replace_secrets(&format!("{first}{second}")).await;
    members.replace_secrets(&format!("{second}{first}")).await;
    let renewed = members.client().await;
    let with_new_token = CheckedWriters::start(&renewed, "renewed");
    with_new_token.wait_for_progress().await;
    with_token.stop().await;
    members.replace_secrets(&second).await;
    with_new_token.wait_for_progress().await;
    let error = wait_for_refusal(&closed).await;
    assert_eq!(error.code(), Some(RefusalCode::NotAllowed), "{error}");
    renewed.put("last", "1").await.unwrap();
    assert!(changes.next().unwrap().unwrap().contains("last"), "the running watch must use the new secret");
    watch.kill().unwrap();
    watch.wait().unwrap();
    with_new_token.stop().await;
}
