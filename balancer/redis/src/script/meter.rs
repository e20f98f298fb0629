//! Limits on the work, time and memory of one evaluation of a script.

#![expect(clippy::disallowed_methods, reason = "reads the clock: one Lua instruction can take long")]

use crate::storage::capacity::{Capacity, thread_time};
use mlua::Lua;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

/// Processor time of an evaluation on a blocking thread. In a development build, the libraries that are written in Rust
/// are not optimised, and scripts that are far below the limit of a release would exceed it.
const TIME_MAX: Duration = Duration::from_secs(if cfg!(debug_assertions) { 8 } else { 2 });

/// Limits of an evaluation. A step is about the work of one Lua instruction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Budget {
    pub(super) steps: u64,
    /// Steps that remain after a command has missed a row, or as many as were executed before. They only serve to find more missing rows.
    pub(super) speculative_steps: u64,
    /// Processor time, which excludes waiting for rows and for a processor. It bounds instructions that count as one step but copy or
    /// sort much data. A simulation's clock stands still, so only steps apply there.
    pub(super) time: Duration,
    /// Includes garbage that is not collected yet.
    pub(super) memory_bytes: usize,
}

impl Budget {
    /// For a thread that also serves connections.
    pub(super) const INLINE: Self = Self {
        steps: 300_000,
        speculative_steps: 100_000,
        time: Duration::from_millis(10),
        memory_bytes: Capacity::INLINE_BYTES,
    };

    /// Returns the budget of a capacity. On a blocking thread, a script gets more time for many rows; see [`Meter::allow_time`].
    pub(super) fn of(capacity: Capacity) -> Self {
        match capacity {
            Capacity::Inline => Self::INLINE,
            Capacity::Thread | Capacity::Large => Self {
                steps: 500_000_000,
                speculative_steps: 2_000_000,
                time: TIME_MAX,
                memory_bytes: capacity.memory_bytes(),
            },
        }
    }
}

/// The reason why an evaluation was stopped. A script cannot catch it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stop {
    /// The steps or the time of the budget are used up.
    Time,
    /// The memory of the budget is used up.
    Memory,
}

/// Time of an evaluation that counts as processor time without a measurement, which needs system calls.
const UNMEASURED_TIME: Duration = Budget::INLINE.time.checked_div(10).unwrap();
/// Number of steps between two readings of the clock.
const CLOCK_STEPS: u64 = 200;
/// Number of copied bytes that count as one step.
const BYTES_PER_STEP: usize = 32;

/// The remaining budget of the current evaluation.
pub(super) struct Meter {
    budget: Cell<Budget>,
    steps: Cell<u64>,
    steps_since_clock: Cell<u64>,
    /// Steps that were taken from the budget without being executed.
    steps_cut: Cell<Option<u64>>,
    /// When the processor time is checked next. It cannot be used up earlier.
    deadline: Cell<Instant>,
    started: Cell<Instant>,
    /// Read only once the evaluation has taken [`UNMEASURED_TIME`].
    thread_time_at_start: Cell<Option<Duration>>,
    extra_time: Cell<Duration>,
    memory_limit: Cell<usize>,
    stop: Cell<Option<Stop>>,
}

impl Meter {
    pub(super) fn new() -> Self {
        Self {
            budget: Cell::new(Budget::of(Capacity::Large)),
            steps: Cell::new(0),
            steps_since_clock: Cell::new(0),
            steps_cut: Cell::new(None),
            deadline: Cell::new(Instant::now()),
            started: Cell::new(Instant::now()),
            thread_time_at_start: Cell::new(None),
            extra_time: Cell::new(Duration::ZERO),
            memory_limit: Cell::new(0),
            stop: Cell::new(None),
        }
    }

    /// Starts an evaluation.
    pub(super) fn start(&self, lua: &Lua, budget: Budget) {
        self.budget.set(budget);
        self.steps.set(budget.steps);
        self.steps_since_clock.set(0);
        self.steps_cut.set(None);
        self.started.set(Instant::now());
        self.deadline.set(self.started.get() + UNMEASURED_TIME);
        self.extra_time.set(Duration::ZERO);
        self.thread_time_at_start.set(None);
        self.memory_limit.set(lua.used_memory() + budget.memory_bytes);
        self.stop.set(None);
    }

