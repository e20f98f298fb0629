//! Evaluates the transactions of a round until no row is missing, with as much memory and time as they turn out to need.

#![expect(clippy::disallowed_methods, reason = "reads the clock: limits the time of a round")]

use super::commit::{Access, Loaded, must_run_alone};
use super::memory::exhausted;
use super::transaction::{Committed, Request, Transaction};
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use crate::storage::capacity::{Capacity, thread_time, time_for_size};
use crate::storage::loader::Loader;
use crate::storage::rows::RowSet;
use crate::{COMMAND_TIME_MAX, COMMAND_TIMEOUT};
use shkv_net::platform::worker::Worker;
use shkv_proto::message::{Failure, RefusalCode};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum size of the replies and the new values of one transaction, in bytes.
const REPLY_BYTES_MAX: usize = 64 << 20;
/// Size of the replies and the new values from which a round takes no further transaction.
const ROUND_REPLY_BYTES_MAX: usize = 4 << 20;
/// Time of an evaluation from which a round takes no further transaction, so that the first ones need not wait for all others.
const ROUND_TIME_MAX: Duration = Duration::from_millis(100);
/// Bytes that a transaction may process on a thread of the runtime, and from which a round there takes no further one.
/// They take a few milliseconds.
const INLINE_BYTES_MAX: usize = 8 << 20;
/// Number of commands for which a script in a transaction gets time.
const SCRIPT_COMMANDS: usize = 15;
/// Number of evaluations that only collect what they miss. That is enough for a few lookups in large collections.
const SPECULATIVE_PASSES: u32 = 5;
/// Number of rows and pages for which the next evaluation waits. Each further one waits for four times as many, so all evaluations
/// together take time in proportion to the last, even if a script fails at each row that is missing.
const WAITS_MIN: usize = 64;

/// The result of evaluating a round.
pub(super) enum Evaluated {
    /// The outcomes of the first transactions, at least one. `None` is the outcome of a transaction whose watched row has changed.
    Complete(Vec<Option<Committed>>),
    /// A collection has changed since its root was read.
    Outdated,
    /// The transaction at this index fails, and the others must be evaluated again.
    Aborted(usize, Failure),
}

/// The result of one evaluation.
struct Pass {
    outcomes: Vec<Option<Committed>>,
    /// Size of the replies and the new values.
    bytes: usize,
    /// Whether the round is large or slow enough without the remaining transactions.
    is_full: bool,
}

/// Evaluates requests in order, and loads what they miss, until nothing is missing.
pub(super) async fn evaluate(
    mut requests: &[Request],
    access: &mut Access<'_>,
    rows: &mut RowSet,
) -> Result<Evaluated, Failure> {
    let first_us = access.draw_time(rows.now, requests.len());
    let mut misses = 0_u32;
    loop {
        access.lend_own_rows(rows);
        let pass = match rows.capacity {
            Capacity::Inline => {
                access.executor.pacer.pace().await;
                run(requests.iter().map(|it| (&it.transaction, it.seed)), first_us, rows)
            }
            Capacity::Thread | Capacity::Large => {
                let waits = misses.checked_sub(SPECULATIVE_PASSES).map_or(0, |late| WAITS_MIN << (2 * late).min(20));
                Box::pin(run_on_thread(requests, first_us, waits, access, rows)).await?
            }
        };
        access.executor.script_runs.fetch_add(std::mem::take(&mut rows.script_runs), Ordering::Relaxed);
        access.count_own_reads(rows)?;
        access.allow_size(rows.states.len(), pass.bytes);
        if pass.is_full {
            requests = &requests[..pass.outcomes.len()];
        }
        if rows.needed_capacity <= rows.capacity && !rows.is_incomplete() {
            access.clocks.check(requests.iter().flat_map(|it| &it.transaction.commands), rows)?;
            let Some(text) = rows.abort.take() else {
                access.reserve(rows, pass.bytes)?;
                return Ok(Evaluated::Complete(pass.outcomes));
            };
            let failure = Failure::refusal(RefusalCode::BatchLimits, text);
            return if rows.is_encoded { Err(failure) } else { Ok(Evaluated::Aborted(pass.outcomes.len(), failure)) };
        }
        if access.is_shared {
            return Err(must_run_alone());
        }
        drop(pass);
        misses += u32::from(rows.is_incomplete());
        rows.capacity = rows.capacity.max(rows.needed_capacity);
        if misses >= SPECULATIVE_PASSES {
            rows.capacity = rows.capacity.max(Capacity::Thread);
        }
        if Instant::now() >= access.latest {
            let text = format!("the command needs more than {COMMAND_TIME_MAX:?}; nothing was written");
            return Err(Failure::refusal(RefusalCode::BatchLimits, text));
        }
        if access.load_missing(rows).await? == Loaded::Outdated {
            return Ok(Evaluated::Outdated);
        }
        rows.reset();
    }
}

