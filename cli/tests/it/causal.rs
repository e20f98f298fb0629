//! The causal key-value store over HTTP with real members: each rule of its specification, and the request sequence that its graders
//! run.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts, waits and stops members, and panics on errors"
)]

use crate::binaries::binary;
use serde_json::{Value, json};
use shkv_tests::http::{Http, Response};
use shkv_tests::{Cluster, Server, is_fully_replicated, wait_for_status};
use std::collections::BTreeSet;
use std::path::Path;

fn address(n: usize) -> String {
    format!("10.10.0.{}:8080", n + 1)
}

fn view(count: usize) -> String {
    (1..=count).map(address).collect::<Vec<_>>().join(",")
}

/// Starts member n, which joins the cluster at `join`, or creates one.
fn start_member(folder: &Path, n: usize, view: &str, shard_count: Option<&str>, join: Option<&str>) -> Server {
    start_member_with_flags(folder, n, view, shard_count, join, &[])
}

/// Starts member n with additional options.
fn start_member_with_flags(
    folder: &Path,
    n: usize,
    view: &str,
    shard_count: Option<&str>,
    join: Option<&str>,
    more: &[&str],
) -> Server {
    let data = folder.join(format!("member{n}"));
    let (address, data) = (address(n), data.to_str().unwrap().to_owned());
    let listen = shkv_tests::free_addr();
    let mut line = vec!["serve", "--data", &data, "--listen", &listen, "--node-listen", "127.0.0.1:0"];
    line.extend(["--http", "127.0.0.1:0", "--shards", "1", "--socket-address", &address, "--view", view]);
    line.extend(shard_count.into_iter().flat_map(|count| ["--shard-count", count]));
    match join {
        Some(join) => line.extend(["--join", join]),
        None => line.extend(["--bootstrap", "--join", &listen]), // the addresses of the view do not exist
    }
    line.extend(more);
    Server::start(binary(), &line)
}

fn http(member: &Server) -> Http {
    Http::new(member.ready()["http"].as_str().unwrap())
}

async fn wait_for(http: &mut Http, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let is_done = |answer: &Response| answer.status == 200 && condition(&answer.json());
    shkv_tests::wait_for(path, async || http.get(path).await, is_done).await.json()
}

