//! Runs short reads that may wait for the disk on other threads. One thread takes them in turn, because waking a thread
//! costs more than reading a page from the system's cache. Another one starts only when all others wait for the disk.
//!
//! While no read waits for the disk, a single row is [read in place](InPlace) instead.

use super::disk_waits;
use parking_lot::Mutex;
use shkv_net::platform;
use shkv_net::task::boxed;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, mpsc};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::task::JoinError;

/// Maximum number of readers of one queue. At 1 ms for a read, they exceed what most cloud volumes allow.
pub const READERS_MAX: usize = 24;
/// The maximum while a read of more than [`LARGE_READ_BYTES`] is in flight, which bounds their memory.
const LARGE_READERS_MAX: usize = 4;
const LARGE_READ_BYTES: usize = 256 << 10;
/// Maximum number of threads that help in all calls of [`in_parallel`] of this process.
const HELPERS_MAX: usize = 4 * READERS_MAX;

/// The pool of these threads, which start on demand and end when idle. Without it, reads run sequentially.
static HELPERS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_current_thread().max_blocking_threads(HELPERS_MAX).thread_name("reader").build().ok()
});

type Read = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The queue to which this thread adds reads.
    static OWN: RefCell<Arc<Mutex<Queue>>> = RefCell::default();
    /// The queue from which this thread takes reads, while it is a reader.
    static SERVED: RefCell<Option<Arc<Mutex<Queue>>>> = const { RefCell::new(None) };
    /// While this thread reads in place.
    static IN_PLACE: RefCell<Option<InPlace>> = const { RefCell::new(None) };
}

/// Reads on the thread of their task. redb cannot abort a read: any error of its file fails the database. So at a miss
/// of the system's cache the read keeps the thread, and the runtime's other tasks move to another one.
#[derive(Clone, Default)]
pub struct InPlace {
    /// Number of these reads that wait for the disk.
    waiting: Arc<AtomicUsize>,
}

impl InPlace {
    /// Returns whether a read may start. While one waits for the disk, the others go to the queues, which bound threads.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) == 0
    }

    /// Runs a read. Returns `None` if it panics.
    pub fn run<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        IN_PLACE.set(Some(self.clone()));
        let done = disk_waits::permit(|| catch_unwind(AssertUnwindSafe(read)));
        IN_PLACE.set(None);
        done.ok()
    }

    fn wait<T>(&self, read: impl FnOnce() -> T) -> T {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let can_move_tasks = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let done = if can_move_tasks { tokio::task::block_in_place(read) } else { read() };
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        done
    }
}

/// # Invariants
/// * While `reads` is not empty, there is a reader.
#[derive(Default)]
struct Queue {
    reads: VecDeque<Read>,
    /// The runtime in which readers start, if not the current one.
    runtime: Option<Handle>,
    readers: usize,
    /// Number of readers that wait for the disk, and of those whose read is large.
    waiting: usize,
    waiting_for_large: usize,
    in_place: InPlace,
}

impl Queue {
    fn readers_max(&self) -> usize {
        if self.waiting_for_large > 0 { LARGE_READERS_MAX } else { READERS_MAX }
    }
}

/// Queues a read. Must be called in a runtime.
pub fn submit(read: impl FnOnce() + Send + 'static) {
    if platform::is_simulated() {
        return disk_waits::permit(read);
    }
    OWN.with_borrow(|queue| update(queue, |queue| queue.reads.push_back(Box::new(|| disk_waits::permit(read)))));
}

/// Returns whether a read that this thread has queued waits for the disk now.
#[must_use]
pub fn is_waiting() -> bool {
    OWN.with_borrow(|queue| queue.lock().waiting > 0)
}

/// Like [`submit`], for a read of one row. It runs in a task on this thread, unless another read waits for the disk.
#[expect(clippy::disallowed_methods, reason = "starts a task: only that one waits at a miss")]
pub fn submit_row(read: impl FnOnce() + Send + 'static) {
    if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return submit(read);
    }
    tokio::spawn(boxed(async move {
        let in_place = OWN.with_borrow(|queue| queue.lock().in_place.clone());
        if in_place.is_free() && !is_waiting() {
            in_place.run(read);
        } else {
            submit(read);
        }
    }));
}

/// Returns a function for the start of a runtime's threads, after which they share one queue.
pub fn sharing_a_queue() -> impl Fn() + Send + Sync {
    let queue = Arc::<Mutex<Queue>>::default();
    move || OWN.set(queue.clone())
}

/// Runs a long read on a separate thread.
///
/// # Errors
/// If it panics, or the runtime shuts down before it starts.
pub async fn blocking<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    platform::blocking(|| disk_waits::permit(read)).await
}

/// Calls `read` with each number below `count`, and returns when all calls have ended. Other threads help while this one
/// waits for the disk. A call that panics is skipped.
pub fn in_parallel(count: usize, read: impl Fn(usize) + Send + Sync + 'static) {
    let helpers = if count > 1 && !platform::is_simulated() { HELPERS.as_ref() } else { None };
    let Some(helpers) = helpers else { return (0..count).for_each(read) };
    let (sender, ended) = mpsc::channel::<()>();
    // The sender is dropped last. So no helper keeps the file open after this function.
    let shared = Arc::new((read, sender));
    let is_permitted = disk_waits::is_permitted();
    let reads = VecDeque::from_iter((0..count).map(move |number| {
        let shared = shared.clone();
        let read = move || (shared.0)(number);
        Box::new(move || if is_permitted { disk_waits::permit(read) } else { read() }) as Read
    }));
    let queue = Queue { reads, runtime: Some(helpers.handle().clone()), readers: 1, ..Queue::default() };
    let queue = Arc::new(Mutex::new(queue));
    read_all(&queue, Reader::Caller);
    let _ = ended.recv(); // fails once the sender is dropped
}

