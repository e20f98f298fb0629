//! Warnings about members that would create a second cluster too easily. Pure.

use super::Evidence;
use shkv_proto::message::ClientSetting;
use std::collections::BTreeSet;

/// The setting of a member that may create a cluster. It has a fingerprint for each member that it asks first.
pub const FOUNDS_WITH: &str = "--bootstrap-all";
/// Number of listed members that suffices. With the usual replicas, as many empty disks can lose data anyway.
const LISTED_MIN: usize = 3;

pub(super) fn is_about_them(setting: &ClientSetting) -> bool {
    setting.option.starts_with("--bootstrap") // members of 0.2.5 report both names
}

/// Describes the options with which one or two empty disks lead to a second cluster.
pub(super) fn second_cluster_risks(evidence: &Evidence<'_>) -> Vec<String> {
    let members = &evidence.clients.settings;
    let settings = members.iter().flat_map(|(node, settings)| settings.iter().map(move |it| (*node, it)));
    let lists = settings.filter(|(_, it)| it.option == FOUNDS_WITH && !it.fingerprints.is_empty());
    // Each member may list only the others, so all lists count together.
    let listed = BTreeSet::from_iter(lists.clone().flat_map(|(_, it)| &it.fingerprints)).len();
    let names = evidence.names(lists.map(|(node, _)| node)).filter(|_| listed < members.len().min(LISTED_MIN));
    Vec::from_iter(names.map(|names| {
        format!(
            "--join has only {listed} of {} members, whose empty disks can start a second cluster: list all members \
             on {names}",
            members.len()
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::super::clients::{ClientEvidence, different_settings};
    use super::*;
    use crate::problems::fixture::status;
    use shkv_proto::message::{NodeHealth, StatusNotices};
    use std::collections::BTreeMap;

    #[test]
    fn members_with_short_lists_are_named() {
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
        assert_eq!(warn(FOUNDS_WITH, &[&[1]]), "");
        assert!(warn(FOUNDS_WITH, &[&[1], &[], &[]]).ends_with("list all members on Server1"));
        assert_eq!(warn(FOUNDS_WITH, &[&[1, 2, 3], &[1, 2, 3], &[]]), "");
        assert_eq!(warn(FOUNDS_WITH, &[&[2, 3], &[1, 3], &[1, 2]]), "");
        assert!(warn(FOUNDS_WITH, &[&[1, 2], &[1, 2], &[1, 2]]).contains("only 2 of 3 members"));
    }
}