#[tokio::test]
async fn causal_key_operations_follow_contract() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--shards", "1"]);
    let mut http = Http::new(cluster.http());
    let path = "/key-value-store/a%20key";
    let error = |body: Value| body["error"].as_str().unwrap().to_owned();

    let missing = http.get(path).await.expect(404);
    assert_eq!(missing, json!({"doesExist": false, "error": "Key does not exist", "message": "Error in GET"}));
    let missing = http.send("DELETE", path, &[], b"").await.expect(404);
    assert_eq!(missing, json!({"doesExist": false, "error": "Key does not exist", "message": "Error in DELETE"}));

    let first = http.json("PUT", path, &json!({"value": 1, "causal-metadata": ""})).await.expect(201);
    assert_eq!((&first["message"], &first["replaced"]), (&"Added successfully".into(), &false.into()));
    assert_eq!(first["version"], first["causal-metadata"]);
    assert_eq!(first["shard-id"], "1");
    let metadata = first["causal-metadata"].clone();
    let value = json!({"any": ["JSON", null, 2.5]});
    let second = http.json("PUT", path, &json!({"value": value, "causal-metadata": metadata})).await.expect(200);
    assert_eq!((&second["message"], &second["replaced"]), (&"Updated successfully".into(), &true.into()));
    let (earlier, later) = (metadata.as_str().unwrap().len(), second["version"].as_str().unwrap());
    assert!(later.len() == earlier && later > metadata.as_str().unwrap(), "the second version must be later");

    let read = http.get(path).await.expect(200);
    let expected = json!({"doesExist": true, "message": "Retrieved successfully", "value": value,
        "version": second["version"], "causal-metadata": second["causal-metadata"], "shard-id": "1"});
    assert_eq!(read, expected);
    let other = http.json("PUT", "/key-value-store/other", &json!({"value": "x", "causal-metadata": later})).await;
    let newest = other.expect(201)["causal-metadata"].clone();
    let read = http.json("GET", path, &json!({"causal-metadata": newest})).await.expect(200);
    assert_eq!(read["causal-metadata"], newest, "a read must not return older metadata than the request has");
    http.json("PUT", "/key-value-store/other", &json!({"value": "no metadata"})).await.expect(200);

    let long = br#"{"value":{"n":123456789012345678901234567890}}"#;
    http.send("PUT", "/key-value-store/other", &[], long).await.expect(200);
    let read = http.get("/key-value-store/other").await.text();
    assert!(read.contains(r#""value":{"n":123456789012345678901234567890}"#), "{read}");

    let refused = http.json("PUT", path, &json!({"causal-metadata": ""})).await.expect(400);
    assert_eq!(refused, json!({"error": "Value is missing", "message": "Error in PUT"}));
    assert_eq!(error(http.json("PUT", path, &json!({"value": null})).await.expect(400)), "Value is missing");
    let fifty = format!("/key-value-store/{}", "é".repeat(50).replace('é', "%C3%A9"));
    http.json("PUT", &fifty, &json!({"value": 1})).await.expect(201);
    let long = format!("/key-value-store/{}", "k".repeat(51));
    let refused = http.json("PUT", &long, &json!({"value": 1})).await.expect(400);
    assert_eq!(refused, json!({"error": "Key is too long", "message": "Error in PUT"}));
    assert_eq!(error(http.json("PUT", &long, &json!({})).await.expect(400)), "Value is missing");
    let forged = json!({"value": 1, "causal-metadata": "not ours"});
    assert!(error(http.json("PUT", path, &forged).await.expect(400)).contains("causal-metadata"));
    assert_eq!(http.send("PUT", path, &[], b"{").await.expect(400)["message"], "Error in PUT");
    for method in ["GET", "PUT", "DELETE"] {
        let body = http.json(method, "/key-value-store/", &json!({"value": 1})).await.expect(400);
        assert_eq!(body, json!({"error": "Key not specified", "message": format!("Error in {method}")}));
        let forged = json!({"value": 1, "causal-metadata": {"a": 1}});
        assert_eq!(http.json(method, path, &forged).await.expect(400)["message"], format!("Error in {method}"));
    }

    let done = http.send("DELETE", path, &[], b"").await.expect(200);
    assert_eq!((&done["doesExist"], &done["message"]), (&true.into(), &"Deleted successfully".into()));
    http.get(path).await.expect(404);
    http.send("DELETE", path, &[], b"").await.expect(404);
    http.json("PUT", path, &json!({"value": 1, "causal-metadata": ""})).await.expect(201);

    let answer = http.send("POST", path, &[], b"{}").await;
    assert_eq!((answer.status, answer.text().as_str()), (405, "This method is unsupported."));
    let answer = http.get("/key-value-store-nowhere").await;
    assert_eq!(answer.status, 404);
    assert_eq!(answer.text(), "Visit the /key-value-store/{key_query} endpoint to query the key store table");
}

#[tokio::test]
async fn grader_sequence_passes_on_every_member() {
    let folder = tempfile::tempdir().unwrap();
    let six = view(6);
    let mut members = vec![start_member(folder.path(), 1, &six, Some("2"), None)];
    let join = members[0].addr();
    // A request before all members have joined must not determine the number of shards.
    http(&members[0]).get("/key-value-store/early").await.expect(404);
    for n in 2..=6 {
        members.push(start_member(folder.path(), n, &six, Some("2"), Some(&join)));
    }
    let mut clients: Vec<Http> = members.iter().map(http).collect();
    for client in &mut clients {
        let output = wait_for(client, "/key-value-store-shard/shard-ids", |_| true).await;
        assert_eq!(output, json!({"message": "Shard IDs retrieved successfully", "shard-ids": "1,2"}));
        let output = wait_for(client, "/key-value-store-view", |output| output["view"] == six).await;
        assert_eq!(output["message"], "View retrieved successfully");
    }
    let mut all = BTreeSet::new();
    for id in ["1", "2"] {
        let path = format!("/key-value-store-shard/shard-id-members/{id}");
        let output = clients[0].get(&path).await.expect(200);
        assert_eq!(output["message"], "Members of shard ID retrieved successfully");
        let shard: Vec<String> = output["shard-id-members"].as_str().unwrap().split(',').map(String::from).collect();
        assert_eq!(shard.len(), 3);
        for (n, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.get(&path).await.expect(200), output);
            if shard.contains(&address(n + 1)) {
                let own_shard = client.get("/key-value-store-shard/node-shard-id").await.expect(200);
                let expected = json!({"message": "Shard ID of the node retrieved successfully", "shard-id": id});
                assert_eq!(own_shard, expected);
            }
        }
        all.extend(shard);
    }
    assert_eq!(all.len(), 6);

    let (mut metadata, mut output) = (json!(""), Vec::new());
    for n in 0..600 {
        let body = json!({"value": format!("value{n}"), "causal-metadata": metadata});
        let put = clients[n % 6].json("PUT", &format!("/key-value-store/key{n}"), &body).await.expect(201);
        assert!(["1", "2"].contains(&put["shard-id"].as_str().unwrap()));
        metadata = put["causal-metadata"].clone();
        output.push(put);
    }
    for n in 0..600 {
        let read = clients[(n + 1) % 6].get(&format!("/key-value-store/key{n}")).await.expect(200);
        assert_eq!(read["value"], format!("value{n}"));
        for field in ["version", "causal-metadata", "shard-id"] {
            assert_eq!(read[field], output[n][field], "{field} of key{n}");
        }
    }
    let mut counts = Vec::new();
    for id in [1, 2] {
        let read = clients[id].get(&format!("/key-value-store-shard/shard-id-key-count/{id}")).await.expect(200);
        counts.push(read["shard-id-key-count"].as_u64().unwrap());
    }
    assert_eq!(counts[0] + counts[1], 600);
    assert!(counts.iter().all(|count| (225..=375).contains(count)), "{counts:?}");

    // A seventh member without a shard count has no shard until it is added to one.
    let seven = view(7);
    members.push(start_member(folder.path(), 7, &seven, None, Some(&join)));
    clients.push(http(&members[6]));
    for client in &mut clients {
        wait_for(client, "/key-value-store-view", |output| output["view"] == seven).await;
    }
    let own_shard = clients[6].get("/key-value-store-shard/node-shard-id").await.expect(200);
    assert_eq!(own_shard["shard-id"], "None");
    let body = json!({"socket-address": address(7)});
    clients[2].json("PUT", "/key-value-store-shard/add-member/9", &body).await.expect(404);
    let unknown_member = json!({"socket-address": "10.10.0.99:8080"});
    clients[2].json("PUT", "/key-value-store-shard/add-member/2", &unknown_member).await.expect(404);
    clients[2].json("PUT", "/key-value-store-shard/add-member/2", &json!({})).await.expect(400);
    let added = clients[2].json("PUT", "/key-value-store-shard/add-member/2", &body).await.expect(200);
    assert_eq!(added["message"], "Member added to shard 2");
    clients[2].json("PUT", "/key-value-store-shard/add-member/2", &body).await.expect(404);
    // A member with an older map accepts the same request again, as if the first one had been interrupted.
    let again = async || clients[3].json("PUT", "/key-value-store-shard/add-member/2", &body).await;
    shkv_tests::wait_for("the member has the new map", again, |answer| answer.status != 200).await.expect(404);
    let own_shard = clients[6].get("/key-value-store-shard/node-shard-id").await.expect(200);
    assert_eq!(own_shard["shard-id"], "2");
    for at in [1, 6] {
        let read = clients[at].get("/key-value-store-shard/shard-id-key-count/2").await.expect(200);
        assert_eq!(read["shard-id-key-count"], counts[1]);
    }
    clients[0].get("/key-value-store-shard/shard-id-key-count/3").await.expect(404);
    clients[0].get("/key-value-store-shard/shard-id-members/x").await.expect(404);
    let too_few =
        clients[5].json("PUT", "/key-value-store-shard/reshard", &json!({"shard-count": 10})).await.expect(400);
    assert_eq!(too_few["message"], "Not enough nodes to provide fault-tolerance with the given shard count!");
    for bad in [json!({}), json!({"shard-count": 0}), json!({"shard-count": "3"})] {
        clients[5].json("PUT", "/key-value-store-shard/reshard", &bad).await.expect(400);
    }
    let done = clients[5].json("PUT", "/key-value-store-shard/reshard", &json!({"shard-count": 3})).await.expect(200);
    assert_eq!(done, json!({"message": "Resharding done successfully"}));
    let (mut sum, mut all) = (0, Vec::new());
    for (id, client) in (1..=3).zip(&mut clients) {
        let output = client.get(&format!("/key-value-store-shard/shard-id-members/{id}")).await.expect(200);
        let shard: Vec<String> = output["shard-id-members"].as_str().unwrap().split(',').map(String::from).collect();
        assert!(shard.len() >= 2, "{output}");
        all.extend(shard);
        let read = client.get(&format!("/key-value-store-shard/shard-id-key-count/{id}")).await.expect(200);
        let count = read["shard-id-key-count"].as_u64().unwrap();
        assert!((150..=250).contains(&count), "{count} of 600 keys are in shard {id}");
        sum += count;
    }
    all.sort();
    assert_eq!((sum, all), (600, (1..=7).map(address).collect()));
    for n in 0..600 {
        let body = json!({"causal-metadata": metadata}); // causal metadata of the shards before the reshard
        let read = clients[n % 7].json("GET", &format!("/key-value-store/key{n}"), &body).await.expect(200);
        assert_eq!(read["value"], format!("value{n}"));
        assert!(["1", "2", "3"].contains(&read["shard-id"].as_str().unwrap()));
    }

    // Manual changes of the view.
    let path = "/key-value-store-view";
    let extra = json!({"socket-address": "10.10.0.99:8080"});
    let done = clients[0].json("PUT", path, &extra).await.expect(201);
    assert_eq!(done["message"], "Replica added successfully to the view");
    let twice = clients[1].json("PUT", path, &extra).await.expect(404);
    assert_eq!(twice, json!({"error": "Socket address already exists in the view", "message": "Error in PUT"}));
    let done = clients[2].json("DELETE", path, &extra).await.expect(200);
    assert_eq!(done["message"], "Replica deleted successfully from the view");
    let twice = clients[3].json("DELETE", path, &extra).await.expect(404);
    assert_eq!(twice, json!({"error": "Socket address does not exist in the view", "message": "Error in DELETE"}));
    let alias = json!({"SA": "10.10.0.98:8080"});
    clients[0].json("PUT", path, &alias).await.expect(201);
    clients[1].json("DELETE", path, &alias).await.expect(200);
    for bad in [json!({}), json!({"socket-address": "no port"}), json!({"socket-address": 1}), json!("x")] {
        for method in ["PUT", "DELETE"] {
            let output = clients[3].json(method, path, &bad).await.expect(400);
            assert_eq!(output["message"], format!("Error in {method}"));
        }
    }

    // A stopped member leaves the view, and returns after a restart. Its keys stay available.
    members.pop().unwrap().kill();
    clients.pop();
    wait_for(&mut clients[0], path, |output| output["view"] == six).await;
    let read = clients[0].get("/key-value-store/key599").await.expect(200);
    assert_eq!(read["causal-metadata"], metadata);
    members.push(start_member(folder.path(), 7, &seven, None, Some(&join)));
    wait_for(&mut clients[0], path, |output| output["view"] == seven).await;
    assert_eq!(http(&members[6]).get("/key-value-store/key599").await.expect(200)["causal-metadata"], metadata);
}