/// Evaluates requests on a separate thread, and reads up to `waits` rows and pages for it meanwhile.
async fn run_on_thread(
    requests: &[Request],
    first_us: u64,
    waits: usize,
    access: &mut Access<'_>,
    rows: &mut RowSet,
) -> Result<Pass, Failure> {
    access.reserve(rows, rows.capacity.memory_bytes())?;
    let _permit = timeout_at(access.latest, access.executor.threads.acquire()).await.map_err(|_| exhausted())?;
    let transactions: Vec<_> = requests.iter().map(|request| (request.transaction.clone(), request.seed)).collect();
    let (loader, needs) = Loader::new(waits);
    let mut moved = std::mem::take(rows);
    moved.set_loader(Some(Arc::new(loader)));
    let mut worker = Worker::start(needs, move || {
        let pass = run(transactions.iter().map(|(transaction, seed)| (transaction, *seed)), first_us, &mut moved);
        moved.set_loader(None); // closes the channel
        (pass, moved)
    });
    let mut loaded = Ok(());
    access.heavy.set(0, 0); // each wait is a short step
    while let Some(needed) = worker.next_request().await {
        loaded = loaded.and(access.load_needed(needed).await);
    }
    let pass;
    let failed = || Failure::Busy { retry_after_ms: 0, text: "the thread of the evaluation has failed".into() };
    (pass, *rows) = worker.finish().await.ok_or_else(failed)?;
    if !rows.simulated_time().is_zero() {
        tokio::time::sleep(rows.simulated_time()).await;
    }
    access.heavy.set(rows.states.len(), pass.bytes);
    tokio::task::yield_now().await; // the next step is run as that requires
    loaded?;
    Ok(pass)
}

/// Returns the limit on the replies and the new values. A single command may store a collection of a larger size.
fn result_bytes_max(commands: &[Command], reply: &Reply) -> usize {
    match commands {
        [Command::Export { .. }] => Capacity::Large.memory_bytes(),
        [only] if !matches!(only, Command::Script(_)) && reply.bytes() <= REPLY_BYTES_MAX => {
            Capacity::Large.memory_bytes()
        }
        _ => REPLY_BYTES_MAX,
    }
}

