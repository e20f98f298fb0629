//! Waits for the reply to a blocking command. Writes through this balancer wake the client, and a watch of its keys
//! reports the others.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for timeouts and retries")]

use super::Connection;
use super::session::not_authenticated;
use crate::commands::blocking::BlockingCommand;
use crate::executor::{Executor, Transaction, Waiter};
use crate::resp::reply::Reply;
use futures_util::future::OptionFuture;
use shkv_net::access::AccessCheck;
use shkv_net::platform::jitter;
use shkv_proto::access::Caller;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Delay before the keys are watched, so that a busy queue needs no watch. It doubles for each retry of an attempt.
const DELAY_MIN: Duration = Duration::from_millis(20);
/// Maximum delay before a retry.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Removes a waiter when the client's future is dropped.
struct WaiterGuard<'a> {
    executor: &'a Arc<Executor>,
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
    let (keys, awaited) = blocking.awaited();
    let timed_out = blocking.timed_out();
    let (reply_to, mut reply) = oneshot::channel();
    let failed = Arc::new(Notify::new());
    let waiter = Waiter {
        transaction: Transaction::of(database, blocking.into_first_attempt()),
        caller,
        client: connection,
        token_check: token_check.clone(),
        keys: keys.clone(),
        failed: failed.clone(),
        reply_to,
    };
    let ticket = executor.add_waiter(waiter, awaited);
    let _guard = WaiterGuard { executor: &executor, ticket };
    let watch_and_retry = async {
        let mut delay = DELAY_MIN;
        sleep(jitter(delay)).await;
        executor.watch_awaited(database, &keys);
        loop {
            failed.notified().await;
            delay = (delay * 2).min(DELAY_MAX);
            sleep(jitter(delay)).await;
            executor.retry_waiter(ticket);
        }
    };
    let instead_of_null = tokio::select! { // cancel-safe: the receiver of the reply is kept
        biased;
        Some(()) = OptionFuture::from(token_check.as_ref().map(AccessCheck::ended)) => Some(not_authenticated()),
        reply = &mut reply => return reply.ok().and_then(not_null).or_else(|| Some(not_authenticated())),
        error = &mut unblock => Some(error.ok().flatten().unwrap_or(timed_out)),
        () = interrupt.cancelled() => None,
        Some(()) = OptionFuture::from(deadline.map(tokio::time::sleep_until)) => Some(timed_out),
        () = watch_and_retry => None,
    };
    executor.expire_waiter(ticket);
    reply.await.ok().and_then(not_null).or(instead_of_null)
}

fn not_null(reply: Reply) -> Option<Reply> {
    (reply != Reply::Null).then_some(reply)
}