#[tokio::test]
async fn kvs_dialect_2020_returns_arrays() {
    let folder = tempfile::tempdir().unwrap();
    let four = view(4);
    let edition = ["--kvs-dialect", "2020"];
    let mut members = vec![start_member_with_flags(folder.path(), 1, &four, Some("2"), None, &edition)];
    let join = members[0].addr();
    for n in 2..=4 {
        members.push(start_member_with_flags(folder.path(), n, &four, Some("2"), Some(&join), &edition));
    }
    let mut clients: Vec<Http> = members.iter().map(http).collect();
    let list = |view: &str| -> Value { view.split(',').collect() };
    for client in &mut clients {
        let output = wait_for(client, "/key-value-store-view", |output| output["view"] == list(&four)).await;
        assert_eq!(output, json!({"message": "View retrieved successfully", "view": list(&four)}));
        let output = wait_for(client, "/key-value-store-shard/shard-ids", |_| true).await;
        assert_eq!(output, json!({"message": "Shard IDs retrieved successfully", "shard-ids": [1, 2]}));
    }
    for (id, shard) in [(1, [1, 3]), (2, [2, 4])] {
        let output = clients[0].get(&format!("/key-value-store-shard/shard-id-members/{id}")).await.expect(200);
        assert_eq!(output["shard-id-members"], json!(shard.map(address)));
        for n in shard {
            let own_shard = clients[n - 1].get("/key-value-store-shard/node-shard-id").await.expect(200);
            let expected = json!({"message": "Shard ID of the node retrieved successfully", "shard-id": id});
            assert_eq!(own_shard, expected);
        }
    }

    let path = "/key-value-store/key";
    let missing = json!({"doesExist": false, "error": "Key does not exist", "message": "Error in GET"});
    assert_eq!(clients[1].get(path).await.expect(404), missing);
    let mut metadata = json!("");
    for (n, status, message) in [(1, 201, "Added successfully"), (2, 200, "Updated successfully")] {
        let body = json!({"value": n, "causal-metadata": metadata});
        let put = clients[n].json("PUT", path, &body).await.expect(status);
        assert!(put["shard-id"] == 1 || put["shard-id"] == 2, "{put}");
        let expected = json!({"message": message, "replaced": n == 2, "shard-id": put["shard-id"],
            "causal-metadata": put["causal-metadata"]});
        assert_eq!(put, expected);
        metadata = put["causal-metadata"].clone();
        let read = clients[n + 1].json("GET", path, &json!({"causal-metadata": metadata})).await.expect(200);
        let expected = json!({"doesExist": true, "message": "Retrieved successfully", "value": n,
            "causal-metadata": metadata, "shard-id": put["shard-id"]});
        assert_eq!(read, expected);
    }
    let done = clients[0].json("DELETE", path, &json!({"causal-metadata": metadata})).await.expect(200);
    assert_eq!((&done["doesExist"], &done["message"]), (&true.into(), &"Deleted successfully".into()));
    assert!(
        done.get("version").is_none() && done["shard-id"].is_u64() && done["causal-metadata"] != metadata,
        "{done}"
    );
    assert_eq!(clients[3].get(path).await.expect(404), missing);
    for n in 0..60 {
        clients[n % 4].json("PUT", &format!("/key-value-store/key{n}"), &json!({"value": n})).await.expect(201);
    }
    let count_path = |id: u32| format!("/key-value-store-shard/shard-id-key-count/{id}");
    let mut counts = vec![];
    for id in [1, 2] {
        counts.push(clients[3].get(&count_path(id)).await.expect(200)["shard-id-key-count"].as_u64().unwrap());
    }
    assert_eq!(counts.iter().sum::<u64>(), 60);

    // No member can leave a shard of two, but the third member of a shard can move to another one.
    let add = |id: u32| format!("/key-value-store-shard/add-member/{id}");
    let output = clients[0].json("PUT", &add(2), &json!({"socket-address": address(1)})).await.expect(400);
    assert_eq!(output, json!({"error": "Shard 1 would have less than two members", "message": "Error in PUT"}));
    let five = view(5);
    members.push(start_member_with_flags(folder.path(), 5, &five, None, Some(&join), &edition));
    clients.push(http(&members[4]));
    wait_for(&mut clients[4], "/key-value-store-view", |output| output["view"] == list(&five)).await;
    let own_shard = clients[4].get("/key-value-store-shard/node-shard-id").await.expect(200);
    assert_eq!(own_shard["shard-id"], "None");
    for (id, three, two) in [(1_u32, vec![1, 3, 5], 2_u32), (2, vec![2, 4, 5], 1)] {
        let done = clients[1].json("PUT", &add(id), &json!({"socket-address": address(5)})).await.expect(200);
        assert_eq!(done, json!({"message": format!("Member added to shard {id}")}));
        assert_eq!(clients[4].get("/key-value-store-shard/node-shard-id").await.expect(200)["shard-id"], id);
        let shard = |id: u32| format!("/key-value-store-shard/shard-id-members/{id}");
        let output = clients[2].get(&shard(id)).await.expect(200);
        assert_eq!(output["shard-id-members"], three.into_iter().map(address).collect::<Value>());
        let output = clients[2].get(&shard(two)).await.expect(200);
        assert_eq!(output["shard-id-members"].as_array().unwrap().len(), 2);
        assert_eq!(clients[4].get(&count_path(id)).await.expect(200)["shard-id-key-count"], counts[id as usize - 1]);
    }
    let too_few =
        clients[0].json("PUT", "/key-value-store-shard/reshard", &json!({"shard-count": 3})).await.expect(400);
    let text = "Not enough nodes to provide fault-tolerance with the given shard count!";
    assert_eq!(too_few, json!({"message": text}));

    // A shard of two members survives the loss of one.
    members.remove(2).kill();
    let patient = [("shkv-deadline-ms", "50000")];
    for n in 0..60 {
        let (key, body) = (format!("/key-value-store/key{n}"), json!({"value": n + 1}).to_string());
        clients[n % 2].send("PUT", &key, &patient, body.as_bytes()).await.expect(200);
    }
}

