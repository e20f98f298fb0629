//! Tests of the messages for single problems, and for their combinations.

use super::fixture::status;
use super::*;
use crate::health::copies::Lag;
use crate::health::tests::start;
use shkv_proto::map::{NodeState, ReplicaRole};
use shkv_proto::message::ForeignMember;
use shkv_proto::{ClusterId, ShardId};

fn all_faults(status: &StatusDone, clocks: &BTreeMap<NodeId, i64>, notices: &StatusNotices) -> Vec<String> {
    find(&Evidence::new(status, clocks, notices)).into_iter().map(|problem| problem.text).collect()
}

fn faults(status: &StatusDone) -> Vec<String> {
    all_faults(status, &BTreeMap::new(), &StatusNotices::default())
}

#[test]
fn outage_names_shards_and_silent_nodes() {
    use NodeHealth::{Down, Suspect, Up};
    assert_eq!(outage(&status(&[Up, Up, Down]), |_| true), None);
    let status = status(&[Up, Suspect, Down]);
    let one = outage(&status, |shard| shard.id == ShardId(2)).unwrap();
    assert_eq!(one, "shard 2 has no majority of replicas: no answer from Server2, Server3");
    assert!(outage(&status, |_| true).unwrap().starts_with("2 of 2 shards have"));
}

#[test]
fn leaderless_shard_is_reported() {
    let mut status = status(&[NodeHealth::Up; 3]);
    status.nodes[0].1 = Err("timed out".into());
    let expected = "2 of 2 shards have no leader yet (no answer from Server1): requests wait for a second or two";
    assert_eq!(faults(&status), [expected]);
}

#[test]
fn healthy_cluster_has_no_problems() {
    let status = status(&[NodeHealth::Up; 3]);
    assert_eq!(faults(&status), Vec::<String>::new());
}

/// Checks for many combinations of faults that the first message contains advice, and that only a cluster without faults is called
/// healthy.
#[test]
fn every_fault_message_has_advice() {
    use NodeHealth::{Down, Suspect, Up};
    let advice = [
        "start ",
        "wait ",
        "requests wait",
        "add a node",
        "are being filled",
        "will be filled",
        "delete rows",
        "replaced",
        "shkv rm",
    ];
    let mut tried = 0;
    for healths in (0..27).map(|n| [n / 9, n / 3 % 3, n % 3].map(|health| [Up, Suspect, Down][health])) {
        for (state, role) in [
            (NodeState::Up, ReplicaRole::Voter),
            (NodeState::Joining, ReplicaRole::Learner),
            (NodeState::Draining, ReplicaRole::Voter),
        ] {
            for (is_led, is_full, provisioner) in
                [(true, false, "none"), (false, false, "process"), (true, true, "docker")]
            {
                let mut status = status(&healths);
                status.control.as_mut().unwrap().provisioner = provisioner.into();
                let map = status.map.as_mut().unwrap();
                map.nodes[2].state = state;
                map.shards.iter_mut().for_each(|shard| shard.replicas[2].role = role);
                for node in status.nodes.iter_mut().filter_map(|(_, node)| node.as_mut().ok()) {
                    node.disk_full = is_full;
                    node.replicas.iter_mut().for_each(|replica| replica.leads &= is_led);
                }
                let first = faults(&status).into_iter().next();
                let is_well = healths == [Up; 3] && role == ReplicaRole::Voter && is_led && !is_full;
                assert_eq!(first.is_none(), is_well, "{first:?}");
                assert!(first.iter().all(|text| advice.iter().any(|advice| text.contains(advice))), "{first:?}");
                tried += 1;
            }
        }
    }
    assert_eq!(tried, 243);
}

#[test]
fn status_of_a_single_node_is_not_healthy() {
    let mut status = status(&[NodeHealth::Up; 3]);
    status.control = None;
    status.nodes.truncate(1);
    let only_fault = |status: &StatusDone| {
        let faults = faults(status);
        faults.len() == 1 && faults[0].starts_with("no balancer has answered")
    };
    assert!(only_fault(&status), "{:?}", faults(&status));
    status.nodes[0].1.as_mut().unwrap().replicas.iter_mut().for_each(|replica| replica.leads = false);
    assert!(only_fault(&status), "{:?}", faults(&status));
}

#[test]
fn status_reports_stopping_node() {
    let status = status(&[NodeHealth::Up, NodeHealth::Suspect, NodeHealth::Up]);
    assert_eq!(faults(&status), ["Server2 stopped or does not answer: wait until it is back before you stop another"]);
}

#[test]
fn member_of_another_cluster_is_named_first() {
    let status = status(&[NodeHealth::Up, NodeHealth::Down, NodeHealth::Up]);
    let notices = StatusNotices::new(vec![ForeignMember::new(ClusterId(8), "b", "b:7401")], vec![]);
    let faults = all_faults(&status, &BTreeMap::new(), &notices);
    assert!(faults.len() == 2 && faults[0].starts_with("b belongs to another cluster"), "{faults:?}");
}

#[test]
fn keyspace_closed_by_restore_is_reported() {
    let restores = vec![(KeyspaceId(1), "2026-04-01T12:00:00.000Z".into()), (KeyspaceId(9), "dropped since".into())];
    let faults = all_faults(&status(&[NodeHealth::Up; 3]), &BTreeMap::new(), &StatusNotices::new(vec![], restores));
    assert!(faults.len() == 1 && faults[0].starts_with("keyspace default is closed until"), "{faults:?}");
}

