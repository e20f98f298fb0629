//! `/v1` as a complete interface: counts, requests that are too long, pages of other origins, and the fields in `/openapi.json`.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use serde_json::{Value, json};
use shkv_tests::http::Http;
use std::collections::BTreeSet;
use std::path::Path;

const OWN_PAGE: &str = "https://app.example";

#[tokio::test(flavor = "multi_thread")]
async fn native_api_is_complete_and_documented() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2", "--cors", &format!("*,{OWN_PAGE}")]);
    let mut http = Http::new(cluster.http());
    check_counts(&mut http).await;
    check_long_requests(&mut http).await;
    check_origins(&mut http).await;
    let document = http.get("/openapi.json").await.expect(200);
    check_body_fields(&mut http, &document).await;
    check_query_parameters(&document);
}

async fn check_counts(http: &mut Http) {
    for key in ["a", "b/1", "b/2", "c"] {
        http.send("PUT", &format!("/v1/kv/default/{key}"), &[], b"1").await.expect(200);
    }
    for (query, count) in [("", 4), ("prefix=b/", 2), ("start=b/2", 2), ("start=c&end=a", 0)] {
        assert_eq!(http.get(&format!("/v1/count/default?{query}")).await.expect(200), json!({"count": count}));
    }
    assert_eq!(http.get("/v1/count/defualt").await.expect(404)["error"]["code"], "unknown_keyspace");
    http.get("/v1/count/default?limit=1").await.expect(400);
    for (flag, first) in [("True", "c"), ("1", "c"), ("FALSE", "a")] {
        assert_eq!(http.get(&format!("/v1/kv/default?reverse={flag}")).await.expect(200)["rows"][0]["key"], first);
    }
}

async fn check_long_requests(http: &mut Http) {
    let many_keys = |count| format!("/v1/kv/default?{}", "key=0123456789&".repeat(count));
    http.get(&many_keys(4_000)).await.expect(200);
    for (target, lines) in [(many_keys(4_400), 0), (many_keys(100_000), 0), (many_keys(1), 70)] {
        let refused = http.send("GET", &target, &vec![("accept", "*/*"); lines], b"").await.expect(431);
        assert!(refused["error"]["message"].as_str().unwrap().contains("65536 bytes and 64 lines"), "{refused}");
    }
}

async fn check_origins(http: &mut Http) {
    for (origin, is_allowed) in [(OWN_PAGE, true), ("https://other.example", false)] {
        let from_page = [("origin", origin), ("sec-fetch-site", "cross-site")];
        let read = http.send("GET", "/v1/kv/default/a", &from_page, b"").await;
        assert_eq!(read.header("access-control-allow-origin"), is_allowed.then_some(origin));
        assert_eq!(
            read.header("access-control-expose-headers").is_some_and(|names| names.contains("etag")),
            is_allowed
        );
        let asks = [("access-control-request-method", "PUT"), ("access-control-request-headers", "authorization")];
        let preflight = http.send("OPTIONS", "/v1/kv/default/a", &[from_page, asks].concat(), b"").await;
        assert_eq!(preflight.status, if is_allowed { 204 } else { 403 });
        assert_eq!(preflight.header("access-control-allow-headers"), is_allowed.then_some("authorization"));
        http.send("PUT", "/v1/kv/default/a", &from_page, b"2").await.expect(if is_allowed { 200 } else { 403 });
        let batch_proxy = http.send("GET", "/fetch", &from_page, b"").await;
        assert_eq!(batch_proxy.header("access-control-allow-origin"), Some("*"));
    }
}

/// Returns the names that the server expects instead of the unknown one in `body`.
async fn expected_names(http: &mut Http, (method, path): (&str, &str), body: Value) -> BTreeSet<String> {
    let refused = http.json(method, path, &body).await.expect(400);
    let message = refused["error"]["message"].as_str().unwrap();
    assert!(message.contains("`unknown`"), "{path} {body}: {message}");
    message.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

/// Compares the schema of each JSON body with the fields and operations that the errors of its route list.
async fn check_body_fields(http: &mut Http, document: &Value) {
    let names = |schema: &Value| schema["properties"].as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    let mut bodies = 0;
    for (path, methods) in document["paths"].as_object().unwrap().iter().filter(|(path, _)| path.starts_with("/v1/")) {
        for (method, route) in methods.as_object().unwrap() {
            let schema = &route["requestBody"]["content"]["application/json"]["schema"];
            if schema.is_null() {
                continue;
            }
            bodies += 1;
            let (method, path) = (method.to_uppercase(), path.replace("{keyspace}", "default").replace(['{', '}'], ""));
            let target = (&method[..], &path[..]);
            assert_eq!(expected_names(http, target, json!({"unknown": 1})).await, names(schema), "{target:?}");
            let op_schema = &schema["properties"]["ops"]["items"];
            if op_schema.is_null() {
                continue;
            }
            let ops = expected_names(http, target, json!({"ops": [{"op": "unknown"}]})).await;
            let documented: BTreeSet<String> =
                serde_json::from_value(op_schema["properties"]["op"]["enum"].clone()).unwrap();
            assert_eq!(ops, documented, "{target:?}");
            let mut fields = BTreeSet::from(["op".to_owned()]);
            for op in ops {
                fields.append(&mut expected_names(http, target, json!({"ops": [{"op": op, "unknown": 1}]})).await);
            }
            assert_eq!(fields, names(op_schema), "{target:?}");
        }
    }
    assert!(bodies >= 5, "{bodies} routes have a JSON body");
}

/// Checks that each query parameter that the source of a handler reads is documented for a route of the same file.
fn check_query_parameters(document: &Value) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../balancer/http/src/api");
    let mut checked = 0;
    for file in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let source = std::fs::read_to_string(&file).unwrap();
        let has_path = |path: &str| source.contains(&format!("\"{}\"", path.replace("{key}", "{*key}")));
        let paths = document["paths"].as_object().unwrap().iter().filter(|(path, _)| has_path(path));
        let routes: Vec<&Value> = paths.flat_map(|(_, methods)| methods.as_object().unwrap().values()).collect();
        let parameters = routes.iter().filter_map(|route| route["parameters"].as_array()).flatten();
        let documented: Vec<&Value> = parameters.filter(|it| it["in"] == "query").map(|it| &it["name"]).collect();
        for call in ["query.take(\"", "query.parsed(\"", "query, \""].into_iter().filter(|_| !routes.is_empty()) {
            for name in source.split(call).skip(1).filter_map(|rest| rest.split('"').next()) {
                assert!(documented.contains(&&json!(name)), "{}: {name} is not documented", file.display());
                checked += 1;
            }
        }
    }
    assert!(checked >= 10, "{checked} parameters were found in the source");
}
