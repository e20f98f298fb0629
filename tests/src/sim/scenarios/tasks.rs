//! Runs a task of a scenario on a client's host, and returns its result to the scenario.

use crate::sim::run::{HEAL_MS_MAX, Run};
use parking_lot::Mutex;
use std::sync::Arc;

/// The result of a task, once it has ended.
pub(in crate::sim) type TaskResult<T> = Arc<Mutex<Option<T>>>;

impl Run {
    /// Starts a task on the first client's host.
    pub(in crate::sim) fn start_task<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> TaskResult<T> {
        let result = TaskResult::default();
        let shared = result.clone();
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let value = task.await;
            *shared.lock() = Some(value);
        });
        result
    }

    /// Runs the simulation until a task has ended. Returns `None` after a violation, which a timeout is, too.
    pub(in crate::sim) fn finish_task<T>(&mut self, name: &str, result: &TaskResult<T>) -> Option<T> {
        if !self.run_until(HEAL_MS_MAX, |_| result.lock().is_some()) {
            self.violations.push(format!("{name} does not end: {}", self.describe()));
        }
        result.lock().take()
    }
}