#[test]
fn status_suggests_removal_of_dead_empty_node() {
    let mut status = status(&[NodeHealth::Up, NodeHealth::Up, NodeHealth::Up, NodeHealth::Down]);
    let advice = |status: &StatusDone| faults(status).pop().unwrap();
    assert!(advice(&status).contains("start it again"), "{}", advice(&status));
    let dead = status.nodes[3].0;
    let shards = &mut status.map.as_mut().unwrap().shards;
    shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.node != dead));
    assert!(advice(&status).contains("`shkv rm Server4`"), "{}", advice(&status));
}

#[test]
fn lagging_copy_is_named_with_its_reason() {
    let mut status = status(&[NodeHealth::Up; 3]);
    status.nodes[0].1.as_mut().unwrap().replicas[0].group.as_mut().unwrap().matched[2].1 -= 1;
    let (clocks, notices, now) = (BTreeMap::new(), StatusNotices::default(), start());
    let third = status.nodes[2].0;
    let mut health = Health::new(now);
    for (node, report) in status.nodes.iter().chain(&status.nodes) {
        health.record_status(*node, report.clone().unwrap(), now);
    }
    let last_text = |edit: &dyn Fn(&mut Evidence<'_>)| {
        let mut evidence = Evidence::new(&status, &clocks, &notices).with_health(&health, now);
        edit(&mut evidence);
        find(&evidence).pop().unwrap().text
    };
    assert_eq!(last_text(&|_| {}), "Server3 is catching up: wait before you stop another member");
    assert!(last_text(&|evidence| evidence.stalling_disks = [third].into()).contains("because its disk is slow"));
    assert!(
        last_text(&|evidence| evidence.links.broken = [(status.nodes[0].0, third)].into()).contains("a link to it")
    );
    assert!(last_text(&|evidence| evidence.lagging[0].lag = Lag::Stalled).contains("makes no progress"));
    assert!(last_text(&|evidence| evidence.lagging[0].lag = Lag::LostEntries).starts_with("Server3 has lost writes"));
}

#[test]
fn keyspace_without_redundancy_is_not_well() {
    for replicas in [1, 2] {
        let mut status = status(&[NodeHealth::Up; 3]);
        let map = status.map.as_mut().unwrap();
        map.keyspaces[0].replicas = replicas;
        map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(replicas as usize));
        let faults = faults(&status);
        assert!(faults.len() == 1 && faults[0].starts_with("keyspace default has fewer than 3 replicas"), "{faults:?}");
    }
}

#[test]
fn copies_in_one_domain_are_reported_if_avoidable() {
    let mut status = status(&[NodeHealth::Up; 4]);
    let with_domains = |status: &mut StatusDone, domains: [&str; 4]| {
        let map = status.map.as_mut().unwrap();
        map.shards.iter_mut().for_each(|shard| shard.replicas.truncate(3));
        map.nodes.iter_mut().zip(domains).for_each(|(node, domain)| node.domain = domain.into());
        faults(status)
    };
    let expected = "2 of 2 shards have several copies in the domain a: wait until they have moved";
    assert_eq!(with_domains(&mut status, ["a", "a", "b", "c"]), [expected]);
    assert_eq!(with_domains(&mut status, ["a", "a", "b", "b"]), Vec::<String>::new());
    assert_eq!(with_domains(&mut status, ["a", "b", "c", "a"]), Vec::<String>::new());
}

#[test]
fn wrong_clock_is_reported() {
    let status = status(&[NodeHealth::Up; 3]);
    let ahead = (1..=3).zip([-2_500, 0, 999]).map(|(n, ahead)| (NodeId(n << 60), ahead)).collect();
    let text = all_faults(&status, &ahead, &StatusNotices::default());
    assert_eq!(text, ["the clock of Server1 is 2.5 s behind the others: rows in shards that it leads may expire late"]);
}

#[test]
fn too_few_replicas_and_nodes_are_reported() {
    use NodeHealth::Up;
    let healthy = status(&[Up; 3]);
    assert_eq!(too_few_nodes(healthy.map.as_ref().unwrap()), None);
    let two = status(&[Up; 2]);
    assert_eq!(faults(&two), ["2 of 2 shards have only 2 of 3 replicas; add a node"]);
    let mut drained = healthy;
    drained.map.as_mut().unwrap().nodes[0].state = NodeState::Draining;
    assert!(too_few_nodes(drained.map.as_ref().unwrap()).unwrap().contains("only 2 nodes are left for 3 replicas"));
}

#[test]
fn domain_with_a_majority_is_a_warning_only() {
    let found = |domains: [&str; 3]| {
        let mut status = status(&[NodeHealth::Up; 3]);
        let nodes = &mut status.map.as_mut().unwrap().nodes;
        nodes.iter_mut().zip(domains).for_each(|(node, domain)| node.domain = domain.into());
        let (clocks, notices) = (BTreeMap::new(), StatusNotices::default());
        let evidence = Evidence::new(&status, &clocks, &notices);
        assert_eq!(find(&evidence), []);
        warnings(&evidence).into_iter().map(|warning| warning.text).collect::<String>()
    };
    assert!(found(["east", "west", "east"]).starts_with("the loss of the domain east would stop 2 of 2 shards"));
    assert_eq!(found(["east", "west", "north"]) + &found([""; 3]), "");
}

#[test]
fn stalled_reshard_is_a_problem() {
    let status = status(&[NodeHealth::Up; 3]);
    let keyspace = &status.map.as_ref().unwrap().keyspaces[0];
    let stalled = BTreeMap::from([(keyspace.id, "the disk is full".to_owned())]);
    let found =
        find(&Evidence::new(&status, &BTreeMap::new(), &StatusNotices::default()).with_stalled_reshards(stalled));
    let text = format!("the reshard of keyspace {} makes no progress: the disk is full", keyspace.name);
    assert_eq!(found, [Problem::new("reshard", text)]);
}
