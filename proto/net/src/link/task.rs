//! The task that keeps a link connected, and the runtime in which it runs.

use super::{Accept, Link, LinkShared, Phase};
use crate::session::ConnectOptions;
use crate::task::boxed;
use std::sync::Arc;
use tokio::runtime::{self, Handle};
use tokio_util::sync::CancellationToken;

/// The state of a link's task.
pub(super) enum Task {
    /// The link is new, or the runtime of its task has ended.
    Unstarted(Arc<Opening>),
    Running(runtime::Id),
}

/// What the task needs.
pub(super) struct Opening {
    pub(super) options: ConnectOptions,
    pub(super) accept: Accept,
    pub(super) stop: CancellationToken,
}

/// Marks a link as down when its task ends, also with the runtime, which only drops it.
struct TaskEnd(Arc<LinkShared>, Arc<Opening>);

impl Drop for TaskEnd {
    fn drop(&mut self) {
        let Self(shared, opening) = self;
        shared.disconnect("the link was closed", false);
        *shared.task.lock() = Task::Unstarted(opening.clone());
    }
}

impl Link {
    /// Starts the task in the current runtime, unless it is running.
    pub(super) fn start(&self) {
        let mut task = self.shared.task.lock();
        let Task::Unstarted(opening) = &*task else { return };
        let end = TaskEnd(self.shared.clone(), opening.clone());
        *task = Task::Running(Handle::current().id());
        drop(task);
        self.shared.state.lock().phase = Phase::Connecting;
        tokio::spawn(boxed(async move {
            let TaskEnd(shared, opening) = &end;
            opening.stop.run_until_cancelled(shared.keep_connected(&opening.options, &opening.accept)).await;
        }));
    }

    /// Returns whether the caller's runtime runs the task, which ends requests at their deadlines. Another runtime may
    /// be idle, so the caller then needs its own timer.
    #[must_use]
    pub fn runs_here(&self) -> bool {
        let here = Handle::current().id();
        matches!(*self.shared.task.lock(), Task::Running(runtime) if runtime == here)
    }
}
