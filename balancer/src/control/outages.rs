//! Adds an event when a node has restarted, and when it is back after an outage, with its duration. Pure.

use super::plan::Observations;
use crate::system_rows::SystemState;
use shkv_proto::NodeId;
use shkv_proto::message::NodeHealth;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// A new controller records the starts of nodes in this many seconds before it has taken the lease.
const TAKEOVER_S_MAX: u64 = 60;

/// The outages that this balancer has observed as the controller.
#[derive(Debug, Default)]
pub(super) struct Outages {
    /// When nodes went down, in seconds since 1970. An entry remains until the event about its end is written.
    since_unix_s: BTreeMap<NodeId, u64>,
    /// When the process of each node started, in seconds since 1970. A later start replaces it once its event is written.
    started_unix_s: BTreeMap<NodeId, u64>,
    /// The time in which the previous controller may have missed starts, as when it has crashed with its own node.
    unobserved_unix_s: Range<u64>,
    /// Version of the `controller` row, which changes whenever a balancer takes the lease.
    controller: Option<u64>,
}

impl Outages {
    /// Adds an event to `state` for each node that has restarted, or was down and is up again.
    pub(super) fn note(&mut self, state: &mut SystemState, observed: &Observations) {
        let controller = state.controller.as_ref().map(|(_, version)| *version);
        if self.controller != controller {
            // Another controller may have recorded the end of earlier outages.
            *self = Self { controller, unobserved_unix_s: unobserved_time(state, observed.unix_s), ..Self::default() };
        }
        self.note_starts(state, observed);
        self.since_unix_s.retain(|id, _| observed.nodes.contains_key(id));
        for (id, report) in observed.nodes.iter().filter(|(_, report)| report.health == NodeHealth::Down) {
            self.since_unix_s.entry(*id).or_insert(observed.unix_s.saturating_sub(report.silent_for.as_secs()));
        }
        for (id, since) in self.since_unix_s.iter().filter(|(id, _)| is_up(observed, **id)) {
            let Some(name) = state.map.node(*id).map(|node| node.name.clone()) else { continue };
            let time = humantime::format_duration(Duration::from_secs(observed.unix_s.saturating_sub(*since)));
            state.note(observed.unix_s, format!("{name} answers again: it was down for {time}"));
        }
    }

    fn note_starts(&mut self, state: &mut SystemState, observed: &Observations) {
        self.started_unix_s.retain(|id, _| observed.nodes.contains_key(id));
        for (id, started) in start_times(observed) {
            let text = match self.started_unix_s.get(&id) {
                Some(known) if *known != started => "has restarted: if that was not intended, see its log",
                None if self.unobserved_unix_s.contains(&started) => "has started, and the controller has changed",
                Some(_) | None => {
                    self.started_unix_s.insert(id, started);
                    continue;
                }
            };
            let Some(name) = state.map.node(id).map(|node| node.name.clone()) else { continue };
            state.note(observed.unix_s, format!("{name} {text}"));
        }
    }

    /// Records that the events of the last call of [`Outages::note`] were written.
    pub(super) fn written(&mut self, observed: &Observations) {
        self.since_unix_s.retain(|id, _| !is_up(observed, *id));
        self.started_unix_s.extend(start_times(observed));
    }
}

/// Returns the recent time after the last event of the previous controller. It is empty in a new cluster.
fn unobserved_time(state: &SystemState, now_unix_s: u64) -> Range<u64> {
    if state.controller.as_ref().is_none_or(|(controller, _)| controller.term <= 1) {
        return Range::default();
    }
    let events = state.events.iter().map(|(_, event)| event.at_unix_s).filter(|at| *at < now_unix_s);
    events.fold(now_unix_s.saturating_sub(TAKEOVER_S_MAX), u64::max) + 1..now_unix_s.saturating_add(1)
}