/// Returns the first three octets of a loopback address, derived from the process id so that other test processes use other addresses.
fn block() -> String {
    format!("127.{}.{}", std::process::id() % 200 + 20, std::process::id() / 200 % 256)
}

/// Starts a member that is configured only by environment variables.
fn start_by_environment(data: &Path, own: &str, view: &str, shard_count: Option<&str>) -> Result<Server, String> {
    let mut environment = vec![("SOCKET_ADDRESS", own), ("VIEW", view)];
    environment.extend(shard_count.map(|count| ("SHARD_COUNT", count)));
    Server::try_start_with(binary(), &["serve", "--data", data.to_str().unwrap()], &environment)
}

/// Starts members 1 to `count` concurrently, because none is ready before all have started.
fn start_together(count: usize, start: impl Fn(usize) -> Server + Sync) -> Vec<Server> {
    std::thread::scope(|scope| {
        let start = &start;
        let starting = Vec::from_iter((1..=count).map(|n| scope.spawn(move || start(n))));
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    })
}

/// Members that are configured only by environment variables: their own address, the view and the shard count. All other ports are
/// derived, so each member needs its own loopback address.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for several loopback addresses")]
async fn members_start_from_environment_variables() {
    let folder = tempfile::tempdir().unwrap();
    let address = |n: usize| format!("{}.{n}:8080", block());
    let view = |count: usize| (1..=count).map(address).collect::<Vec<_>>().join(",");
    let start = |n: usize, view: &str, shard_count: Option<&str>| {
        start_by_environment(&folder.path().join(format!("member{n}")), &address(n), view, shard_count)
    };
    let four = view(4);
    let mut members = start_together(4, |n| start(n, &four, Some("2")).unwrap());
    let map = shkv_tests::connect(&[members[0].addr()]).await.status().await.unwrap().map.unwrap();
    assert_eq!(map.shards[0].founders, 3, "the first member has not created the cluster alone");
    let mut clients: Vec<Http> = (1..=4).map(|n| Http::new(address(n))).collect();
    for (n, client) in (1..).zip(&mut clients) {
        let ids = wait_for(client, "/key-value-store-shard/shard-ids", |_| true).await;
        assert_eq!(ids["shard-ids"], "1,2");
        wait_for(client, "/key-value-store-view", |output| output["view"] == four).await;
        let own_shard = client.get("/key-value-store-shard/node-shard-id").await.expect(200);
        assert_eq!(own_shard["shard-id"], if n % 2 == 1 { "1" } else { "2" }, "member {n}");
    }
    let body = json!({"value": "sampleValue", "causal-metadata": ""});
    let put = clients[3].json("PUT", "/key-value-store/sampleKey", &body).await.expect(201);

    // A fifth member without a shard count has no shard, but serves all keys.
    let five = view(5);
    members.push(start(5, &five, None).unwrap());
    let mut fifth = Http::new(address(5));
    wait_for(&mut fifth, "/key-value-store-view", |output| output["view"] == five).await;
    let own_shard = fifth.get("/key-value-store-shard/node-shard-id").await.expect(200);
    let expected = json!({"message": "Shard ID of the node retrieved successfully", "shard-id": "None"});
    assert_eq!(own_shard, expected);
    let read = fifth.get("/key-value-store/sampleKey").await.expect(200);
    for field in ["version", "causal-metadata", "shard-id"] {
        assert_eq!(read[field], put[field]);
    }

    // Contradictory settings are refused.
    let error = start(6, &four, Some("2")).err().unwrap();
    assert!(error.contains("VIEW does not have SOCKET_ADDRESS"), "{error}");
}

