//! Keeps the wakes of a command that blocks on other futures, as backups and migrations do.
//!
//! All calls of tokio's `block_on` in a thread share one notification. A nested call can therefore consume a wake of
//! the outer future, which then sleeps forever.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A waker that records its wakes.
struct Recorder {
    thread: Waker,
    is_woken: AtomicBool,
}

impl Wake for Recorder {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.thread.wake_by_ref();
    }
}

/// Runs a future, and repeats each wake that arrives while it is polled. Only for `block_on`, whose waker never changes.
pub async fn keep<T>(future: impl Future<Output = T>) -> T {
    let thread = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let recorder = Arc::new(Recorder { thread, is_woken: AtomicBool::new(false) });
    let waker = Waker::from(recorder.clone());
    let mut future = pin!(future);
    poll_fn(|_| {
        recorder.is_woken.store(false, Ordering::SeqCst);
        let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
        if recorder.is_woken.load(Ordering::SeqCst) {
            recorder.thread.wake_by_ref();
        }
        polled
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::time::Duration;
    use tokio::runtime::{Handle, Runtime};

    /// Returns a future that wakes itself, and is ready at its second poll.
    fn yield_once(after_wake: fn()) -> impl Future<Output = ()> {
        let mut is_first = true;
        poll_fn(move |context| {
            if !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            after_wake();
            Poll::Pending
        })
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "starts a thread, which may hang")]
    fn nested_block_on_consumes_no_wake() {
        let block = || tokio::task::block_in_place(|| Handle::current().block_on(yield_once(|| {})));
        let (ended, end) = mpsc::channel();
        std::thread::spawn(move || {
            Runtime::new().unwrap().block_on(keep(yield_once(block)));
            ended.send(()).unwrap();
        });
        end.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}
