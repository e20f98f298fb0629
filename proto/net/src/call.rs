//! The call loop of client, balancer and node: attempts a request until its outcome is certain or the deadline is reached.
//!
//! Rule: a write that may have been applied is never reported as not applied, and never applied twice. So a write with a
//! [`shkv_proto::message::WriteId`] can be retried, because the shard recognises it; one without an id cannot. A read can always be retried.
//!
//! A link gives up on a silent node early, so that another replica can be tried. That node may only be reading a cold
//! disk, where each retry would take as long. So the first success of any attempt ends a read.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines; starts timers: between attempts")]

use crate::link::{CallError, LinkError};
use crate::platform::jitter;
use shkv_proto::kind::{Class, Deduplication};
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::{Frame, Kind};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum pause between two attempts. A call may end this long before its deadline.
pub const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum pause while a shard elects a leader: the old one cannot be reached, or the replicas name none or a wrong one. It applies only to
/// the first [`ELECTION_TRIES_MAX`] attempts, which last longer than an election.
const ELECTION_PAUSE_MAX: Duration = Duration::from_millis(20);
const ELECTION_TRIES_MAX: u32 = 60;

/// The start and the deadline of a call.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// When the caller sent the request.
    pub started: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
}

impl Span {
    /// Returns the span from now until a deadline.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Self { started: Instant::now(), deadline }
    }
}

/// Kind of a request, which determines whether a retry is safe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryKind {
    /// Changes nothing, so it can always be retried.
    Read,
    /// Write with an id, or one that can be repeated: a retry does not apply it again.
    IdempotentWrite,
    /// Write without an id: a retry may apply it again.
    PlainWrite,
}

impl RetryKind {
    /// Returns how a request of this kind is retried. `has_id` states whether it carries a write id.
    #[must_use]
    pub fn of(kind: Kind, has_id: bool) -> Self {
        match kind.class() {
            Class::Read | Class::Query => Self::Read,
            Class::Write(Deduplication::Idempotent) => Self::IdempotentWrite,
            Class::Write(Deduplication::NotRepeated) => Self::PlainWrite,
            Class::Write(_) if has_id => Self::IdempotentWrite,
            Class::Write(_) | Class::Command | Class::OneWay | Class::NotRequest => Self::PlainWrite,
        }
    }
}

/// An attempt at a request.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Its number, from 1.
    pub number: u32,
    /// Time since the start of the call, if an earlier attempt may have applied the write. The write id must contain this age: a shard that
    /// no longer stores outcomes of that age then refuses the write, instead of applying it again.
    pub age: Option<Duration>,
    /// Error of the previous attempt.
    pub previous: Option<CallError>,
    /// Whether the map seems to be stale, and must be refreshed before this attempt.
    pub needs_new_map: bool,
}

/// Error of an attempt, and how to continue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttemptError {
    /// The error determines whether and when to retry.
    Failed(CallError),
    /// Another server is available, so the retry needs no pause.
    TryNext(CallError),
    /// A retry is useless, whatever the failure is.
    Final(Failure),
}

impl<E: Into<CallError>> From<E> for AttemptError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Calls `attempt` until it succeeds, a failure is final, or the deadline is reached. The deadline and the pauses limit the number of
/// attempts.
///
/// # Errors
/// The failure to report to the caller. It is [`Failure::Unknown`] if a write may have been applied.
pub async fn call<T, A>(kind: RetryKind, span: Span, attempt: impl FnMut(Attempt) -> A) -> Result<T, Failure>
where
    A: Future<Output = Result<T, AttemptError>>,
{
    call_accepting_late(kind, span, attempt, |_| None).await
}