    pub(super) fn stopped(&self) -> Option<Stop> {
        self.stop.get()
    }

    /// Stops the evaluation, and returns the error that unwinds it. The first reason is kept.
    pub(super) fn stop(&self, reason: Stop) -> mlua::Error {
        self.stop.set(self.stop.get().or(Some(reason)));
        mlua::Error::runtime("the script is stopped")
    }

    /// Shortens the evaluation, because its result will be discarded.
    pub(super) fn speculate(&self) {
        if self.steps_cut.get().is_none() {
            let steps = self.steps.get().min(self.budget.get().speculative_steps.max(self.executed_steps()));
            self.steps_cut.set(Some(self.steps.replace(steps) - steps));
        }
    }

    pub(super) fn executed_steps(&self) -> u64 {
        self.budget.get().steps - self.steps.get() - self.steps_cut.get().unwrap_or(0)
    }

    /// Sets the time that the evaluation has besides that of its budget.
    pub(super) fn allow_time(&self, extra_time: Duration) {
        self.extra_time.set(extra_time);
    }

    /// Counts work.
    ///
    /// # Errors
    /// The evaluation is stopped.
    pub(super) fn charge(&self, lua: &Lua, steps: u64) -> mlua::Result<()> {
        if let Some(reason) = self.stop.get() {
            return Err(self.stop(reason));
        }
        let Some(rest) = self.steps.get().checked_sub(steps) else {
            return Err(self.stop(Stop::Time));
        };
        self.steps.set(rest);
        self.steps_since_clock.set(self.steps_since_clock.get() + steps);
        if self.steps_since_clock.get() >= CLOCK_STEPS {
            self.steps_since_clock.set(0);
            if self.is_out_of_time() {
                return Err(self.stop(Stop::Time));
            }
            self.check_memory(lua, 0)?;
        }
        Ok(())
    }

    /// Returns the processor time of the evaluation so far.
    pub(super) fn used_time(&self) -> Duration {
        match self.thread_time_at_start.get() {
            Some(at_start) => UNMEASURED_TIME + thread_time().saturating_sub(at_start),
            None => UNMEASURED_TIME.min(self.started.get().elapsed()),
        }
    }

    fn is_out_of_time(&self) -> bool {
        let now = Instant::now();
        if now <= self.deadline.get() {
            return false;
        }
        self.thread_time_at_start.update(|at_start| at_start.or_else(|| Some(thread_time())));
        let left = (self.budget.get().time + self.extra_time.get()).checked_sub(self.used_time());
        self.deadline.set(now + left.unwrap_or_default());
        left.is_none()
    }

    /// Counts the conversion of one value of `bytes` bytes.
    ///
    /// # Errors
    /// The evaluation is stopped.
    pub(super) fn charge_value(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        self.charge(lua, 10 + (bytes / BYTES_PER_STEP) as u64)
    }

    /// Counts a copy of `bytes` bytes that stays outside of the interpreter until the evaluation ends.
    ///
    /// # Errors
    /// The evaluation is stopped.
    pub(super) fn retain(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        self.check_memory(lua, bytes)?;
        self.memory_limit.set(self.memory_limit.get() - bytes);
        self.charge_value(lua, bytes)
    }

    /// Checks that `bytes` outside of the interpreter fit into the budget.
    ///
    /// # Errors
    /// The evaluation is stopped.
    pub(super) fn check_memory(&self, lua: &Lua, bytes: usize) -> mlua::Result<()> {
        if lua.used_memory().saturating_add(bytes) > self.memory_limit.get() {
            return Err(self.stop(Stop::Memory));
        }
        Ok(())
    }

    /// Sets whether allocations beyond the budget fail. They must only fail in Lua code: Lua reports it with a long jump, and mlua does not
    /// guard the growth of its stacks against that. Rust code calls [`Meter::charge`] instead.
    pub(super) fn enforce_memory(&self, lua: &Lua, is_enforced: bool) -> mlua::Result<()> {
        // Without a limit, mlua guards only the operations that can fail otherwise, such as setting a key that is nil.
        lua.set_memory_limit(if is_enforced { self.memory_limit.get() } else { 0 }).map(drop)
    }
}