/// Starts members 1 to `count`, and waits until all are in the view.
async fn start_members(folder: &Path, count: usize, shard_count: &str) -> (Vec<Server>, Vec<Http>) {
    let all = view(count);
    let mut members = vec![start_member(folder, 1, &all, Some(shard_count), None)];
    let join = members[0].addr();
    members.extend((2..=count).map(|n| start_member(folder, n, &all, Some(shard_count), Some(&join))));
    let mut clients: Vec<Http> = members.iter().map(http).collect();
    for client in &mut clients {
        wait_for(client, "/key-value-store-view", |body| body["view"] == all).await;
        wait_for(client, "/key-value-store-shard/shard-ids", |_| true).await;
    }
    (members, clients)
}

/// Returns the shard ids that a member reports, with the number of keys in each.
async fn key_counts(http: &mut Http) -> Vec<(String, u64)> {
    let ids = http.get("/key-value-store-shard/shard-ids").await.expect(200)["shard-ids"].clone();
    let mut counts = Vec::new();
    for id in ids.as_str().unwrap().split(',') {
        let count = http.get(&format!("/key-value-store-shard/shard-id-key-count/{id}")).await.expect(200);
        counts.push((id.to_owned(), count["shard-id-key-count"].as_u64().unwrap()));
    }
    counts
}

