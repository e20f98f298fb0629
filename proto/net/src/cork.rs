//! Lets concurrent requests of one task reach a node together, so that their writes share a sync of its log.
//!
//! An idle [link](crate::link) sends a request at once. The node then starts a sync for it, and a request that follows a
//! moment later waits for a second one.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;

thread_local! {
    static IS_CORKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `requests`. Links leave the frames that it sends to their writer tasks, which run when it waits.
pub async fn corked<T>(requests: impl Future<Output = T>) -> T {
    let mut requests = pin!(requests);
    poll_fn(|context| {
        let was_corked = IS_CORKED.replace(true);
        let polled = requests.as_mut().poll(context);
        IS_CORKED.set(was_corked);
        polled
    })
    .await
}

/// Returns whether the caller runs inside of [`corked`].
#[must_use]
pub fn is_corked() -> bool {
    IS_CORKED.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cork_applies_only_to_its_own_future() {
        let inside = async {
            tokio::task::yield_now().await;
            is_corked()
        };
        assert_eq!(tokio::join!(corked(inside), async { is_corked() }), (true, false));
    }
}