/// Runs a read from the disk. Another thread takes the queued reads of a reader during it, or the tasks of a runtime.
pub(super) fn while_waiting<T>(bytes: usize, read: impl FnOnce() -> T) -> T {
    if let Some(in_place) = IN_PLACE.with_borrow(Clone::clone) {
        return in_place.wait(read);
    }
    let Some(queue) = SERVED.with_borrow(Clone::clone) else { return read() };
    let large = usize::from(bytes > LARGE_READ_BYTES);
    update(&queue, |queue| {
        queue.waiting += 1;
        queue.waiting_for_large += large;
    });
    let done = read();
    let mut queue = queue.lock();
    queue.waiting -= 1;
    queue.waiting_for_large -= large;
    done
}

#[cfg(test)]
pub(super) fn is_reader() -> bool {
    SERVED.with_borrow(Option::is_some)
}

/// Changes a queue, and starts a reader if all others wait.
fn update(shared: &Arc<Mutex<Queue>>, change: impl FnOnce(&mut Queue)) {
    let mut queue = shared.lock();
    change(&mut queue);
    if !queue.reads.is_empty() && queue.waiting >= queue.readers && queue.readers < queue.readers_max() {
        queue.readers += 1;
        let runtime = queue.runtime.clone().unwrap_or_else(Handle::current);
        drop(queue);
        let shared = shared.clone();
        runtime.spawn_blocking(move || read_all(&shared, Reader::Helper));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// It stays until the queue is empty, because the helpers may still wait for a thread.
    Caller,
    Helper,
}

fn read_all(shared: &Arc<Mutex<Queue>>, reader: Reader) {
    let outer = SERVED.replace(Some(shared.clone()));
    while let Some(read) = next(shared, reader) {
        // redb panics on some damaged pages. The other reads must still be run.
        let _ = catch_unwind(AssertUnwindSafe(read));
    }
    SERVED.set(outer);
}

/// Returns the next read, or ends the caller's turn as a reader.
fn next(shared: &Mutex<Queue>, reader: Reader) -> Option<Read> {
    let mut queue = shared.lock();
    let is_surplus = reader == Reader::Helper && queue.readers > queue.readers_max();
    let read = if is_surplus { None } else { queue.reads.pop_front() };
    queue.readers -= usize::from(read.is_none());
    read
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::time::Duration;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn read_that_waits_for_the_disk_delays_no_other() {
        let (second_done, second) = mpsc::channel();
        let (first_done, first) = mpsc::channel();
        submit(move || first_done.send(while_waiting(0, || second.recv_timeout(WAIT_MAX))).unwrap());
        submit(move || second_done.send(()).unwrap());
        assert_eq!(first.recv(), Ok(Ok(())));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[expect(clippy::disallowed_methods, reason = "starts tasks: on the only thread")]
    async fn read_in_place_gives_up_its_thread_only_at_a_miss() {
        let in_place = InPlace::default();
        let other = in_place.clone();
        let waits_for_other_task = async move {
            let (sender, receiver) = mpsc::channel();
            let thread = std::thread::current().id();
            assert_eq!(in_place.run(|| std::thread::current().id()), Some(thread));
            tokio::spawn(async move { sender.send(other.is_free()).unwrap() });
            assert_eq!(in_place.run(|| while_waiting(0, || receiver.recv_timeout(WAIT_MAX))), Some(Ok(false)));
            assert!(in_place.is_free());
        };
        tokio::spawn(waits_for_other_task).await.unwrap();
    }

    #[test]
    fn row_is_handed_over_only_while_another_waits() {
        let runtime = Builder::new_multi_thread().worker_threads(1).on_thread_start(sharing_a_queue()).build().unwrap();
        let _entered = runtime.enter();
        let (sender, results) = mpsc::channel();
        submit_row(move || {
            let (second_done, second) = mpsc::channel();
            submit_row(move || second_done.send(is_reader()).unwrap());
            sender.send((is_reader(), while_waiting(0, || second.recv_timeout(WAIT_MAX)))).unwrap();
        });
        assert_eq!(results.recv(), Ok((false, Ok(true))));
    }

    #[tokio::test]
    async fn all_reads_run_although_one_panics() {
        let (sender, receiver) = mpsc::channel();
        submit(|| panic!("a damaged page"));
        for number in 0..1_000 {
            let sender = sender.clone();
            submit(move || while_waiting(number << 10, || sender.send(number).unwrap()));
        }
        assert_eq!((0..1_000).map(|_| receiver.recv_timeout(WAIT_MAX).unwrap()).sum::<usize>(), 499_500);
    }

    #[test]
    fn parallel_reads_wait_together_and_end_before_the_call() {
        let all_wait = Arc::new(Barrier::new(READERS_MAX));
        let barrier = all_wait.clone();
        in_parallel(READERS_MAX, move |_| _ = while_waiting(0, || barrier.wait()));
        assert_eq!(Arc::strong_count(&all_wait), 1);
    }
}
