//! The warning about a backup that is overdue. Pure.

use super::Evidence;
use std::time::Duration;

/// Least delay that counts. A moment takes some time, and a balancer reads its record only every few seconds.
const DELAY_MIN: Duration = Duration::from_secs(10);

/// Describes a backup whose next moment is late by a whole interval.
pub(super) fn overdue(evidence: &Evidence<'_>) -> Vec<String> {
    let is_overdue = |(age, interval): &(Duration, Duration)| {
        !interval.is_zero() && age.saturating_sub(*interval) > DELAY_MIN.max(*interval)
    };
    Vec::from_iter(evidence.last_backup.filter(is_overdue).map(|(age, interval)| {
        format!(
            "the last backup is {} old, but one is due every {}: read the output of its job, and start it again",
            humantime::format_duration(Duration::from_secs(age.as_secs())),
            humantime::format_duration(interval)
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::fixture::status;
    use shkv_proto::message::{NodeHealth, StatusNotices};
    use std::collections::BTreeMap;

    #[test]
    fn backup_is_overdue_by_its_own_interval() {
        let status = status(&[NodeHealth::Up; 3]);
        let warning = |age_s, interval_s| {
            let backup = Some((Duration::from_secs(age_s), Duration::from_secs(interval_s)));
            let notices = StatusNotices::default();
            let found = super::super::warnings(&Evidence::new(&status, &BTreeMap::new(), &notices).with_backup(backup));
            found.into_iter().find(|it| it.kind == "backup").map(|it| it.text)
        };
        assert_eq!([warning(7_200, 3_600), warning(11, 1), warning(1_000_000, 0)], [None, None, None]);
        assert!(warning(7_260, 3_600).unwrap().starts_with("the last backup is 2h 1m old, but one is due every 1h:"));
        assert!(warning(12, 1).is_some());
    }
}
