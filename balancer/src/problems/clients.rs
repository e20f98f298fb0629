//! Warnings about what the members offer to clients. Pure.

use super::{Evidence, founders};
use shkv_proto::NodeId;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::{ClientSetting, ListenerKind};
use shkv_proto::slots::HashFunction;
use std::collections::{BTreeMap, BTreeSet};

/// The facts for these warnings.
#[derive(Debug, Default)]
pub(crate) struct ClientEvidence {
    /// The settings of the live members.
    pub(crate) settings: BTreeMap<NodeId, Vec<ClientSetting>>,
    /// The options of the live nodes whose files cannot be used.
    pub(crate) unusable_files: BTreeMap<NodeId, Vec<String>>,
    /// The address of this balancer, and such options of its process.
    pub(crate) own_unusable_files: (String, Vec<String>),
    /// The listeners of this balancer.
    pub(crate) listeners: Vec<ListenerKind>,
    /// Whether database 0 has a fixed number of shards, and would fit into one.
    pub(crate) could_merge_database_0: bool,
}

/// The members that have the same value of an option.
struct Group<'a> {
    fingerprints: &'a [u64],
    nodes: Vec<NodeId>,
}

/// Describes each option in which members differ. A member that does not report an option is not compared.
pub(super) fn different_settings(evidence: &Evidence<'_>) -> Vec<String> {
    let mut by_option = BTreeMap::<&str, Vec<Group<'_>>>::new();
    for (node, settings) in &evidence.clients.settings {
        for ClientSetting { option, fingerprints } in settings.iter().filter(|it| !founders::is_about_them(it)) {
            let groups = by_option.entry(option).or_default();
            let is_equal = |other: &[u64]| other == fingerprints || other.iter().any(|it| fingerprints.contains(it));
            match groups.iter_mut().find(|group| is_equal(group.fingerprints)) {
                Some(group) => group.nodes.push(*node),
                None => groups.push(Group { fingerprints, nodes: vec![*node] }),
            }
        }
    }
    let different = by_option.into_iter().filter(|(_, groups)| groups.len() > 1);
    different.map(|(option, groups)| describe(evidence, option, &groups)).collect()
}

fn describe(evidence: &Evidence<'_>, option: &str, groups: &[Group<'_>]) -> String {
    let names = |is_set: bool| {
        let selected = groups.iter().filter(|group| group.fingerprints.is_empty() != is_set);
        let mut names = Vec::from_iter(selected.filter_map(|group| evidence.names(group.nodes.iter().copied())));
        names.sort();
        names
    };
    let values = match &names(true)[..] {
        [only] => format!("is set on {only}"),
        several => format!("has one value on {}", several.join(", and another on ")),
    };
    let missing = names(false).pop().map(|names| format!(", but is missing on {names}")).unwrap_or_default();
    format!("{option} {values}{missing}: make it equal, or clients can fail when they move to another member")
}

/// Describes each file of credentials that a process cannot read again.
pub(super) fn unusable_files(evidence: &Evidence<'_>) -> Vec<String> {
    let by_node = &evidence.clients.unusable_files;
    let (own_addr, own) = &evidence.clients.own_unusable_files;
    let describe = |option: &String| {
        let nodes = by_node.iter().filter(|(_, options)| options.contains(option)).map(|(node, _)| *node);
        let names = evidence.names(nodes).unwrap_or_else(|| format!("the balancer at {own_addr}"));
        format!(
            "{option} cannot be used on {names}, so its earlier contents stay valid, and a restart would fail: the log \
             there has the cause"
        )
    };
    BTreeSet::from_iter(by_node.values().flatten().chain(own)).into_iter().map(describe).collect()
}

/// Describes a database 0 that was created without the Redis listeners in mind.
pub(super) fn slow_redis_layout(Evidence { status, clients, .. }: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &status.map else { return vec![] };
    let without_slots = map.keyspace(DEFAULT_KEYSPACE).filter(|it| HashFunction::of(it.id) == HashFunction::WholeKey);
    let Some(database) = without_slots else { return vec![] };
    let shards = map.shards_of(database.id).count();
    let mut warnings = Vec::new();
    if clients.listeners.contains(&ListenerKind::Redis) && clients.could_merge_database_0 && shards > 1 {
        warnings.push(format!(
            "Redis database 0 has {shards} shards, but pipelines and transactions are faster with one: run \
             `shkv keyspace reshard {DEFAULT_KEYSPACE} --shards 1`, and then the same with `--shards auto`"
        ));
    }
    if clients.listeners.contains(&ListenerKind::RedisCluster) {
        warnings.push(
            "one member has all slots, because database 0 was created without --redis-cluster: to divide them, stop its \
             writers, run `shkv backup DIR` and `shkv restore DIR --only default --into db15 --slots`, and send \
             the Redis commands `CLUSTER STANDALONE` and `SWAPDB 0 15`"
                .into(),
        );
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::fixture::status;
    use shkv_proto::message::{NodeHealth, StatusNotices};

    #[test]
    fn members_are_grouped_by_shared_fingerprints() {
        let status = status(&[NodeHealth::Up; 3]);
        let compare = |values: [Option<&[u64]>; 3]| {
            let setting = |value: &[u64]| ClientSetting { option: "--x".into(), fingerprints: value.to_vec() };
            let settings = status.nodes.iter().map(|it| it.0).zip(values.map(|it| Vec::from_iter(it.map(setting))));
            let clients = ClientEvidence { settings: settings.collect(), ..ClientEvidence::default() };
            let notices = StatusNotices::default();
            let texts = different_settings(&Evidence::new(&status, &BTreeMap::new(), &notices).with_clients(clients));
            texts.concat().split(':').next().unwrap().to_owned()
        };
        assert_eq!(compare([Some(&[1]), Some(&[2, 1]), None]), "");
        assert_eq!(compare([Some(&[]); 3]), "");
        assert_eq!(compare([Some(&[1]), Some(&[]), None]), "--x is set on Server1, but is missing on Server2");
        let expected = "--x has one value on Server1, Server3, and another on Server2";
        assert_eq!(compare([Some(&[1]), Some(&[2]), Some(&[1])]), expected);
    }
}