/// Like [`call`]. A read also ends with the late response to an earlier attempt, if `accept` returns its result.
///
/// # Errors
/// The same as for [`call`].
pub async fn call_accepting_late<T, A>(
    kind: RetryKind,
    span: Span,
    mut attempt: impl FnMut(Attempt) -> A,
    accept: impl Fn(Frame) -> Option<T>,
) -> Result<T, Failure>
where
    A: Future<Output = Result<T, AttemptError>>,
{
    let error = match attempt(Attempt { number: 1, age: None, previous: None, needs_new_map: false }).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    Box::pin(retry(kind, move || span, error, attempt, accept)).await // boxed, because most calls need one attempt
}

/// Like [`call_accepting_late`], for a request whose first attempt has already failed with `error`. Its deadline may
/// move between attempts.
///
/// # Errors
/// The same as for [`call`].
pub async fn retry<T, A>(
    kind: RetryKind,
    span: impl Fn() -> Span,
    mut error: AttemptError,
    mut attempt: impl FnMut(Attempt) -> A,
    accept: impl Fn(Frame) -> Option<T>,
) -> Result<T, Failure>
where
    A: Future<Output = Result<T, AttemptError>>,
{
    let mut attempts = Attempts::new(kind);
    let mut late_responses = LateResponses::default();
    loop {
        // A write waits for its last attempt, which follows the earlier ones through the shard's log.
        if kind == RetryKind::Read {
            late_responses.expect(&error);
        }
        let next_attempt = async {
            let next = attempts.next_after(error, span()).await?;
            Ok(attempt(next).await)
        };
        let late_result = async {
            loop {
                if let Some(result) = accept(late_responses.next().await) {
                    return result;
                }
            }
        };
        let outcome: Result<_, Failure> = tokio::select! { // cancel-safe: the receivers are kept, and a read has no effect
            biased;
            result = late_result => return Ok(result),
            outcome = next_attempt => outcome,
        };
        match outcome? {
            Ok(response) => return Ok(response),
            Err(failed) => error = failed,
        }
    }
}

/// The attempts of a call that links have given up, but that are still in flight.
#[derive(Default)]
struct LateResponses(Vec<oneshot::Receiver<Frame>>);

impl LateResponses {
    /// Adds the attempt that has failed with `error`, if it may still succeed.
    fn expect(&mut self, error: &AttemptError) {
        if let AttemptError::Failed(error) | AttemptError::TryNext(error) = error
            && let CallError::Link(LinkError::Lost(loss)) = error
        {
            self.0.extend(loss.take_late_response());
        }
    }

