//! Detects a client that has given up on this member, and may have continued at another.
//!
//! A closed connection is otherwise served to its end, because its client may still read. But if this member was frozen
//! or slow, and has lost its role in that time, a write would undo what the client has written elsewhere since. So it
//! is checked before a write starts, and again before its commit.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for the current roles")]

use super::Connection;
use super::server::Server;
use crate::COMMAND_TIMEOUT;
use parking_lot::Mutex;
use shkv_net::platform::net::PeerState;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time for which roles are not read again. The others replace a silent member only after a longer time.
const ROLES_VALID_FOR: Duration = Duration::from_millis(500);

/// When the last completed read of the roles has started.
#[derive(Debug, Default)]
pub(super) struct RolesRead(Mutex<Option<Instant>>);

impl Server {
    /// Returns whether Sentinel names this member.
    pub(super) fn is_primary(&self) -> bool {
        let directory = self.store.balancer().directory().get();
        let is_own = directory.primary.as_ref().is_some_and(|primary| primary.process == directory.own.process);
        is_own && directory.is_primary_ready
    }

    /// Waits until the primary and the table of slots are current. After a freeze both are from before it.
    async fn confirm_roles(&self) {
        let started = Instant::now();
        if self.roles_read.0.lock().is_some_and(|at| started - at < ROLES_VALID_FOR) {
            return;
        }
        // Without a result in time, the last roles are used.
        let _ = timeout(COMMAND_TIMEOUT.get(), self.store.balancer().directory().refreshed()).await;
        if let Some(slots) = self.slots.get() {
            slots.confirm().await;
        }
        *self.roles_read.0.lock() = Some(started);
    }
}

impl Connection {
    /// Returns whether the client has closed the connection, and this member has lost the role for which it came.
    pub(super) async fn has_departed(&self) -> bool {
        if self.peer_state() == PeerState::Open || !(self.was_primary || self.divides_commands()) {
            return false;
        }
        Box::pin(self.server.confirm_roles()).await;
        match &self.cluster {
            Some(client) => client.expects_lost_slots(),
            None => !self.server.is_primary(),
        }
    }
}
