//! Runs the containers of the Kubernetes manifest on simulated machines, with the names that its services have, and
//! the health check of their image.

use crate::membership::Machines;
use shkv_tests::{signal, wait_for_blocking};

const MANIFEST: &str = include_str!("../../../packaging/kubernetes.yaml");

/// Returns the arguments of the container that runs `command`, including commented ones, in the variant for Redis
/// Cluster.
fn arguments(command: &str) -> String {
    let variant = MANIFEST.replace("# redis-cluster: ", "");
    let items = variant.lines().map(|line| line.trim().trim_start_matches("# ").strip_prefix("- "));
    Vec::from_iter(items.skip_while(|item| *item != Some(command)).map_while(|item| item)).join(" ")
}

#[test]
#[ignore = "step manual: needs root, for network namespaces, and tools"]
fn manifest_serves_other_namespaces_and_backs_up() {
    let folder = tempfile::tempdir().unwrap();
    let machines = Machines::start(folder.path());
    let in_folder =
        |line: &str| format!("cd {}\nexport SHKV_SECRET=\"$(cat secret)\"\n{line}", folder.path().display());
    let try_run = |line: &str| machines.run(2, &in_folder(line)).map(|output| output.trim().to_owned());
    let run = |line: &str| try_run(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    run(
        "shkv secret > secret && echo sesame > redis-password && shkv access certificate --secret-file secret > ca.pem",
    );
    // The machines have their own file of hosts.
    run("for n in 0 1 2; do echo 10.77.0.$((n + 1)) shkv-$n.shkv shkv-$n.shkv.db.svc; done >> /etc/hosts");
    run("echo 10.77.0.1 shkv-client shkv-client.db.svc >> /etc/hosts");
    let start = |pod: usize| {
        let line = arguments("serve").replace("$(POD_NAME)", &format!("shkv-{pod}")).replace("$(NAMESPACE)", "db");
        let line = line.replace("$(NODE_NAME)", ["one", "two", "three"][pod]);
        let line = line.replace("$(ZONE)", ["east", "east", ""][pod]);
        let line = line.replace("=/data", "=/var/lib/shkv").replace("/run/secrets/shkv/", "");
        machines.serve(pod, &in_folder(&format!("exec shkv {line} \"$@\"")))
    };
    let _members =
        std::thread::scope(|scope| [0, 1, 2].map(|pod| scope.spawn(move || start(pod))).map(|it| it.join().unwrap()));
    let wait_for_output = |line: &str, expected: &str| {
        let is_expected = |output: &Result<String, _>| output.as_ref().is_ok_and(|text| text.contains(expected));
        wait_for_blocking(line, || try_run(line), is_expected).unwrap();
    };
    wait_for_output("shkv status --wait --output json", "domain_loss");
    wait_for_output("shkv nodes --output json", r#""three""#);

    wait_for_output("redis-cli -h shkv-client -p 26379 sentinel get-master-addr-by-name mymaster", ".shkv.db.svc");
    wait_for_output("redis-cli -h shkv-client -a sesame set city Zagreb", "OK");
    wait_for_output("redis-cli -h shkv-client -p 7000 -a sesame cluster nodes", "shkv-2.shkv.db.svc:7000");
    wait_for_output("redis-cli -h shkv-client -p 7000 -a sesame -c get city", "Zagreb");
    let token = run("shkv access create web --read default");
    let auth = format!("redis-cli -h shkv-client AUTH {token}");
    assert!(run(&auth).contains("access tokens from other machines need TLS"));
    assert_eq!(run(&auth.replace("AUTH", "--tls --cacert ca.pem AUTH")), "OK");
    let curl = format!("curl -sSf --noproxy '*' --cacert ca.pem -u web:{token}");
    for host in ["shkv-client", "shkv-client.db.svc", "shkv-1.shkv", "shkv-1.shkv.db.svc"] {
        wait_for_output(&format!("{curl} https://{host}:8080/v1/kv/default/city"), "Zagreb");
    }
    wait_for_output(&format!("{curl} https://shkv-client.db.svc:2379/version"), "etcdserver");

    run(&format!("SHKV_ADDR=shkv-client:7400 shkv {}", arguments("backup").replace("/backup/", "./")));
    run("shkv backup verify ./shkv");
}

#[test]
#[ignore = "step manual: needs root, for network namespaces"]
fn health_check_of_the_image_needs_no_settings() {
    let [check, other] =
        [include_str!("../../../Dockerfile"), include_str!("../../../docker/Dockerfile")].map(|file| {
            let line = file.lines().find(|line| line.starts_with("HEALTHCHECK")).unwrap();
            let words: Vec<String> = serde_json::from_str(line.split_once(" CMD ").unwrap().1).unwrap();
            format!("exec shkv {}", words[1..].join(" "))
        });
    assert_eq!(check, other);
    let folder = tempfile::tempdir().unwrap();
    let machines = Machines::start(folder.path());
    let enter = format!("cd {}", folder.path().display());
    machines.run(0, &format!("{enter} && shkv secret > secret")).unwrap();
    let serve = |machine, line: &str| {
        machines.serve(machine, &format!("{enter} && exec shkv {line} --secret-file secret \"$@\""))
    };
    let _node = serve(1, "node --data node --listen b:9000");
    machines.run(1, &check).unwrap();
    for line in [
        "serve --bootstrap-all --data serve --listen a:9000 --node-listen a:0",
        "up --data up --listen 127.0.0.1:0",
        "balancer --bootstrap-all --nodes b:9000 --listen 0.0.0.0:9001 --advertise a:9001",
    ] {
        assert!(machines.run(0, &check).unwrap_err().contains("no server answers"), "{line}");
        let server = serve(0, line);
        machines.run(0, &check).unwrap();
        signal(server.pid(), "STOP");
        let frozen = machines.run(0, &check);
        server.kill();
        assert!(frozen.unwrap_err().contains("no answer within"), "{line}");
    }
}