fn start_times(observed: &Observations) -> impl Iterator<Item = (NodeId, u64)> {
    observed.nodes.iter().filter_map(|(id, report)| Some((*id, report.load.as_ref()?.started_unix_s)))
}

fn is_up(observed: &Observations, node: NodeId) -> bool {
    observed.nodes.get(&node).is_some_and(|report| report.health == NodeHealth::Up)
}

#[cfg(test)]
mod tests {
    use super::super::plan::simulation::{Model, node};
    use super::*;
    use shkv_proto::message::{Controller, NodeLoad};

    #[test]
    fn outage_before_a_change_of_controller_is_not_recorded() {
        let (mut model, mut outages) = (Model::new(3, 1, 3), Outages::default());
        model.kill(node(2));
        (0..10).for_each(|_| model.tick());
        outages.note(&mut model.state.clone(), &model.observed());
        // Another balancer controls the cluster while the node returns, and this one takes the lease again an hour later.
        model.revive(node(2));
        model.unix_s += 3_600;
        model.state.controller = Some((Controller { balancer: 1, addr: String::new(), term: 3 }, 7));
        let observed = model.observed();
        outages.note(&mut model.state, &observed);
        assert!(model.state.events.is_empty(), "{:?}", model.state.events);
    }

    #[test]
    fn end_of_outage_is_recorded_once() {
        let (mut model, mut outages) = (Model::new(3, 1, 3), Outages::default());
        let mut note = |model: &Model, is_written: bool| {
            let (mut state, observed) = (model.state.clone(), model.observed());
            outages.note(&mut state, &observed);
            if is_written {
                outages.written(&observed);
            }
            state.events.last().map(|(_, event)| event.text.clone())
        };
        assert_eq!(note(&model, true), None);
        model.kill(node(2));
        for _ in 0..90 {
            model.tick();
            assert_eq!(note(&model, true), None);
        }
        model.revive(node(2));
        model.tick();
        let noted = Some("Server2 answers again: it was down for 1m 31s".to_owned());
        assert_eq!(note(&model, false), noted);
        assert_eq!(note(&model, true), noted, "the event was not written");
        assert_eq!(note(&model, true), None);
    }

    /// Returns the events after an iteration at the time 1,000 in which the node 2 reports this start time.
    fn events_after_start(outages: &mut Outages, model: &Model, started_unix_s: u64, is_written: bool) -> Vec<String> {
        let mut state = model.state.clone();
        let mut observed = model.observed();
        observed.unix_s = 1_000;
        observed.nodes.get_mut(&node(2)).unwrap().load =
            Some(NodeLoad { started_unix_s, ..NodeLoad::default() }.into());
        outages.note(&mut state, &observed);
        if is_written {
            outages.written(&observed);
        }
        state.events.into_iter().map(|(_, event)| event.text).collect()
    }

    #[test]
    fn restart_without_an_outage_is_recorded_once() {
        let model = Model::new(3, 1, 3);
        let mut outages = Outages::default();
        let restarted = ["Server2 has restarted: if that was not intended, see its log"];
        assert!(events_after_start(&mut outages, &model, 990, false).is_empty());
        assert_eq!(events_after_start(&mut outages, &model, 995, false), restarted);
        assert_eq!(events_after_start(&mut outages, &model, 995, true), restarted, "the event was not written");
        assert!(events_after_start(&mut outages, &model, 995, true).is_empty());
    }

    #[test]
    fn new_controller_records_starts_that_were_missed() {
        let mut model = Model::new(3, 1, 3);
        model.state.controller = Some((Controller { balancer: 1, addr: String::new(), term: 2 }, 7));
        let events = |model: &Model, started| events_after_start(&mut Outages::default(), model, started, true);
        assert_eq!(events(&model, 990), ["Server2 has started, and the controller has changed"]);
        assert!(events(&model, 900).is_empty());
        model.state.note(991, "of the previous controller");
        assert_eq!(events(&model, 990), ["of the previous controller"]);
    }
}
