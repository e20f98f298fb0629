//! Warnings about members that would create a second cluster too easily. Pure.

use super::Evidence;
use shkv_proto::message::ClientSetting;
use std::collections::BTreeSet;

/// The setting of a member that may create a cluster without the others.
pub const FOUNDS_ALONE: &str = "--bootstrap";
/// The setting of a member that first asks all listed members. It has a fingerprint for each of them.
pub const FOUNDS_WITH: &str = "--bootstrap-all";
/// Number of listed members that suffices. With the usual replicas, as many empty disks can lose data anyway.
const LISTED_MIN: usize = 3;

pub(super) fn is_about_them(setting: &ClientSetting) -> bool {
    [FOUNDS_ALONE, FOUNDS_WITH].contains(&&setting.option[..])
}

/// Describes the options with which one or two empty disks lead to a second cluster.
pub(super) fn second_cluster_risks(evidence: &Evidence<'_>) -> Vec<String> {
    let members = &evidence.clients.settings;
    let values_of = |option: &'static str| {
        let settings = members.iter().flat_map(|(node, settings)| settings.iter().map(move |it| (*node, it)));
        settings.filter(move |(_, it)| it.option == option && !it.fingerprints.is_empty())
    };
    let names_of = |option| evidence.names(values_of(option).map(|(node, _)| node));
    let mut warnings = Vec::new();
    if let Some(names) = names_of(FOUNDS_ALONE).filter(|_| members.len() > 1) {
        warnings.push(format!(
            "one empty disk can start a second cluster, whose writes are lost: list all members in --join or VIEW, and \
             use --bootstrap-all on {names}"
        ));
    }
    // Each member may list only the others, so all lists count together.
    let listed = BTreeSet::from_iter(values_of(FOUNDS_WITH).flat_map(|(_, it)| &it.fingerprints)).len();
    if let Some(names) = names_of(FOUNDS_WITH).filter(|_| listed < members.len().min(LISTED_MIN)) {
        warnings.push(format!(
            "--join has only {listed} of {} members, whose empty disks can start a second cluster: list all members \
             on {names}",
            members.len()
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::clients::{ClientEvidence, different_settings};
    use super::*;
    use crate::problems::fixture::status;
    use shkv_proto::message::{NodeHealth, StatusNotices};
    use std::collections::BTreeMap;

    #[test]
    fn short_lists_and_lone_founders_are_named() {
        let status = status(&[NodeHealth::Up; 3]);
        let warn = |option: &str, lists: &[&[u64]]| {
            let setting = |list: &&[u64]| vec![ClientSetting { option: option.into(), fingerprints: list.to_vec() }];
            let settings = status.nodes.iter().map(|it| it.0).zip(lists.iter().map(setting)).collect();
            let notices = StatusNotices::default();
            let clocks = BTreeMap::new();
            let evidence = Evidence::new(&status, &clocks, &notices)
                .with_clients(ClientEvidence { settings, ..ClientEvidence::default() });
            assert_eq!(different_settings(&evidence), [""; 0]);
            second_cluster_risks(&evidence).concat()
        };
        assert_eq!(warn(FOUNDS_ALONE, &[&[0]]), "");
        assert!(warn(FOUNDS_ALONE, &[&[0], &[], &[]]).ends_with("use --bootstrap-all on Server1"));
        assert_eq!(warn(FOUNDS_WITH, &[&[1, 2, 3], &[1, 2, 3], &[]]), "");
        assert_eq!(warn(FOUNDS_WITH, &[&[2, 3], &[1, 3], &[1, 2]]), "");
        assert!(warn(FOUNDS_WITH, &[&[1, 2], &[1, 2], &[1, 2]]).contains("only 2 of 3 members"));
    }
}
