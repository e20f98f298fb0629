//! Runs short reads that may wait for the disk on other threads. One thread takes them in turn, because waking a thread
//! costs more than reading a page from the system's cache. Another one starts only when all others wait for the disk.

#![expect(clippy::disallowed_methods, reason = "starts tasks: the reads block")]

use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of readers of an owner. Its other threads that may block are left to scans and snapshots.
const READERS_MAX: usize = 12;

type Read = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The queue to which this thread adds reads.
    static OWN: Arc<Mutex<Queue>> = Arc::default();
    /// The queue from which this thread takes reads, while it is a reader.
    static SERVED: RefCell<Option<Arc<Mutex<Queue>>>> = const { RefCell::new(None) };
}

/// # Invariants
/// * While `reads` is not empty, a reader does not wait for the disk, or there are [`READERS_MAX`] readers.
#[derive(Default)]
struct Queue {
    reads: VecDeque<Read>,
    readers: usize,
    /// Number of readers that wait for the disk.
    waiting: usize,
}

/// Returns the number of reads of this thread that have not started.
pub fn queued() -> usize {
    OWN.with(|queue| queue.lock().reads.len())
}

/// Queues a read. Must be called in a runtime.
pub fn submit(read: impl FnOnce() + Send + 'static) {
    OWN.with(|queue| update(queue, |queue| queue.reads.push_back(Box::new(read))));
}

/// Runs a read from the disk. If this thread is a reader, another one takes the queued reads during it.
pub(super) fn while_waiting<T>(read: impl FnOnce() -> T) -> T {
    let Some(queue) = SERVED.with_borrow(Clone::clone) else { return read() };
    update(&queue, |queue| queue.waiting += 1);
    let done = read();
    queue.lock().waiting -= 1;
    done
}

/// Changes a queue, and starts a reader if its invariant needs one.
fn update(shared: &Arc<Mutex<Queue>>, change: impl FnOnce(&mut Queue)) {
    let mut queue = shared.lock();
    change(&mut queue);
    if !queue.reads.is_empty() && queue.waiting == queue.readers && queue.readers < READERS_MAX {
        queue.readers += 1;
        drop(queue);
        let shared = shared.clone();
        tokio::task::spawn_blocking(move || read_all(&shared));
    }
}

fn read_all(shared: &Arc<Mutex<Queue>>) {
    SERVED.set(Some(shared.clone()));
    while let Some(read) = next(shared) {
        // redb panics on some damaged pages. The other reads must still be run.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(read));
    }
    SERVED.set(None);
}

/// Returns the next read, or ends the caller's turn as a reader.
fn next(shared: &Mutex<Queue>) -> Option<Read> {
    let mut queue = shared.lock();
    let read = queue.reads.pop_front();
    queue.readers -= usize::from(read.is_none());
    read
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::time::Duration;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn read_that_waits_for_the_disk_delays_no_other() {
        let (second_done, second) = mpsc::channel();
        let (first_done, first) = mpsc::channel();
        submit(move || first_done.send(while_waiting(|| second.recv_timeout(WAIT_MAX))).unwrap());
        submit(move || second_done.send(()).unwrap());
        assert_eq!(first.recv(), Ok(Ok(())));
    }

    #[tokio::test]
    async fn all_reads_run_although_one_panics() {
        let (sender, receiver) = mpsc::channel();
        submit(|| panic!("a damaged page"));
        for number in 0..1_000 {
            let sender = sender.clone();
            submit(move || while_waiting(|| sender.send(number).unwrap()));
        }
        let sum: u32 = (0..1_000).map(|_| receiver.recv_timeout(WAIT_MAX).unwrap()).sum();
        assert_eq!((sum, queued()), (499_500, 0));
    }
}
