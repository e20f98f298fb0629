//! The limits of a member, and the state that its nodes and its balancer share. A real process is one member. A
//! simulation has many in one process, and gives each its own limits.

use crate::admission::Admission;
use crate::budget::{Budget, WeakBudget};
use crate::flow_control::FlowControl;
use crate::memory::{self, Pool};
use crate::platform;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// Memory that log entries may hold beyond the block cache, in all shards together.
const HELD_ROWS_BYTES: usize = 192 << 20;
/// Time without a grant after which the waiters of a budget are starved. Stalled clients are disconnected before it.
const STARVED_AFTER: Duration = Duration::from_secs(10);

/// The size of a group of limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scale {
    /// As in a real member.
    Usual,
    /// So small that the few clients and rows of a simulation reach them.
    Tiny,
}

impl Scale {
    /// Returns the value for this scale.
    pub fn select<T>(self, usual: T, tiny: T) -> T {
        if self == Self::Usual { usual } else { tiny }
    }
}

/// The limits of a member.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The sum of the usual [pools](Pool).
    pub memory_bytes: usize,
    /// What a large machine could add to the default budget. Only [a cache](memory::page_cache_bytes) uses it.
    pub spare_bytes: usize,
    /// The maximum number of file descriptors.
    pub open_files: usize,
    /// Of the pools.
    pub pools: Scale,
    /// Of the windows of [`FlowControl`].
    pub windows: Scale,
    /// Of the pages and the pauses of work in the background.
    pub steps: Scale,
}

impl Limits {
    /// Returns the limits of a real member with this budget, or with the default for its machine.
    #[must_use]
    pub fn usual(memory_bytes: Option<usize>) -> Self {
        let (memory_bytes, spare_bytes) =
            memory_bytes.map_or_else(|| memory::default_budget_bytes(memory::limit_bytes()), |bytes| (bytes, 0));
        Self {
            memory_bytes,
            spare_bytes,
            open_files: platform::open_files_max(),
            pools: Scale::Usual,
            windows: Scale::Usual,
            steps: Scale::Usual,
        }
    }
}

/// The shared state of a member. Each front end owns its other budgets.
#[derive(Debug)]
pub struct Member {
    /// Its limits.
    pub limits: Limits,
    /// Memory for the rows that reads from disk have not passed on yet.
    pub disk_reads: Budget,
    /// Memory for the rows that log entries have read in advance.
    pub held_rows: Budget,
    /// The size of the largest row that was read from disk lately.
    pub recent_row_bytes: AtomicUsize,
    pub(crate) requests: Budget,
    pub(crate) responses: Budget,
    pub(crate) admission: Admission,
    /// The windows of its balancer.
    pub(crate) flow_control: Mutex<Weak<FlowControl>>,
    /// All its budgets.
    budgets: Mutex<Vec<WeakBudget>>,
    unusable_files: Mutex<BTreeSet<&'static str>>,
}

impl Member {
    fn new(limits: Limits) -> Self {
        let budgets = Mutex::default();
        let pool = |pool: Pool| register(&budgets, pool.name(), pool.bytes_with(limits));
        Self {
            limits,
            disk_reads: register(&budgets, "memory for reads from disk", Pool::Responses.bytes_with(limits)),
            held_rows: register(&budgets, "memory for the rows of log entries", HELD_ROWS_BYTES),
            recent_row_bytes: AtomicUsize::new(0),
            requests: pool(Pool::Requests),
            responses: pool(Pool::Responses),
            admission: Admission::new(limits.open_files),
            flow_control: Mutex::default(),
            budgets,
            unusable_files: Mutex::default(),
        }
    }

    fn budgets(&self) -> Vec<Budget> {
        self.budgets.lock().iter().filter_map(WeakBudget::upgrade).collect()
    }

    fn flow_control(&self) -> Option<Arc<FlowControl>> {
        self.flow_control.lock().upgrade()
    }

    /// Returns whether its balancer is overloaded.
    pub fn is_overloaded(&self) -> bool {
        self.flow_control().is_some_and(|flow_control| flow_control.is_overloaded())
    }

    /// Returns the name of a budget for which requests wait, although it has granted nothing for seconds.
    pub fn starved_of(&self) -> Option<&'static str> {
        self.budgets().iter().find(|budget| budget.stalled_for() >= STARVED_AFTER).map(Budget::name)
    }

    /// Records whether the file of a command-line option could be used when it was last read.
    pub fn note_file(&self, option: &'static str, is_usable: bool) {
        let mut options = self.unusable_files.lock();
        if is_usable {
            options.remove(option);
        } else {
            options.insert(option);
        }
    }

    /// Returns the options whose files could not be used.
    pub fn unusable_files(&self) -> Vec<String> {
        self.unusable_files.lock().iter().map(ToString::to_string).collect()
    }

    /// Describes the budgets and the lanes that are not empty.
    #[cfg(debug_assertions)]
    pub fn in_use(&self) -> Vec<String> {
        let used = self.budgets().into_iter().filter(|budget| budget.used() > 0 || budget.has_waiters());
        let busy = self.flow_control().map(|flow_control| flow_control.busy_lanes()).filter(|lanes| *lanes > 0);
        let used = used.map(|budget| format!("{} of {}", budget.used(), budget.name()));
        used.chain(busy.map(|lanes| format!("{lanes} lanes"))).collect()
    }
}

fn register(budgets: &Mutex<Vec<WeakBudget>>, name: &'static str, limit: usize) -> Budget {
    let budget = Budget::new(name, limit);
    let mut budgets = budgets.lock();
    budgets.retain(|budget| budget.upgrade().is_some());
    budgets.push(budget.downgrade());
    budget
}

fn with_or_start<T>(limits: impl FnOnce() -> Limits, access: impl FnOnce(&Member) -> T) -> T {
    static OF_PROCESS: OnceLock<Member> = OnceLock::new();
    #[cfg(debug_assertions)]
    if let Some(host) = platform::sim::here() {
        let member = host.member.get_or_init(|| Box::new(Member::new(limits())));
        return access(member.downcast_ref().expect("only this function sets it"));
    }
    access(OF_PROCESS.get_or_init(|| Member::new(limits())))
}

/// Sets the limits of the current member. Has no effect once it has been used.
pub fn start(limits: Limits) {
    with_or_start(|| limits, |_| ());
}

/// Calls `access` with the current member.
pub fn with<T>(access: impl FnOnce(&Member) -> T) -> T {
    with_or_start(|| Limits::usual(None), access)
}

/// Returns the limits of the current member.
#[must_use]
pub fn limits() -> Limits {
    with(|member| member.limits)
}

/// Creates a budget of the current member. `name` completes "requests wait for".
#[must_use]
pub fn new_budget(name: &'static str, limit: usize) -> Budget {
    with(|member| register(&member.budgets, name, limit))
}
