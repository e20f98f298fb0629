//! Keeps a write of a whole database, such as `FLUSHDB`, from overtaking the later writes of its client.
//!
//! Such a command names no keys, so nothing queues behind it, and it may run for a minute. If its client has timed out
//! and reconnected, it would erase what the client writes next. So writes wait for it once its connection is closed.

use parking_lot::Mutex;
use shkv_net::outbox::SharedStream;
use shkv_net::platform::net::PeerState;
use shkv_net::platform::{FAULT_FLUSH_OVERTAKEN, has_fault};
use shkv_net::tls::WriteHalf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::SetOnce;

/// The writes of whole databases that wait or run.
#[derive(Debug, Default)]
pub(super) struct DatabaseWrites {
    /// In the order of their arrival.
    unfinished: Mutex<Vec<Arc<Unfinished>>>,
    /// Saves the lock while there are none.
    has_any: AtomicBool,
}

#[derive(Debug)]
struct Unfinished {
    connection: u64,
    stream: SharedStream<WriteHalf>,
    /// `None` if it changes several.
    database: Option<usize>,
    ended: SetOnce<()>,
}

/// Lists a write until it is dropped.
pub(super) struct DatabaseWrite {
    table: Arc<DatabaseWrites>,
    own: Arc<Unfinished>,
}

impl DatabaseWrites {
    pub(super) fn enter(
        self: &Arc<Self>,
        connection: u64,
        stream: SharedStream<WriteHalf>,
        database: Option<usize>,
    ) -> DatabaseWrite {
        let own = Arc::new(Unfinished { connection, stream, database, ended: SetOnce::new() });
        let mut unfinished = self.unfinished.lock();
        unfinished.push(own.clone());
        self.has_any.store(true, Ordering::Release);
        DatabaseWrite { table: self.clone(), own }
    }

    /// Returns whether a connection's write of a database must wait.
    pub(super) fn has_abandoned(&self, connection: u64, database: Option<usize>) -> bool {
        self.has_any.load(Ordering::Acquire) && !self.abandoned(connection, database).is_empty()
    }

    /// Waits for the writes that are abandoned now. Cancel-safe.
    pub(super) async fn wait_for_abandoned(&self, connection: u64, database: Option<usize>) {
        for write in self.abandoned(connection, database) {
            write.ended.wait().await;
        }
    }

    /// Omits the writes after one of `connection`, so that no two wait for each other.
    fn abandoned(&self, connection: u64, database: Option<usize>) -> Vec<Arc<Unfinished>> {
        let unfinished = self.unfinished.lock();
        let earlier = unfinished.iter().take_while(|write| write.connection != connection);
        let related = earlier.filter(|write| write.database.zip(database).is_none_or(|(one, other)| one == other));
        let closed = related.filter(|write| write.stream.inspect(WriteHalf::peer_state) != PeerState::Open);
        closed.filter(|_| !has_fault(FAULT_FLUSH_OVERTAKEN)).cloned().collect()
    }
}

impl Drop for DatabaseWrite {
    fn drop(&mut self) {
        let mut unfinished = self.table.unfinished.lock();
        unfinished.retain(|write| !Arc::ptr_eq(write, &self.own));
        self.table.has_any.store(!unfinished.is_empty(), Ordering::Release);
        let _ = self.own.ended.set(()); // it is dropped only once
    }
}