#[tokio::test]
async fn all_members_return_key_counts_after_reshard() {
    let folder = tempfile::tempdir().unwrap();
    let (_members, mut clients) = start_members(folder.path(), 4, "2").await;
    for n in 0..40 {
        clients[0].json("PUT", &format!("/key-value-store/key{n}"), &json!({"value": n})).await.expect(201);
    }
    for (round, count) in [1, 2, 1, 2].into_iter().enumerate() {
        let request = json!({"shard-count": count});
        clients[round].json("PUT", "/key-value-store-shard/reshard", &request).await.expect(200);
        for client in &mut clients {
            let counts = key_counts(client).await;
            assert_eq!((counts.len(), counts.iter().map(|(_, keys)| keys).sum()), (count, 40), "round {round}");
        }
    }
}

#[tokio::test]
async fn reshard_survives_loss_of_requesting_member() {
    let folder = tempfile::tempdir().unwrap();
    let (mut members, mut clients) = start_members(folder.path(), 5, "1").await;
    for n in 0..60 {
        clients[0].json("PUT", &format!("/key-value-store/key{n}"), &json!({"value": n})).await.expect(201);
    }
    let mut request = clients.pop().unwrap();
    let resharding = tokio::spawn(async move {
        let body = json!({"shard-count": 2}).to_string();
        request.try_send("PUT", "/key-value-store-shard/reshard", &[], body.as_bytes()).await.is_ok()
    });
    wait_for(&mut clients[0], "/v1/keyspaces/causal/reshard", |output| !output["resharding"].is_null()).await;
    members.pop().unwrap().kill();
    resharding.await.unwrap();

    let read = async || key_counts(&mut clients[0]).await;
    let last = shkv_tests::wait_for("the reshard completes", read, |counts| counts.len() >= 2).await;
    for client in &mut clients {
        assert_eq!(key_counts(client).await, last);
        assert_eq!(last.iter().map(|(_, keys)| keys).sum::<u64>(), 60);
        let put = client.json("PUT", "/key-value-store/key1", &json!({"value": 1})).await.expect(200);
        assert!(last.iter().any(|(id, _)| put["shard-id"] == **id), "{put}");
    }
}

