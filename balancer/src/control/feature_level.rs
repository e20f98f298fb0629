//! Raises the cluster's feature level, and handles operators' requests about it.
//! The level rises once all members have supported a higher level for [`STABLE_TIME`]: the upgrade is then complete, and every member
//! understands the new forms of stored data and messages. The level never falls. Operators who may need to downgrade hold the level.

use super::update_state;
use crate::cluster::Cluster;
use crate::health::Health;
use crate::system::{self, SystemError};
use crate::system_rows::{Level, SystemState};
use shkv_net::platform;
use shkv_net::pool::NodeLinks;
use shkv_proto::Map;
use shkv_proto::feature::{FLOOR, check_floor, is_behind, level};
use shkv_proto::message::{Failure, LevelDone, LevelRequest, NodeHealth, RefusalCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long all members must have supported a level before the cluster adopts it.
const STABLE_TIME: Duration = Duration::from_secs(10);
/// Replaces [`STABLE_TIME`] with tiny steps, so that the level can rise while a short workload runs.
const TINY_STABLE_TIME: Duration = Duration::from_secs(2);
/// Longest time between two checks for which support of a level counts as uninterrupted.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The highest level that all members support, and the members that keep it below the level of this balancer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SupportedLevel {
    pub(crate) level: u32,
    /// Members with a lower level, each with the reason.
    pub(crate) behind: Vec<String>,
}

/// Returns the highest level that all members support, according to what the nodes report about themselves and the balancers connected to
/// them. A node that is not up may return with the previous release, and counts as the floor.
pub(crate) fn supported_level(health: &Health, map: &Map, now: Instant) -> SupportedLevel {
    let mut supported = SupportedLevel { level: level(), behind: vec![] };
    let mut note_member = |supports: u32, member: String| {
        if is_behind(supports, level()) {
            supported.level = supported.level.min(supports);
            supported.behind.push(member);
        }
    };
    for node in &map.nodes {
        match health.levels(node.id) {
            Some(levels) if health.state_of(node.id, now) == NodeHealth::Up => {
                note_member(levels.node, format!("{} runs a release of level {}", node.name, levels.node));
                note_member(
                    levels.balancers,
                    format!("a balancer of level {} is connected to {}", levels.balancers, node.name),
                );
            }
            _ if platform::has_fault(platform::FAULT_LEVEL_RAISED_EARLY) => {}
            _ => note_member(FLOOR, format!("{} does not answer", node.name)),
        }
    }
    supported
}

/// Tracks how long all members have supported a higher level than the cluster has.
#[derive(Debug, Default)]
pub(crate) struct LevelRaise(Option<StableLevel>);

#[derive(Clone, Copy, Debug)]
struct StableLevel {
    level: u32,
    since: Instant,
    last_checked: Instant,
}

impl LevelRaise {
    /// Raises the level in `state` if all members have supported a higher one for [`STABLE_TIME`].
    pub(crate) fn update(&mut self, state: &mut SystemState, supported: &SupportedLevel, now: Instant, unix_s: u64) {
        let Level { level, hold } = state.level;
        if hold || !is_behind(level, supported.level) {
            self.0 = None;
            return;
        }
        let continued =
            self.0.filter(|stable| stable.level == supported.level && now - stable.last_checked <= PAUSE_MAX);
        let stable = StableLevel {
            last_checked: now,
            ..continued.unwrap_or(StableLevel { level: supported.level, since: now, last_checked: now })
        };
        self.0 = Some(stable);
        if now - stable.since >= shkv_net::member::limits().steps.select(STABLE_TIME, TINY_STABLE_TIME) {
            state.level.level = supported.level;
            state.note(
                unix_s,
                format!("the cluster's feature level is now {}, which all members support", supported.level),
            );
        }
    }
}

/// Returns the cluster's level, and the members that keep it from rising.
pub(crate) fn report(cluster: &Cluster, state: &SystemState) -> LevelDone {
    let SupportedLevel { behind, .. } = cluster.health(|health, now| supported_level(health, &state.map, now));
    LevelDone { level: state.level.level, hold: state.level.hold, highest: level(), behind }
}

/// Records the [`FLOOR`] as the level of a cluster whose members were all stopped below it, even if the level is held.
/// Unlike a later raise, it needs only a quorum, so that a lost member does not keep the data closed.
///
/// # Errors
/// A failure to write it. If a node runs the previous release, the cluster may still use its lower level, and this
/// balancer fails.
pub(crate) async fn raise_to_floor(cluster: &Arc<Cluster>, state: &SystemState) -> Result<(), SystemError> {
    let is_previous =
        |links: &Arc<NodeLinks>| links.link(0).build_info().is_some_and(|it| is_behind(it.level, level()));
    if let Err(text) = check_floor(state.level.level)
        && cluster.pool.nodes().values().any(is_previous)
    {
        let _ = cluster.failure.set(text.clone()); // fails if a reason was already set
        return Err(Failure::refusal(RefusalCode::Version, text).into());
    }
    let mut raised = state.clone();
    raised.level.level = FLOOR;
    raised.note(super::unix_s(), format!("the cluster's feature level is now {FLOOR}, the lowest of this release"));
    system::write(cluster, state, &raised, None).await.map(drop)
}

/// Answers an operator's request about the level, and holds or releases it if requested. A request that changes nothing needs no quorum.
///
/// # Errors
/// A failure to write the change.
pub(crate) async fn handle_request(cluster: &Arc<Cluster>, request: LevelRequest) -> Result<LevelDone, Failure> {
    match (request.hold, cluster.state()) {
        (None, Some(state)) => Ok(report(cluster, &state)),
        (hold, _) => {
            let set_hold = |state: &mut SystemState| {
                state.level.hold = hold.unwrap_or(state.level.hold);
                Ok(report(cluster, state))
            };
            update_state(cluster, set_hold).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::ClusterId;

    #[expect(clippy::disallowed_methods, reason = "a test needs some instant to count from")]
    fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn level_rises_after_stable_support() {
        let (mut rise, t, mut state) = (LevelRaise::default(), start(), SystemState::of(Map::empty(ClusterId(1))));
        let mut update = |state: &mut SystemState, level, ms| {
            rise.update(state, &SupportedLevel { level, behind: vec![] }, t + Duration::from_millis(ms), 0);
            state.level.level
        };
        let steady = STABLE_TIME.as_millis() as u64;
        for ms in (0..steady).step_by(500) {
            assert_eq!(update(&mut state, 2, ms), 1, "after {ms} ms");
        }
        assert_eq!(update(&mut state, 1, steady), 1, "a member with an older release is online again");
        assert_eq!(update(&mut state, 2, steady + 500), 1);
        // Another balancer held the lease in between, so this one has not seen whether the level was supported throughout.
        assert_eq!(update(&mut state, 2, 3 * steady), 1);
        state.level.hold = true;
        for ms in (3 * steady..5 * steady).step_by(500) {
            assert_eq!(update(&mut state, 2, ms), 1, "the level is held");
        }
        state.level.hold = false;
        let risen =
            (5 * steady..=6 * steady).step_by(500).map(|ms| update(&mut state, 2, ms)).position(|level| level == 2);
        assert_eq!(risen, Some((steady / 500) as usize));
        assert_eq!(update(&mut state, 1, 7 * steady), 2, "the level never falls");
        assert!(state.events.iter().any(|(_, event)| event.text.contains("level is now 2")));
    }
}
