//! Malformed input for real nodes and balancers: log segments, snapshot streams, handshakes and HTTP requests.
//!
//! The harnesses in `tests/src/hostile` are shared with the fuzz targets in `tests/fuzz`, whose corpus is replayed here.

use proptest::collection::vec;
use proptest::prelude::*;
use shkv_tests::hostile::http::{self, SYSTEMS, System};
use shkv_tests::hostile::{json, opening, segment, snapshot};
use std::path::Path;

/// Returns the files of a target's corpus.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let mut files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", folder.display());
    files.iter().map(|file| std::fs::read(file).unwrap()).collect()
}

#[test]
fn corpus_log_segments_open_or_fail_cleanly() {
    corpus("segment").iter().for_each(|bytes| {
        segment::raw(bytes);
        segment::built(bytes);
    });
}

#[test]
fn corpus_snapshot_streams_do_not_stop_a_node() {
    corpus("snapshot").iter().for_each(|bytes| snapshot::stream(bytes));
}

#[test]
fn corpus_http_requests_get_valid_responses() {
    for bytes in corpus("http") {
        let (system, rest) = bytes.split_first().unwrap();
        http::requests(SYSTEMS[usize::from(*system) % SYSTEMS.len()], rest);
    }
}

#[test]
fn corpus_handshakes_and_tokens_are_rejected() {
    corpus("opening").iter().for_each(|bytes| opening::opening(bytes));
    corpus("token").iter().for_each(|bytes| opening::token(bytes));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]

    #[test]
    fn random_log_segment_opens_or_fails_cleanly(bytes in vec(any::<u8>(), 0..600)) {
        segment::raw(&bytes);
    }

    #[test]
    fn random_handshakes_and_tokens_are_rejected(bytes in vec(any::<u8>(), 0..200)) {
        opening::token(&bytes);
        opening::opening(&bytes);
    }

    #[test]
    fn random_log_records_open_or_fail_cleanly(bytes in vec(any::<u8>(), 0..600)) {
        segment::built(&bytes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 25, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_snapshot_stream_does_not_stop_a_node(bytes in vec(any::<u8>(), 0..400)) {
        snapshot::stream(&bytes);
    }

    #[test]
    fn database_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Database, &bytes);
    }

    #[test]
    fn storage_server_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Server, &bytes);
    }

    #[test]
    fn causal_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Causal, &bytes);
    }

    #[test]
    fn pool_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Pool, &bytes);
    }

    #[test]
    fn batch_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Batch, &bytes);
    }

    #[test]
    fn native_api_handles_random_bodies(bytes in vec(any::<u8>(), 0..200)) {
        http::requests(System::Native, &bytes);
    }
}

#[test]
fn misdirected_snapshot_deposes_no_leader() {
    snapshot::misdirected_stream();
}

/// Tries invalid JSON, invalid UTF-8 and deep nesting in place of every value of every route.
#[test]
fn invalid_json_is_handled_at_every_position() {
    let deep = json::nested(100_000);
    for text in
        [&b"\"\\ud800\""[..], b"\"\xff\"", b"1e999", b"{\"a\":1,\"a\":[]}", b"123456789012345678901234567890", &deep]
    {
        SYSTEMS.into_iter().for_each(|system| http::replace_each_value(system, text));
    }
}

/// Sends bodies that have a million elements but are within the size limit.
#[test]
fn every_route_handles_a_million_elements() {
    let lists = [&b"1"[..], b"{}", b"null", b"1e15"].map(|element| json::list(element, 1_000_000));
    SYSTEMS.into_iter().for_each(|system| http::send_to_all_routes(system, &lists));
}

/// Tries a list of a million elements in place of each route's main value. The causal store accepts any value.
#[test]
fn requests_with_million_element_lists_are_handled() {
    let (numbers, texts) = (json::list(b"1e15", 1_000_000), json::list(b"\"sh1\"", 1_000_000));
    let requests = [
        ("POST", "/write", "{\"data\":", &numbers, "}", 400_u16),
        ("PUT", "/update", "{\"Stud_id\":7,\"data\":{\"Stud_name\":", &numbers, "}}", 400),
        ("POST", "/init", "{\"N\":1,\"shards\":[],\"schema\":{\"dtypes\":[],\"columns\":", &texts, "}}", 400),
        ("POST", "/copy", "{\"shards\":", &texts, "}", 400),
        ("PUT", "/key-value-store/long", "{\"value\":", &numbers, "}", 201),
        ("DELETE", "/key-value-store/long", "{\"causal-metadata\":\"\"", &Vec::new(), "}", 200),
        ("POST", "/add", "{\"n\":1,\"hostnames\":", &texts, "}", 400),
        ("POST", "/query", "[{\"encoding\":\"string\",\"data\":", &texts, "}]", 400),
        ("POST", "/v1/txn", "{\"keyspace\":\"default\",\"ops\":", &texts, "}", 400),
        ("POST", "/v1/txn", "{\"ops\":[],\"keyspace\":", &numbers, "}", 400),
    ];
    for (method, path, before, list, after, status) in requests {
        let answered = http::send(method, path, [before.as_bytes(), list, after.as_bytes()].concat());
        assert_eq!(answered, status, "{method} {path}");
    }
}

/// Small JSON values need much more memory when parsed than as text, so a body with too many of them is rejected before it is parsed.
#[test]
fn body_with_too_many_json_values_is_rejected() {
    let objects = json::list(b"{\"a\":0}", 1_000_000);
    for (method, path) in
        [("PUT", "/set"), ("POST", "/v1/txn"), ("POST", "/write"), ("POST", "/add"), ("PUT", "/key-value-store/k")]
    {
        assert_eq!(http::send(method, path, objects.clone()), 413, "{method} {path}");
    }
    assert_eq!(http::send("PUT", "/v1/kv/default/raw", objects), 200, "a raw value is not parsed");
    assert_eq!(http::send("DELETE", "/v1/kv/default/raw", vec![]), 200, "cleanup: later scans would return it");
}

/// Tries a string of 1 MiB in place of every value.
#[test]
fn errors_do_not_echo_long_strings() {
    let text = [b"\"", &vec![b'x'; 1 << 20][..], b"\""].concat();
    SYSTEMS.into_iter().for_each(|system| http::replace_each_value(system, &text));
}