#[tokio::test]
async fn each_node_of_up_belongs_to_one_shard() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--shards", "1", "--nodes", "4", "--node-http", "127.0.0.1:0"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let mut front = Http::new(cluster.http());
    let nodes: Vec<String> =
        cluster.ready()["nodes"].as_array().unwrap().iter().map(|node| node["http"].as_str().unwrap().into()).collect();

    let path = "/key-value-store-view";
    front.json("PUT", path, &json!({"socket-address": "10.10.0.9:8080"})).await.expect(201);
    let mut all: Vec<String> = nodes.iter().cloned().chain(["10.10.0.9:8080".into()]).collect();
    all.sort();
    assert_eq!(front.get(path).await.expect(200)["view"], all.join(","), "the view must list all addresses");

    front.json("PUT", "/key-value-store-shard/reshard", &json!({"shard-count": 2})).await.expect(200);
    let mut shards = Vec::new();
    for id in ["1", "2"] {
        let body = front.get(&format!("/key-value-store-shard/shard-id-members/{id}")).await.expect(200);
        shards.push(body["shard-id-members"].as_str().unwrap().split(',').map(String::from).collect::<BTreeSet<_>>());
    }
    assert!(shards[0].len() == 2 && shards[1].len() == 2 && shards[0].is_disjoint(&shards[1]), "{shards:?}");
    for node in nodes {
        let body = Http::new(node.as_str()).get("/key-value-store-shard/node-shard-id").await.expect(200);
        assert_eq!(body["shard-id"], if shards[0].contains(&node) { "1" } else { "2" });
    }
}