    /// Waits for the next response. Never returns if all attempts fail.
    async fn next(&mut self) -> Frame {
        std::future::poll_fn(|context| {
            for at in (0..self.0.len()).rev() {
                let Poll::Ready(result) = Pin::new(&mut self.0[at]).poll(context) else { continue };
                self.0.swap_remove(at);
                if let Ok(response) = result {
                    return Poll::Ready(response);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the failure to report after the first attempt has failed with `error`; `None` if the request can be retried.
#[must_use]
pub fn final_failure(kind: RetryKind, error: &CallError) -> Option<Failure> {
    match Attempts::new(kind).failed(error) {
        RetryDecision::Fail(failure) => Some(failure),
        RetryDecision::Retry { .. } => None,
    }
}

/// Returns the failure to report for a read if there is no time for another attempt.
#[must_use]
pub fn read_failure(error: &CallError) -> Failure {
    deadline_failure(error, false)
}

/// What to do after a failed attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RetryDecision {
    /// Retry after a pause.
    Retry { after: Duration, needs_new_map: bool },
    /// Stop, and return this failure.
    Fail(Failure),
}

/// State of the attempts at one request.
///
/// Invariant: once an attempt at a write may have been applied, the request can fail only with [`Failure::Unknown`] or
/// [`Failure::Condition`]. A failed condition is a definite result, because the shard stores it as the outcome of the write.
#[derive(Debug)]
struct Attempts {
    kind: RetryKind,
    tries: u32,
    /// Error of the first attempt at a write that may have been applied.
    uncertain: Option<String>,
}

impl Attempts {
    fn new(kind: RetryKind) -> Self {
        Self { kind, tries: 0, uncertain: None }
    }

    /// Waits until the next attempt is due, and returns it.
    async fn next_after(&mut self, error: AttemptError, span: Span) -> Result<Attempt, Failure> {
        let (error, needs_pause) = match error {
            AttemptError::Failed(error) => (error, true),
            AttemptError::TryNext(error) => (error, false),
            AttemptError::Final(failure) => return Err(self.give_up(failure)),
        };
        let (after, needs_new_map) = match self.failed(&error) {
            RetryDecision::Retry { after, needs_new_map } => (after, needs_new_map),
            RetryDecision::Fail(failure) => return Err(failure),
        };
        let pause = match error {
            _ if !needs_pause => Duration::ZERO,
            CallError::Failure(Failure::Aborted { .. }) => jitter(after),
            CallError::Failure(_) | CallError::Link(_) => after,
        };
        if Instant::now() + pause >= span.deadline {
            return Err(self.deadline_failure(&error));
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        let age = self.uncertain.is_some().then(|| span.started.elapsed());
        Ok(Attempt { number: self.tries + 1, age, previous: Some(error), needs_new_map })
    }

    /// Returns the failure to report when the call ends with `failure`, without a retry.
    fn give_up(&mut self, failure: Failure) -> Failure {
        let error = CallError::Failure(failure);
        match (self.failed(&error), error) {
            (RetryDecision::Fail(failure), _) => failure,
            (RetryDecision::Retry { .. }, CallError::Failure(failure)) if self.uncertain.is_none() => failure,
            (RetryDecision::Retry { .. }, error) => self.deadline_failure(&error),
        }
    }

    /// Records a failed attempt, and decides what to do next.
    fn failed(&mut self, error: &CallError) -> RetryDecision {
        self.tries += 1;
        if self.kind != RetryKind::Read && self.uncertain.is_none() && may_have_applied(error) {
            self.uncertain = Some(error.to_string());
        }
        match decide(error, self.kind == RetryKind::PlainWrite, self.tries) {
            RetryDecision::Fail(Failure::Refusal { code: RefusalCode::Forgotten, text, .. })
                if self.kind != RetryKind::Read =>
            {
                RetryDecision::Fail(Failure::Unknown { text })
            }
            RetryDecision::Fail(failure @ Failure::Refusal { .. }) => RetryDecision::Fail(match &self.uncertain {
                Some(uncertain) => Failure::unknown(format!("{uncertain}; the retry was refused: {failure}")),
                None => failure,
            }),
            decision @ (RetryDecision::Fail(_) | RetryDecision::Retry { .. }) => decision,
        }
    }

    /// Returns the failure to report at the deadline. `error` is the error of the last attempt.
    fn deadline_failure(&self, error: &CallError) -> Failure {
        match &self.uncertain {
            Some(uncertain) => Failure::unknown(format!(
                "{uncertain}; the outcome was not received before the deadline; last error: {error}"
            )),
            None => deadline_failure(error, self.kind == RetryKind::PlainWrite),
        }
    }
}

/// Returns whether a write that failed with this error may have been applied.
#[must_use]
pub fn may_have_applied(error: &CallError) -> bool {
    match error {
        CallError::Failure(failure) => matches!(failure, Failure::Unknown { .. }),
        CallError::Link(LinkError::Lost(_) | LinkError::Expired) => true,
        CallError::Link(LinkError::NotSent(_)) => false,
    }
}

/// Decides what to do after attempt number `tries` (from 1) failed. With `write`, a request that may have been applied is not retried.
fn decide(error: &CallError, write: bool, tries: u32) -> RetryDecision {
    let pause = backoff(tries);
    let election_pause = if tries <= ELECTION_TRIES_MAX { pause.min(ELECTION_PAUSE_MAX) } else { pause };
    let retry = |after, needs_new_map| RetryDecision::Retry { after, needs_new_map };
    match error {
        CallError::Failure(failure) => match failure {
            Failure::Refusal { .. } | Failure::Condition { .. } => RetryDecision::Fail(failure.clone()),
            Failure::NotLeader { hint: Some(_) } if tries <= 2 => retry(Duration::ZERO, false),
            Failure::NotLeader { .. } => retry(election_pause, false),
            Failure::WrongShard { .. } => retry(if tries <= 1 { Duration::ZERO } else { pause }, true),
            Failure::Busy { retry_after_ms, .. } => retry(
                Duration::from_millis(u64::from(*retry_after_ms)).clamp(Duration::from_millis(1), PAUSE_MAX),
                false,
            ),
            Failure::Behind { .. } | Failure::Aborted { .. } => retry(pause, false),
            Failure::Unknown { .. } if write => RetryDecision::Fail(failure.clone()),
            Failure::Unknown { .. } => retry(pause, false),
        },
        CallError::Link(LinkError::NotSent(_)) => retry(election_pause, tries.is_multiple_of(4)),
        CallError::Link(error @ (LinkError::Lost(_) | LinkError::Expired)) if write => {
            RetryDecision::Fail(Failure::unknown(error.to_string()))
        }
        CallError::Link(LinkError::Lost(_) | LinkError::Expired) => retry(pause, false),
    }
}

/// Returns the failure to report at the deadline. `error` is the error of the last attempt.
fn deadline_failure(error: &CallError, write: bool) -> Failure {
    match (decide(error, write, 1), error) {
        (RetryDecision::Fail(failure), _) => failure,
        // Stays `Aborted` instead of becoming `Busy`, so that callers can distinguish a conflict from an outage.
        (RetryDecision::Retry { .. }, CallError::Failure(failure @ Failure::Aborted { .. })) => failure.clone(),
        (RetryDecision::Retry { .. }, error) => {
            Failure::Busy { retry_after_ms: 0, text: format!("no success before the deadline; last error: {error}") }
        }
    }
}

fn backoff(tries: u32) -> Duration {
    Duration::from_millis(5 << tries.saturating_sub(1).min(6)).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::Loss;
    use shkv_proto::{Header, NodeId};

    #[test]
    fn write_that_may_have_applied_is_not_retried() {
        let may_have_applied = [
            CallError::Link(LinkError::Lost("x".into())),
            CallError::Link(LinkError::Expired),
            CallError::Failure(Failure::unknown("x")),
        ];
        for error in may_have_applied {
            for tries in 1..100 {
                assert!(matches!(decide(&error, true, tries), RetryDecision::Fail(Failure::Unknown { .. })), "{error}");
                assert!(matches!(decide(&error, false, tries), RetryDecision::Retry { .. }), "{error}");
            }
            assert!(matches!(deadline_failure(&error, true), Failure::Unknown { .. }));
        }
    }

    #[test]
    fn write_that_was_not_applied_is_retried() {
        let not_done = [
            CallError::Link(LinkError::NotSent("x".into())),
            CallError::Failure(Failure::NotLeader { hint: None }),
            CallError::Failure(Failure::NotLeader { hint: Some(NodeId(3)) }),
            CallError::Failure(Failure::WrongShard { epoch: shkv_proto::Epoch(1) }),
            CallError::Failure(Failure::Busy { retry_after_ms: 7, text: "x".into() }),
            CallError::Failure(Failure::Behind { revision: 1 }),
            CallError::Failure(Failure::aborted("x")),
        ];
        for error in not_done {
            for tries in 1..100 {
                assert!(
                    matches!(decide(&error, true, tries), RetryDecision::Retry { after, .. } if after <= PAUSE_MAX),
                    "{error}"
                );
            }
            assert!(matches!(deadline_failure(&error, true), Failure::Busy { .. } | Failure::Aborted { .. }));
        }
    }

    fn lost() -> CallError {
        CallError::Link(LinkError::Lost("cable cut".into()))
    }

    #[test]
    fn idempotent_write_is_retried_until_its_deadline() {
        let mut attempts = Attempts::new(RetryKind::IdempotentWrite);
        for error in [lost(), CallError::Link(LinkError::Expired), CallError::Failure(Failure::unknown("x"))] {
            assert!(matches!(attempts.failed(&error), RetryDecision::Retry { .. }), "{error}");
            assert!(attempts.uncertain.is_some());
        }
        let busy = CallError::Failure(Failure::Busy { retry_after_ms: 1, text: "x".into() });
        assert!(matches!(attempts.failed(&busy), RetryDecision::Retry { .. }));
        let Failure::Unknown { text } = attempts.deadline_failure(&busy) else { panic!("reported as not done") };
        assert!(text.contains("cable cut"), "{text}");
        assert!(matches!(Attempts::new(RetryKind::IdempotentWrite).deadline_failure(&busy), Failure::Busy { .. }));
    }

    #[test]
    fn refused_retry_leaves_the_outcome_unknown() {
        let full = CallError::Failure(Failure::refusal(RefusalCode::DiskFull, "full"));
        let forgotten = CallError::Failure(Failure::refusal(RefusalCode::Forgotten, "old"));
        let condition = CallError::Failure(Failure::Condition { operation: 0, version: None });
        let mut attempts = Attempts::new(RetryKind::IdempotentWrite);
        assert!(matches!(attempts.failed(&full), RetryDecision::Fail(Failure::Refusal { .. })));
        assert!(
            matches!(attempts.failed(&forgotten), RetryDecision::Fail(Failure::Unknown { .. })),
            "never reported as not done"
        );
        attempts.failed(&lost());
        assert!(matches!(attempts.failed(&full), RetryDecision::Fail(Failure::Unknown { .. })));
        assert!(
            matches!(attempts.failed(&condition), RetryDecision::Fail(Failure::Condition { .. })),
            "a failed condition is the stored outcome of the write"
        );
        let mut reading = Attempts::new(RetryKind::Read);
        reading.failed(&lost());
        assert!(
            matches!(reading.failed(&full), RetryDecision::Fail(Failure::Refusal { .. })),
            "a refused read must stay a refusal, even after a lost attempt"
        );
    }

    #[test]
    fn plain_write_is_not_retried_once_it_may_have_applied() {
        assert!(matches!(
            Attempts::new(RetryKind::PlainWrite).failed(&lost()),
            RetryDecision::Fail(Failure::Unknown { .. })
        ));
    }

    /// Retries a request whose first attempt was given up, but has succeeded. Each retry responds after a second.
    async fn retry_after_late_response(kind: RetryKind) -> Result<&'static str, Failure> {
        let (sender, receiver) = oneshot::channel();
        let error = LinkError::Lost(Loss::with_late_response("silent".into(), receiver));
        sender.send(Frame::new(Header::new(Kind::Done), vec![], vec![])).expect("the error has the receiver");
        let span = Span::until(Instant::now() + Duration::from_secs(5));
        let attempt = |_| async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok("the retry")
        };
        retry(kind, || span, error.into(), attempt, |_| Some("the first attempt")).await
    }

    #[tokio::test(start_paused = true)]
    async fn late_response_ends_only_a_read() {
        assert_eq!(retry_after_late_response(RetryKind::Read).await, Ok("the first attempt"));
        assert_eq!(retry_after_late_response(RetryKind::IdempotentWrite).await, Ok("the retry"));
    }

    #[test]
    fn refusal_is_not_retried() {
        let error = CallError::Failure(Failure::refusal(RefusalCode::KeyTooLarge, "x"));
        assert!(matches!(decide(&error, false, 1), RetryDecision::Fail(Failure::Refusal { .. })));
    }
}
