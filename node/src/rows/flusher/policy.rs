//! Decides the flusher's next step between its jobs, from the state of the tables and of the disk. Pure.

use crate::disk::space::Purpose;
use crate::rows::store::{Moved, Step, Tree, TreeState};
use shkv_proto::ShardId;
use std::time::Duration;

/// Time since the last flush after which runs are compacted. While flushes are frequent, that would rewrite a page for
/// each row, which runs are meant to avoid.
pub(super) const QUIET_AFTER: Duration = Duration::from_secs(2);
/// Number of syncs that a read snapshot may outlast before steps wait for its end. Further steps would only let the
/// file grow, up to twice its size.
pub(super) const PINNED_SYNCS_MAX: usize = 3;

/// The state of the tables and of the disk.
#[derive(Clone, Debug, Default)]
pub(super) struct UpkeepState {
    /// The least urgent purpose for which a step can reserve its space.
    pub(super) room: Option<Purpose>,
    /// Whether there is space to make earlier steps durable, even if a further step has none.
    pub(super) can_commit: bool,
    /// Whether the file system should get free pages back, and whether the last commit may have some.
    pub(super) wants_pages: bool,
    pub(super) has_free_pages: bool,
    /// Whether transactions have replaced pages that no commit lists as free yet.
    pub(super) has_replaced_pages: bool,
    /// Whether the last step is among those transactions.
    pub(super) is_step_unreleased: bool,
    /// See [`Store::pinned_syncs`](crate::rows::store::Store::pinned_syncs).
    pub(super) pinned_syncs: usize,
    pub(super) has_dropped_tables: bool,
    /// Whether history can be removed, and whether flushes add it faster.
    pub(super) has_old_history: bool,
    pub(super) is_history_behind: bool,
    pub(super) is_rewriting: bool,
    pub(super) can_free_replaced_file: bool,
    /// Time since the last flush.
    pub(super) quiet: Duration,
    pub(super) trees: Vec<TreeState>,
}

/// One short step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Task {
    ReturnPages,
    /// Commits and renews the read snapshots, so that replaced pages become free.
    ReleasePages,
    WaitForReaders,
    RemoveDropped,
    TrimHistory,
    Rewrite,
    FreeReplacedFile,
    Compact(Tree, Step),
}

/// How soon a step is needed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Urgency {
    /// Only reads gain from it.
    Optional,
    /// It frees space that is not needed yet, or is worth its time to reads.
    Useful,
    /// It shares the time with flushes.
    Needed,
    /// Each flush waits for some such steps.
    Pressing,
    /// No flush starts before it.
    Blocking,
}

/// Returns the next step; `None` if nothing can be done now.
pub(super) fn decide(state: &UpkeepState) -> Option<(Task, Urgency)> {
    let urgency = match state.room {
        Some(Purpose::Optional | Purpose::Grow) => Urgency::Needed,
        Some(Purpose::Copy) => Urgency::Pressing,
        Some(Purpose::Maintain | Purpose::Flush | Purpose::Free) | None => Urgency::Blocking,
    };
    let before_flush = urgency.max(Urgency::Pressing);
    if state.wants_pages && state.has_free_pages {
        return Some((Task::ReturnPages, before_flush));
    }
    if state.room == Some(Purpose::Optional) {
        return with_space(state);
    }

    // These write nothing: a rewrite without space removes its copy.
    if state.is_rewriting || state.can_free_replaced_file {
        return Some((if state.is_rewriting { Task::Rewrite } else { Task::FreeReplacedFile }, before_flush));
    }
    let Some(room) = state.room else {
        // The pages that the last step has replaced may be the only space that can come back.
        let task = if state.pinned_syncs > 0 { Task::WaitForReaders } else { Task::ReleasePages };
        return (state.is_step_unreleased && state.can_commit).then_some((task, urgency));
    };
    // Each step takes new pages, so it starts only when the pages replaced by the last one are free.
    if state.pinned_syncs > 0 {
        let merge = urgent_merge(state).filter(|_| room <= Purpose::Maintain).map(|task| (task, before_flush));
        return merge.or(Some((Task::WaitForReaders, urgency)));
    }
    if state.is_step_unreleased {
        return Some((Task::ReleasePages, before_flush));
    }
    match removal(state).or_else(|| urgent_merge(state)) {
        Some(task) => Some((task, before_flush)),
        None => {
            let release = state.has_replaced_pages.then_some((Task::ReleasePages, before_flush));
            freeing_compaction(&state.trees, room).map(|task| (task, urgency)).or(release)
        }
    }
}