#[tokio::test]
async fn members_without_shard_count_create_one_shard() {
    let folder = tempfile::tempdir().unwrap();
    let address = |n: usize| format!("{}.{}:8080", block(), n + 100);
    let view: String = (1..=3).map(address).collect::<Vec<_>>().join(",");
    let data = |n: usize| folder.path().join(format!("member{n}"));
    let _members = start_together(3, |n| start_by_environment(&data(n), &address(n), &view, None).unwrap());
    let mut clients: Vec<Http> = (1..=3).map(|n| Http::new(address(n))).collect();
    for client in &mut clients {
        wait_for(client, "/key-value-store-view", |body| body["view"] == view).await;
    }
    clients[0].json("PUT", "/key-value-store/key", &json!({"value": "v"})).await.expect(201);
    for client in &mut clients {
        assert_eq!(client.get("/key-value-store/key").await.expect(200)["value"], "v");
        assert_eq!(client.get("/key-value-store-shard/node-shard-id").await.expect(200)["shard-id"], "1");
    }
}

#[tokio::test]
async fn member_without_disk_rejoins() {
    let folder = tempfile::tempdir().unwrap();
    let address = |n: usize| format!("{}.{}:8080", block(), n + 200);
    let view: String = (1..=3).map(address).collect::<Vec<_>>().join(",");
    let data = |n: usize| folder.path().join(format!("member{n}"));
    let start = |n: usize| start_by_environment(&data(n), &address(n), &view, Some("1")).unwrap();
    let mut members = start_together(3, start);
    let (mut first, mut third) = (Http::new(address(1)), Http::new(address(3)));
    wait_for(&mut first, "/key-value-store-shard/shard-ids", |_| true).await; // all three have registered
    first.json("PUT", "/key-value-store/key", &json!({"value": "v"})).await.expect(201);
    // A shard with two voters needs both, so wait for the third replica.
    let client = shkv_tests::connect(&[members[0].addr()]).await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    drop(members.pop()); // stops gracefully
    std::fs::remove_dir_all(data(3)).unwrap();
    members.push(start(3));
    wait_for(&mut third, "/key-value-store/key", |body| body["value"] == "v").await;
    wait_for(&mut first, "/key-value-store-view", |body| body["view"] == view).await;
}
