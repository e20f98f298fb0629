//! Blocking work that sends requests to the task that has started it, and waits for each answer.

use tokio::sync::{mpsc, oneshot};

/// A thread that sends requests of type `R`, and returns a `T`. It must not touch shared state between a request and
/// its answer.
///
/// A simulation stands still while the thread runs, so the two never run at once, and a seed stays deterministic.
#[derive(Debug)]
pub struct Worker<R, T> {
    requests: mpsc::Receiver<R>,
    result: oneshot::Receiver<T>,
    simulated: Option<std::thread::JoinHandle<()>>,
}

impl<R, T: Send + 'static> Worker<R, T> {
    /// Starts `work`, which must own all senders of `requests`.
    pub fn start(requests: mpsc::Receiver<R>, work: impl FnOnce() -> T + Send + 'static) -> Self {
        let (sender, result) = oneshot::channel();
        let work = move || drop(sender.send(work()));
        #[cfg(debug_assertions)]
        if let Some(host) = super::sim::here() {
            // A blocking task of tokio would keep the simulated clock from advancing while it waits for an answer.
            let runtime = tokio::runtime::Handle::current();
            let thread = std::thread::spawn(move || {
                let _host = host.enter();
                let _clock = runtime.enter();
                work();
            });
            return Self { requests, result, simulated: Some(thread) };
        }
        tokio::task::spawn_blocking(work);
        Self { requests, result, simulated: None }
    }

    /// Returns the next request, or `None` at the end. Must be called directly after the start and after each answer.
    pub async fn next_request(&mut self) -> Option<R> {
        let Some(thread) = &self.simulated else { return self.requests.recv().await };
        loop {
            let has_ended = thread.is_finished();
            let request = self.requests.try_recv().ok();
            if request.is_some() || has_ended {
                return request;
            }
            std::thread::yield_now();
        }
    }

    /// Returns the result, or `None` if the work has panicked, or the runtime has shut down before its start.
    pub async fn finish(mut self) -> Option<T> {
        (&mut self.result).await.ok()
    }
}

impl<R, T> Drop for Worker<R, T> {
    fn drop(&mut self) {
        if let Some(thread) = self.simulated.take() {
            self.requests = mpsc::channel(1).1; // further requests fail, so the thread ends
            assert!(thread.join().is_ok() || std::thread::panicking(), "a worker has panicked");
        }
    }
}