/// Evaluates transactions in order, each with its seed, and encodes the changed collections. Returns the outcomes of the first ones: it
/// stops when the round is full, or before a transaction that has set `abort` or needs more capacity.
fn run<'a>(transactions: impl Iterator<Item = (&'a Transaction, u64)>, first_us: u64, rows: &mut RowSet) -> Pass {
    let mut pass = Pass { outcomes: Vec::new(), bytes: 0, is_full: false };
    // The limits count processor time: a transaction that is refused must not fit on a quiet machine either.
    let began = (rows.capacity > Capacity::Inline).then(thread_time);
    let worked = || began.map_or(Duration::ZERO, |began| thread_time().saturating_sub(began));
    let mut previous_end = Instant::now();
    for ((Transaction { commands, watched, .. }, seed), time_us) in transactions.zip(first_us..) {
        let is_changed = |rows: &mut RowSet, key, version| {
            let state = rows.read(key);
            state.is_written || state.version != version
        };
        if watched.iter().any(|watched| is_changed(rows, &watched.key, watched.version)) {
            pass.outcomes.push(None);
            continue;
        }
        rows.begin_transaction(seed, time_us);
        let mut committed = Committed { replies: Vec::with_capacity(commands.len()), ..Committed::default() };
        let bytes_before = pass.bytes;
        let processed_before = rows.processed();
        let scripts = commands.iter().filter(|command| matches!(command, Command::Script(_))).count();
        let time_for_commands = COMMAND_TIMEOUT.get() + time_for_size(commands.len() + scripts * SCRIPT_COMMANDS, 0);
        for command in commands {
            // Without this, a MULTI block of slow commands would occupy its thread for hours.
            let time_max = || time_for_commands + rows.time_for_size();
            if began.is_some() && worked() > time_max() {
                let text = format!("the commands need more than {:.1?}; nothing was written", time_max());
                rows.abort = Some(text);
                return pass;
            }
            let (added_before, reply) = (rows.added_bytes, rows.run(command));
            pass.bytes += reply.bytes() + (rows.added_bytes - added_before);
            let bytes = pass.bytes - bytes_before;
            let bytes_max = if bytes > REPLY_BYTES_MAX { result_bytes_max(commands, &reply) } else { REPLY_BYTES_MAX };
            if bytes > bytes_max {
                rows.abort = Some(format!("the replies and the new values are more than {bytes_max} bytes: {bytes}"));
            } else if pass.bytes > rows.capacity.memory_bytes() {
                rows.needed_capacity = rows.capacity.next().unwrap_or(Capacity::Large);
            } else if began.is_none()
                && rows.processed() - processed_before > INLINE_BYTES_MAX
                // Finished work would only be done twice.
                && (rows.is_incomplete() || committed.replies.len() + 1 < commands.len())
            {
                rows.needed_capacity = rows.needed_capacity.max(Capacity::Thread);
            }
            if rows.abort.is_some() || rows.needed_capacity > rows.capacity {
                return pass;
            }
            let index = matches!(command, Command::Publish(_)).then_some(committed.replies.len());
            committed.messages.extend(rows.messages.drain(..).map(|message| (message, index)));
            committed.replies.push(reply);
        }
        committed.footprint = rows.footprint.as_mut().map(|footprint| Box::new(std::mem::take(footprint)));
        let end = Instant::now();
        committed.work = end - std::mem::replace(&mut previous_end, end);
        pass.outcomes.push(Some(committed));
        pass.is_full = pass.bytes > ROUND_REPLY_BYTES_MAX
            || worked() + rows.simulated_time() > ROUND_TIME_MAX
            || (began.is_none() && rows.processed() > INLINE_BYTES_MAX);
        if pass.is_full {
            break;
        }
    }
    if !rows.is_incomplete() {
        rows.write_back_all();
    }
    pass
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command::tests::parsed;
    use crate::storage::encoding::{Collection, CollectionType};
    use crate::storage::rows::Row;

    #[test]
    fn only_unfinished_work_moves_to_a_thread() {
        let mut list = Collection::new(CollectionType::List, 0);
        list.item(&vec![0; INLINE_BYTES_MAX]);
        let row = Row { value: list.into_value(), expires: shkv_proto::message::NEVER };
        for (count, capacity) in [(1, Capacity::Inline), (2, Capacity::Thread)] {
            let mut rows = RowSet::default();
            rows.load("list".into(), Some((1, row.clone())));
            let commands = vec![parsed("LPOS list none").unwrap().unwrap(); count];
            run([(&Transaction { commands, ..Transaction::default() }, 0)].into_iter(), 0, &mut rows);
            assert_eq!(rows.needed_capacity, capacity);
        }
    }
}
