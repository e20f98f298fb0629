//! Tests that the tails of status responses and heartbeats keep the bytes of the releases, and have room for more.

use shkv_proto::access::AccessId;
use shkv_proto::message::{
    DomainRoundTrip, HeartbeatLevel, LeaderPlacement, LevelDone, Listener, ListenerKind, ListenerTls, MemberLevels,
    NodeLoad, NodeNotice, NodeStorage, Problem, RedisLoad, StatusListeners, StatusProblems,
};
use shkv_proto::tail::{HeartbeatDoneTail, HeartbeatTail, StatusTail};
use shkv_proto::{KeyspaceId, NodeId};

/// A part that a later release appends.
const LATER_PART: &[u8] = b"\x0bsome future";

const REDIS_LOAD: RedisLoad = RedisLoad { balancer: 9, clients: 2, commands: 30, errors: 4 };

#[test]
fn status_tail_of_each_release_is_decoded() {
    let mut expected = StatusTail::default();
    assert_eq!(StatusTail::decode(&[]), expected, "level 1");

    let mut bytes = vec![1, 2, 6, 0, 1, 5, 0, 0, 0];
    expected.clocks.ahead_ms = vec![(NodeId(2), 3)];
    expected.loads.auto = vec![KeyspaceId(5)];
    assert_eq!(StatusTail::decode(&bytes), expected, "level 2, and level 3 without partitions");

    bytes.extend([1, 5, 1, b'/']);
    expected.separators.all = vec![(KeyspaceId(5), "/".to_owned().try_into().unwrap())];
    assert_eq!(StatusTail::decode(&bytes), expected, "level 3");

    bytes.extend([1, 1, b'k', 1, b't', 0, 0, 0]);
    expected.problems = Some(StatusProblems { all: vec![Problem::new("k", "t")] });
    assert_eq!(StatusTail::decode(&bytes), expected, "level 4");

    bytes.extend([1, 1, b'w', 1, b't', 1, 2, 30, 20, 10]);
    expected.storage.nodes = vec![(NodeId(2), NodeStorage { rows: 30, disk_bytes: 20, returnable_bytes: 10 })];
    expected.warnings = StatusProblems { all: vec![Problem::new("w", "t")] };
    assert_eq!(StatusTail::decode(&bytes), expected, "level 5");

    bytes.extend([1, 1, b'b', 1, 1, b'a', 1, b'b', 90]);
    expected.domains.preferred = vec!["b".into()];
    expected.domains.round_trips = vec![DomainRoundTrip { domains: ["a".into(), "b".into()], time_us: 90 }];
    bytes.extend([2, 1, 0, 3, b'a', b':', b'1', 0]);
    let redis = Listener { kind: ListenerKind::Redis, addr: "a:1".into(), keyspace: None };
    expected.listeners = Some(StatusListeners { tls: ListenerTls::Required, all: vec![redis] });
    assert_eq!(expected.encode().unwrap(), bytes);
    assert_eq!(StatusTail::decode(&bytes), expected, "level 7");

    let level = LevelDone { level: 7, hold: true, highest: 8, behind: vec![] };
    let leaders = LeaderPlacement::default();
    bytes.extend([7, 1, 8, 0]);
    bytes.extend(shkv_proto::codec::encode(&leaders).unwrap());
    expected.settings = Some((level, leaders));
    assert_eq!(expected.encode().unwrap(), bytes);
    assert_eq!(StatusTail::decode(&[&bytes, LATER_PART].concat()), expected);
}

#[test]
fn status_tail_keeps_the_place_of_empty_parts() {
    let tail = StatusTail { problems: Some(StatusProblems::default()), ..StatusTail::default() };
    assert_eq!(tail.encode().unwrap(), [0; 15]);
    assert_eq!(StatusTail::decode(&[0; 15]), tail);
}

#[test]
fn heartbeat_tail_keeps_the_released_bytes() {
    let tail = HeartbeatTail {
        level: HeartbeatLevel { cluster: 7 },
        revoked: vec![AccessId(0), AccessId(7)],
        quotas: None,
        redis: None,
    };
    assert_eq!(HeartbeatTail::decode(&[]), None);
    assert_eq!(HeartbeatTail::decode(&[7, 2, 0, 7, 0]), Some(tail.clone()));
    let tail = HeartbeatTail { redis: Some(REDIS_LOAD), ..tail };
    let bytes = [7, 2, 0, 7, 0, 1, 9, 2, 30, 4];
    assert_eq!(tail.encode().unwrap(), bytes);
    assert_eq!(HeartbeatTail::decode(&[&bytes, LATER_PART].concat()), Some(tail));
}

#[test]
fn heartbeat_response_tail_keeps_the_released_bytes() {
    assert_eq!(HeartbeatDoneTail::decode(&[]), HeartbeatDoneTail::default());
    let levels_load_notice = [7, 7, 9, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 1, 0, 0];
    let details_history_keyspaces = [7, 0, 1, b'r', 100, 1, b'i', 1, 2, 1, 9, 20, 0, 1, 3, 0];
    let rest = [1, 3, 30, 20, 10, 1, 2, 90, 7, 8, 1, 1, 1, b'a', 1, 9];
    for capacity in [&[0][..], &[1, 9, 200, 150, 30, 4]] {
        let bytes = [&levels_load_notice[..], &details_history_keyspaces, capacity, &rest].concat();
        let tail = HeartbeatDoneTail::decode(&bytes);
        let expected = HeartbeatDoneTail {
            levels: Some(MemberLevels { node: 7, balancers: 7, unix_ms: 9 }),
            load: Some(NodeLoad { watchers: 5, ..NodeLoad::default() }),
            notice: Some(NodeNotice { is_stopping: true, ..NodeNotice::default() }),
            short_histories: vec![KeyspaceId(3)],
            storage: Some(NodeStorage { rows: 30, disk_bytes: 20, returnable_bytes: 10 }),
            round_trips_us: Some(vec![(NodeId(2), 90)]),
            direct_requests: Some(7),
            shard_clock_lead_ms: Some(8),
            is_overloaded: Some(true),
            client_settings: Some(vec![shkv_proto::message::ClientSetting {
                option: "a".into(),
                fingerprints: vec![9],
            }]),
            ..tail.clone()
        };
        assert_eq!(tail, expected);
        let percents =
            tail.capacity.map(|it| (it.total_percent, it.spare_percent, it.thread_percent, it.disk_wait_percent));
        assert_eq!(percents, (capacity.len() > 1).then_some((200, 150, 30, 4)));
        assert_eq!(tail.encode().unwrap(), [&bytes[..], &[0, 0, 0]].concat());
        let level_8 = [1, 1, b'm', 1, 1, b'f', 1, 9, 2, 30, 4];
        let expected = HeartbeatDoneTail {
            starved_of: Some("m".into()),
            unusable_files: vec!["f".into()],
            redis_loads: vec![REDIS_LOAD],
            ..tail
        };
        assert_eq!(HeartbeatDoneTail::decode(&[&bytes[..], &level_8, LATER_PART].concat()), expected);
    }
}