/// Returns whether puts lack space, and further steps will free the space of clients' rows.
pub(super) fn is_freeing(state: &UpkeepState) -> bool {
    let of_clients = state.trees.iter().filter(|tree| !Tree::all_of(ShardId::SYSTEM).contains(&tree.tree));
    let has_steps =
        |room| removal(state).or_else(|| freeing_compaction(&Vec::from_iter(of_clients.cloned()), room)).is_some();
    state.room.filter(|room| *room > Purpose::Grow).is_some_and(has_steps)
}

/// Returns the next step on a disk that has space for optional work.
fn with_space(state: &UpkeepState) -> Option<(Task, Urgency)> {
    if let Some(task) = state.is_history_behind.then_some(Task::TrimHistory).or_else(|| urgent_merge(state)) {
        return Some((task, Urgency::Pressing));
    }
    if state.is_rewriting {
        return Some((Task::Rewrite, Urgency::Needed));
    }
    if state.can_free_replaced_file {
        return Some((Task::FreeReplacedFile, Urgency::Useful));
    }
    if let Some(task) = removal(state) {
        return Some((task, Urgency::Needed));
    }
    let is_quiet = state.quiet >= QUIET_AFTER;
    let Some(first) = state.trees.first() else {
        let releases = is_quiet && state.wants_pages && state.has_replaced_pages && state.pinned_syncs == 0;
        return releases.then_some((Task::ReleasePages, Urgency::Useful));
    };
    if state.pinned_syncs > PINNED_SYNCS_MAX {
        return Some((Task::WaitForReaders, Urgency::Useful));
    }
    // Flushes may add runs to a tree as fast as they are compacted, which must not keep the others waiting.
    let for_quota = state.trees.iter().filter(|tree| tree.lacks_exact_size).max_by_key(|tree| tree.run_rows);
    if let Some(tree) = for_quota.or_else(|| state.trees.iter().find(|tree| tree.has_plain)) {
        return Some((compact(tree, Moved::Everything), Urgency::Needed));
    }
    let mut with_rows = state.trees.iter().filter(|tree| matches!(tree.tree, Tree::Rows(_)));
    let merge = with_rows.find_map(|tree| Some(Task::Compact(tree.tree, Step::Merge(tree.idle_merge.clone()?))));
    is_quiet
        .then(|| merge.map_or((compact(first, Moved::Everything), Urgency::Optional), |task| (task, Urgency::Useful)))
}

fn removal(state: &UpkeepState) -> Option<Task> {
    state.has_dropped_tables.then_some(Task::RemoveDropped).or(state.has_old_history.then_some(Task::TrimHistory))
}

fn urgent_merge(state: &UpkeepState) -> Option<Task> {
    state.trees.iter().find_map(|tree| Some(Task::Compact(tree.tree, Step::Merge(tree.urgent_merge.clone()?))))
}

/// Returns the step that frees most. Without room for a copy, it cannot take any space for good.
fn freeing_compaction(trees: &[TreeState], room: Purpose) -> Option<Task> {
    if let Some(tree) = trees.iter().find(|tree| tree.is_plain_thinned) {
        return Some(compact(tree, Moved::Everything));
    }
    let moved = if room <= Purpose::Copy { Moved::Runs } else { Moved::Tombstones };
    let gain = |tree: &&TreeState| if moved == Moved::Runs { tree.run_rows } else { tree.new_tombstones };
    trees.iter().filter(|tree| gain(tree) > 0).max_by_key(gain).map(|tree| compact(tree, moved))
}

