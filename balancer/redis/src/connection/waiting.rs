//! Waits for the reply to a blocking command. Writes through this balancer wake the client, and a watch of its keys
//! reports the others. It also polls, because an attempt can fail, and a watch can hang at a leader that is cut off.

#![expect(clippy::disallowed_methods, reason = "reads the clock: polls until a timeout")]

use super::Connection;
use super::session::not_authenticated;
use crate::commands::blocking::BlockingCommand;
use crate::executor::{Executor, Transaction, Waiter};
use crate::resp::reply::Reply;
use shkv_net::access::AccessCheck;
use shkv_net::platform::jitter;
use shkv_proto::access::Caller;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Initial delay before the keys are polled again; it doubles with each poll.
const POLL_DELAY_MIN: Duration = Duration::from_millis(20);
/// Maximum delay between polls.
const POLL_DELAY_MAX: Duration = Duration::from_millis(500);

/// Removes a waiter when the client's future is dropped.
struct WaiterGuard<'a> {
    executor: &'a Executor,
    ticket: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.executor.remove_waiter(self.ticket);
    }
}

/// Executes a blocking command. Fails with `NOAUTH` if the client's access token becomes invalid while it blocks.
/// `unblock` ends the wait early: with its error, or like a timeout. So does `interrupt`, with the result `None`, unless
/// an attempt in flight succeeds.
pub(super) async fn wait(
    blocking: BlockingCommand,
    connection: Arc<Connection>,
    database: usize,
    (caller, token_check): (Caller, Option<AccessCheck>),
    mut unblock: oneshot::Receiver<Option<Reply>>,
    interrupt: &CancellationToken,
) -> Option<Reply> {
    let executor = connection.server.executor.clone();
    let deadline = blocking.timeout.map(|timeout| Instant::now() + timeout);
    let ((keys, kind), timed_out, (reply_to, mut reply)) =
        (blocking.awaited(), blocking.timed_out(), oneshot::channel());
    let transaction = Transaction::of(database, blocking.into_first_attempt());
    let ticket = executor.add_waiter(Waiter {
        transaction,
        caller,
        client: connection,
        token_check: token_check.clone(),
        keys: keys.clone(),
        kind,
        reply_to,
    });
    let _guard = WaiterGuard { executor: &executor, ticket };
    let mut delay = POLL_DELAY_MIN;
    let (reply, instead_of_null) = loop {
        let next = Instant::now() + jitter(delay);
        tokio::select! { // cancel-safe: the receivers are kept
            biased;
            reply = &mut reply => break (reply, timed_out),
            error = &mut unblock => {
                executor.expire_waiter(ticket);
                break (reply.await, error.ok().flatten().unwrap_or(timed_out));
            }
            () = interrupt.cancelled() => {
                executor.expire_waiter(ticket);
                return reply.await.ok().filter(|reply| *reply != Reply::Null);
            }
            () = tokio::time::sleep_until(deadline.map_or(next, |deadline| next.min(deadline))) => {}
        }
        let is_revoked = token_check.as_ref().is_some_and(|check| !check.is_valid());
        if is_revoked || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            executor.expire_waiter(ticket);
            break (reply.await, if is_revoked { not_authenticated() } else { timed_out });
        }
        executor.watch_awaited(database, &keys); // only now, so that a busy queue needs no watch
        executor.poll_waiter(ticket);
        delay = (delay * 2).min(POLL_DELAY_MAX);
    };
    Some(reply.ok().filter(|reply| *reply != Reply::Null).unwrap_or(instead_of_null))
}