fn compact(tree: &TreeState, moved: Moved) -> Task {
    Task::Compact(tree.tree, Step::Compact(moved))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TREE: TreeState = TreeState {
        tree: Tree::Rows(ShardId(1)),
        run_rows: 10,
        new_tombstones: 0,
        urgent_merge: None,
        idle_merge: None,
        lacks_exact_size: false,
        has_plain: false,
        is_plain_thinned: false,
    };

    fn state(room: Purpose, tree: TreeState) -> UpkeepState {
        UpkeepState { room: Some(room), trees: vec![tree], ..UpkeepState::default() }
    }

    fn task(state: &UpkeepState) -> Option<Task> {
        decide(state).map(|(task, _)| task)
    }

    #[test]
    fn less_space_allows_less_growth() {
        let tree = TreeState { new_tombstones: 1, has_plain: true, ..TREE };
        for (room, moved, urgency) in [
            (Purpose::Optional, Moved::Everything, Urgency::Needed),
            (Purpose::Grow, Moved::Runs, Urgency::Needed),
            (Purpose::Copy, Moved::Runs, Urgency::Pressing),
            (Purpose::Free, Moved::Tombstones, Urgency::Blocking),
        ] {
            assert_eq!(decide(&state(room, tree.clone())), Some((compact(&tree, moved), urgency)));
        }
        assert_eq!(task(&state(Purpose::Maintain, TREE)), None, "puts stay in their runs");
    }

    #[test]
    fn conversion_on_a_low_disk_needs_deleted_rows() {
        let plain = TreeState { run_rows: 0, has_plain: true, ..TREE };
        assert_eq!(task(&state(Purpose::Grow, plain.clone())), None);
        let thinned = TreeState { is_plain_thinned: true, ..plain };
        assert_eq!(task(&state(Purpose::Free, thinned)), Some(compact(&TREE, Moved::Everything)));
    }

    #[test]
    fn pages_are_returned_without_any_space() {
        let state = UpkeepState { wants_pages: true, has_dropped_tables: true, ..UpkeepState::default() };
        assert_eq!(task(&state), None);
        assert_eq!(task(&UpkeepState { has_free_pages: true, ..state }), Some(Task::ReturnPages));
    }

    #[test]
    fn last_step_is_released_without_space_for_another() {
        let state = UpkeepState { is_step_unreleased: true, can_commit: true, ..UpkeepState::default() };
        assert_eq!(decide(&state), Some((Task::ReleasePages, Urgency::Blocking)));
        assert_eq!(task(&UpkeepState { pinned_syncs: 1, ..state.clone() }), Some(Task::WaitForReaders));
        assert_eq!(task(&UpkeepState { can_commit: false, ..state.clone() }), None);
        assert_eq!(task(&UpkeepState { is_step_unreleased: false, ..state }), None);
    }

    #[test]
    fn quiet_tree_merges_its_runs_first() {
        let busy = state(Purpose::Optional, TreeState { idle_merge: Some(1..3), ..TREE });
        assert_eq!(task(&busy), None);
        assert_eq!(
            task(&UpkeepState { quiet: QUIET_AFTER, ..busy }),
            Some(Task::Compact(TREE.tree, Step::Merge(1..3)))
        );
    }

    #[test]
    fn steps_wait_for_old_read_snapshots() {
        for (room, pinned_syncs) in [(Purpose::Optional, PINNED_SYNCS_MAX + 1), (Purpose::Grow, 1)] {
            let pinned = UpkeepState { pinned_syncs, quiet: QUIET_AFTER, ..state(room, TREE) };
            assert_eq!(task(&pinned), Some(Task::WaitForReaders));
            assert!(matches!(task(&UpkeepState { pinned_syncs: pinned_syncs - 1, ..pinned }), Some(Task::Compact(..))));
        }
    }
}
