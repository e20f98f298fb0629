//! Requesting side of a connection, shared by balancer, node and client: many requests in flight, with responses in any order.
//!
//! A [`Link`] connects in the background, and reconnects after a failure with exponential backoff. Each request ends exactly once: with a
//! response, [`LinkError::NotSent`], [`LinkError::Lost`] or [`LinkError::Expired`]. A link never retries a request, because only the caller
//! can decide whether a retry is safe.
//!
//! Requests that a node usually answers at once fail before their deadline if the node is silent: see [`Kind::is_prompt`].
//! If the node was only slow, the [call loop](crate::call) still gets the response.
//!
//! A balancer's link to a node in the same process [answers reads directly](crate::direct) where it can.

#![expect(clippy::disallowed_methods, reason = "performs I/O: connects; also starts tasks and reads the clock")]

mod task;

use crate::cork::is_corked;
use crate::direct::{self, DirectRead, DirectReads};
use crate::distance;
use crate::flow_control::FlowControl;
pub use crate::in_flight::is_prompt;
use crate::in_flight::{CallResult, PROBE_SWEEPS, Pending, PendingRequests, SILENCE_MAX, SWEEP_EVERY, Waiter};
pub use crate::link_error::{CallError, LinkError, Loss};
use crate::outbox::{Outbox, SharedStream, WRITE_BYTES_MIN};
pub use crate::peer_silence::PeerSilence;
use crate::platform::{self, notify::Notifier};
use crate::session::{self, ConnectOptions, LARGE_PACKET_BYTES, Session, SessionError, failure_of};
use crate::slow_node::SlowNode;
use crate::task::boxed;
use crate::tls::WriteHalf;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::frame::{Frame, Kind};
use shkv_proto::limits::{CREDIT_REQUESTS, DEADLINE_MS_MAX};
use shkv_proto::message::{BuildInfo, Failure, Role, Welcome};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use task::{Opening, Task};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// Initial pause after a lost connection; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum pause between two connection attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Connection to one address. Cloning it is cheap; the connection closes when the last clone is dropped.
#[derive(Clone)]
pub struct Link {
    shared: Arc<LinkShared>,
    _close: Arc<DropGuard>,
}

struct LinkShared {
    addr: String,
    /// Whether the phase is [`Phase::Up`], readable without the lock.
    up: AtomicBool,
    /// Whether the connection was ever up.
    was_up: AtomicBool,
    state: Mutex<LinkState>,
    credit: Semaphore,
    /// Sweeps for which no link to the peer has had a response, although one waited for it.
    peer_silence: PeerSilence,
    /// Learns of requests that succeed after they have failed here, because the node was silent.
    flow_control: OnceLock<Arc<FlowControl>>,
    phases: Notifier,
    retry_now: Notify,
    sweep: Notify,
    task: Mutex<Task>,
}

struct LinkState {
    phase: Phase,
    /// When the last connection ended.
    lost_at: Option<Instant>,
    pending: PendingRequests,
    /// Whether the last read returned several responses. If so, their callers will probably send their next requests together.
    is_burst: bool,
    /// Whether the sweep for expired deadlines is running.
    is_swept: bool,
    /// Whether a response has arrived since the last sweep.
    is_heard: bool,
    /// Number of consecutive sweeps with prompt requests in flight, but without a response or other progress.
    silent_sweeps: u64,
    slow_node: SlowNode,
    /// The refusal of the last connection attempt, and the time since which all attempts have been refused.
    refusal: Option<(Failure, Instant)>,
}

impl LinkState {
    /// Returns whether the node has not responded for [`SILENCE_MAX`], or longer if it is slow, although requests were in flight.
    fn is_silent(&self) -> bool {
        self.silent_sweeps >= self.slow_node.silent_sweeps_max(Instant::now()).max(sweeps_of_request())
    }
}

/// Returns the sweeps that a request may spend in round trips between members, as a two-phase commit does.
fn sweeps_of_request() -> u64 {
    const ROUND_TRIPS: u32 = 6;
    ((distance::round_trip() * ROUND_TRIPS).as_millis() / SWEEP_EVERY.as_millis()) as u64
}

enum Phase {
    Connecting,
    Up {
        outbox: Arc<Outbox>,
        stream: SharedStream<WriteHalf>,
        welcome: Arc<Welcome>,
        build_info: Arc<BuildInfo>,
        /// The node, if it is in this process and may be read without a check of rights.
        own_node: Option<Weak<dyn DirectReads>>,
        /// Bytes that fill one packet.
        segment_bytes: usize,
        has_sent_padding: bool,
    },
    Down {
        error: String,
        /// Whether a retry may succeed without any change, because the peer timed out or was busy.
        is_transient: bool,
    },
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").field("addr", &self.shared.addr).finish_non_exhaustive()
    }
}

/// Decides whether to keep a connection, based on the peer's handshake.
type Accept = Box<dyn Fn(&Welcome, &BuildInfo) -> Result<(), String> + Send + Sync>;

impl Link {
    /// Starts to connect to `addr`, in a task of the current runtime. If that ends, the next caller's runtime takes over.
    /// `accept` can reject the peer.
    pub fn open(
        addr: impl Into<String>,
        options: impl Into<ConnectOptions>,
        accept: impl Fn(&Welcome) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self::open_to(addr, options, PeerSilence::default(), move |welcome, _| accept(welcome))
    }

    /// Like [`Link::open`], but `accept` also receives the build information of the peer, and other links to it may share `silence`.
    pub fn open_to(
        addr: impl Into<String>,
        options: impl Into<ConnectOptions>,
        silence: PeerSilence,
        accept: impl Fn(&Welcome, &BuildInfo) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self::begin(addr.into(), options.into(), silence, Box::new(accept))
    }

    /// Not generic, so that the connection code is compiled once in this crate and not again in every crate that opens a link.
    #[inline(never)]
    fn begin(addr: String, options: ConnectOptions, peer_silence: PeerSilence, accept: Accept) -> Self {
        let stop = CancellationToken::new();
        let shared = Arc::new(LinkShared {
            addr,
            up: AtomicBool::new(false),
            was_up: AtomicBool::new(false),
            state: Mutex::new(LinkState {
                phase: Phase::Connecting,
                lost_at: None,
                pending: PendingRequests::default(),
                is_burst: false,
                is_swept: false,
                is_heard: false,
                silent_sweeps: 0,
                slow_node: SlowNode::default(),
                refusal: None,
            }),
            credit: Semaphore::new(CREDIT_REQUESTS as usize),
            peer_silence,
            flow_control: OnceLock::new(),
            phases: Notifier::default(),
            retry_now: Notify::new(),
            sweep: Notify::new(),
            task: Mutex::new(Task::Unstarted(Arc::new(Opening { options, accept, stop: stop.clone() }))),
        });
        let link = Self { shared, _close: Arc::new(stop.drop_guard()) };
        link.start();
        link
    }

    /// Reports each request that succeeds after the link has given up on it as progress of its shard.
    pub fn report_progress_to(&self, flow_control: &Arc<FlowControl>) {
        self.shared.flow_control.get_or_init(|| flow_control.clone());
    }

    /// Returns the address of the peer.
    #[must_use]
    pub fn addr(&self) -> &str {
        &self.shared.addr
    }

    /// Returns the handshake response of the peer, while the connection is up.
    #[must_use]
    pub fn welcome(&self) -> Option<Arc<Welcome>> {
        match &self.shared.state.lock().phase {
            Phase::Up { welcome, .. } => Some(welcome.clone()),
            Phase::Connecting | Phase::Down { .. } => None,
        }
    }

    /// Returns the failure with which the peer refused the last connection attempt, and the time since which it has refused all attempts.
    #[must_use]
    pub fn refusal(&self) -> Option<(Failure, Instant)> {
        self.shared.state.lock().refusal.clone()
    }

    /// Returns the build information of the peer, while the connection is up.
    #[must_use]
    pub fn build_info(&self) -> Option<Arc<BuildInfo>> {
        match &self.shared.state.lock().phase {
            Phase::Up { build_info, .. } => Some(build_info.clone()),
            Phase::Connecting | Phase::Down { .. } => None,
        }
    }

    /// Returns the reads of the peer, while the connection is up, if that is a node in this process.
    #[must_use]
    pub fn own_node(&self) -> Option<Weak<dyn DirectReads>> {
        match &self.shared.state.lock().phase {
            Phase::Up { own_node, .. } => own_node.clone(),
            Phase::Connecting | Phase::Down { .. } => None,
        }
    }

    /// Returns whether the connection is up.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.shared.up.load(Ordering::Acquire)
    }

    /// Returns whether the connection was up, and is down now.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        !self.is_up() && self.shared.was_up.load(Ordering::Relaxed)
    }

    /// Returns when the connection was lost, while [it is](Self::is_lost).
    #[must_use]
    pub fn lost_at(&self) -> Option<Instant> {
        self.shared.state.lock().lost_at.filter(|_| !self.is_up())
    }

    /// Waits until the connection is up.
    ///
    /// # Errors
    /// [`LinkError::NotSent`] if the current attempt fails, or at `deadline`.
    pub async fn connected(&self, deadline: Instant) -> Result<Arc<Welcome>, LinkError> {
        self.up_by(deadline, false).await
    }

    /// Waits until the connection is up, through several attempts if the peer times out or is busy. For callers without an
    /// alternative peer.
    ///
    /// # Errors
    /// [`LinkError::NotSent`] if the peer is unreachable or refuses the connection, or at `deadline`.
    pub async fn connected_retrying(&self, deadline: Instant) -> Result<Arc<Welcome>, LinkError> {
        self.up_by(deadline, true).await
    }

    async fn up_by(&self, deadline: Instant, retries: bool) -> Result<Arc<Welcome>, LinkError> {
        let mut phases = self.shared.phases.subscribe();
        let mut last = None;
        loop {
            self.start();
            match &self.shared.state.lock().phase {
                Phase::Up { welcome, .. } => return Ok(welcome.clone()),
                Phase::Down { error, is_transient } if *is_transient && retries => last = Some(error.clone()),
                Phase::Down { error, .. } => return Err(LinkError::NotSent(error.clone())),
                Phase::Connecting => {}
            }
            if tokio::time::timeout_at(deadline, phases.changed()).await.is_err() {
                let timeout = || format!("{} did not respond in time", self.shared.addr);
                return Err(LinkError::NotSent(last.unwrap_or_else(timeout)));
            }
        }
    }

    /// Ends the current backoff, so that the next connection attempt starts at once.
    pub fn retry_now(&self) {
        self.shared.retry_now.notify_one();
    }

    /// Sends a request, and calls `done` exactly once with its result, from any task. Sets the request id and the deadline of the frame.
    /// Waits for credit while the connection has `CREDIT_REQUESTS` requests in flight.
    pub async fn submit(&self, frame: Frame, deadline: Instant, done: impl FnOnce(CallResult) + Send + 'static) {
        self.submit_to(frame, deadline, Waiter::Callback(Box::new(done))).await;
    }

    /// Like [`Link::submit`], but returns an error instead of waiting for credit. `now` may be slightly old.
    ///
    /// # Errors
    /// Without credit, returns the frame and `done`, which was not called.
    pub fn try_submit<F>(&self, frame: Frame, now: Instant, deadline: Instant, done: F) -> Result<(), (Frame, F)>
    where
        F: FnOnce(CallResult) + Send + 'static,
    {
        if !self.has_credit() {
            return Err((frame, done));
        }
        self.shared.submit(frame, now, deadline, Waiter::Callback(Box::new(done)));
        Ok(())
    }

    /// Like [`Link::submit`], but returns a receiver of the result.
    pub async fn send(&self, frame: Frame, deadline: Instant) -> oneshot::Receiver<CallResult> {
        let (sender, receiver) = oneshot::channel();
        self.submit_to(frame, deadline, Waiter::Channel(sender)).await;
        receiver
    }

    /// Like [`Link::send`], but returns an error instead of waiting for credit. `now` may be slightly old.
    ///
    /// # Errors
    /// Without credit, returns the unsent frame.
    pub fn try_send(
        &self,
        frame: Frame,
        now: Instant,
        deadline: Instant,
    ) -> Result<oneshot::Receiver<CallResult>, Frame> {
        if !self.has_credit() {
            return Err(frame);
        }
        let (sender, receiver) = oneshot::channel();
        self.shared.submit(frame, now, deadline, Waiter::Channel(sender));
        Ok(receiver)
    }

    fn has_credit(&self) -> bool {
        self.shared.credit.try_acquire().map(|permit| permit.forget()).is_ok()
    }

    async fn submit_to(&self, frame: Frame, deadline: Instant, waiter: Waiter) {
        let mut credit = std::pin::pin!(self.shared.credit.acquire());
        loop {
            let check_at = deadline.min(Instant::now() + SILENCE_MAX);
            match tokio::time::timeout_at(check_at, &mut credit).await {
                Ok(Ok(permit)) => break permit.forget(),
                Err(_)
                    if check_at < deadline
                        && !(frame.header.kind.is_prompt() && self.shared.state.lock().is_silent()) => {}
                Ok(Err(_)) | Err(_) => {
                    let text = "too many requests wait for a response";
                    return waiter.complete(Err(LinkError::NotSent(text.into())));
                }
            }
        }
        self.shared.submit(frame, Instant::now(), deadline, waiter);
    }

    /// Sends a request and waits for the response, of any kind. If the connection is not up yet, waits for it first.
    ///
    /// # Errors
    /// [`LinkError`].
    pub async fn call(&self, frame: Frame, deadline: Instant) -> Result<Frame, LinkError> {
        self.connected(deadline).await?;
        let answer = self.send(frame, deadline).await;
        answer.await.unwrap_or_else(|_| Err(LinkError::Lost("the link was closed".into())))
    }

    /// Sends a request, and returns the decoded head and the tail of the response.
    ///
    /// # Errors
    /// [`CallError`]; a response that cannot be decoded means an unknown outcome.
    pub async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        frame: Frame,
        deadline: Instant,
    ) -> Result<(T, bytes::Bytes), CallError> {
        let answer = done_or_failure(self.call(frame, deadline).await?)?;
        let head = codec::decode(&answer.head).map_err(|error: CodecError| Failure::unknown(error.to_string()))?;
        Ok((head, answer.tail))
    }

    /// Sends a frame that has no response. Drops it and returns `false` if the connection is not up, or more than `backlog_bytes_max`
    /// bytes are queued.
    pub fn send_one_way(&self, frame: &Frame, backlog_bytes_max: usize) -> bool {
        let (outbox, stream) = match &self.shared.state.lock().phase {
            Phase::Up { outbox, stream, .. } => (outbox.clone(), stream.clone()),
            Phase::Connecting | Phase::Down { .. } => return false,
        };
        if outbox.bytes() > backlog_bytes_max {
            return false;
        }
        outbox.send(frame, &stream); // no other frames follow that could share the write
        true
    }

    /// Like [`Link::send_one_way`], with a tail of zeros that fills a packet. The first one of a connection has
    /// [`LARGE_PACKET_BYTES`], by which the peer recognises a connection with such frames.
    pub fn send_padded(&self, mut frame: Frame, backlog_bytes_max: usize) -> bool {
        static PADDING: [u8; LARGE_PACKET_BYTES] = [0; LARGE_PACKET_BYTES];
        let mut state = self.shared.state.lock();
        let Phase::Up { outbox, stream, segment_bytes, has_sent_padding, .. } = &mut state.phase else { return false };
        if outbox.bytes() > backlog_bytes_max {
            return false;
        }
        let is_first = !std::mem::replace(has_sent_padding, true);
        let bytes = if is_first { LARGE_PACKET_BYTES } else { segment_bytes.saturating_sub(frame.wire_bytes()) };
        frame.tail = PADDING[..bytes].into();
        let outbox = outbox.clone();
        let stream = stream.clone();
        drop(state);
        outbox.send(&frame, &stream);
        true
    }
}

/// Returns a successful response, or the failure that it carries.
///
/// # Errors
/// The failure; a response of another kind means an unknown outcome.
pub fn done_or_failure(answer: Frame) -> Result<Frame, Failure> {
    match answer.header.kind {
        Kind::Done => Ok(answer),
        Kind::Failed => Err(failure_of(&answer)),
        other => Err(Failure::unknown(format!("unexpected response of kind {other:?}"))),
    }
}

impl LinkShared {
    fn submit(self: &Arc<Self>, mut frame: Frame, now: Instant, deadline: Instant, waiter: Waiter) {
        let mut state = self.state.lock();
        let mut uncached = None;
        if let Phase::Up { own_node: Some(node), .. } = &state.phase
            && !frame.header.kind.is_write()
            && let Some(node) = node.upgrade()
        {
            drop(state);
            match node.try_read(&frame) {
                Some(DirectRead::Done(response)) => {
                    self.credit.add_permits(1);
                    return waiter.complete(Ok(response));
                }
                Some(DirectRead::Uncached(read)) => uncached = Some(read),
                None => {}
            }
            state = self.state.lock();
        }
        let error = match &state.phase {
            Phase::Up { .. } => None,
            Phase::Connecting => Some(format!("the connection to {} is not up yet", self.addr)),
            Phase::Down { error, .. } => Some(error.clone()),
        };
        if let Some(error) = error {
            drop(state);
            self.credit.add_permits(1);
            return waiter.complete(Err(LinkError::NotSent(error)));
        }
        let remaining_ms = deadline.saturating_duration_since(now).as_millis();
        frame.header.deadline_ms = remaining_ms.clamp(1, u128::from(DEADLINE_MS_MAX)) as u32;
        let sent_after = state.pending.sweeps;
        frame.header.request =
            state.pending.add(Pending { deadline, is_prompt: is_prompt(&frame), sent_after, waiter });
        if !std::mem::replace(&mut state.is_swept, true) {
            self.sweep.notify_one();
        }
        if let Some(read) = uncached {
            drop(state);
            // It is in flight like any request, so its caller does not wait longer for a disk that hangs.
            let link = self.clone();
            return drop(tokio::spawn(boxed(async move { link.end_direct_read(&frame, read.await) })));
        }
        // Without other requests in flight, and unless a burst is likely, no other frame could share the write.
        let is_alone = state.pending.count == 1 && !state.is_burst && !is_corked();
        let mut now = None;
        if let Phase::Up { outbox, stream, .. } = &state.phase
            && (is_alone || outbox.push_and_count(&frame) >= WRITE_BYTES_MIN)
        {
            now = Some((outbox.clone(), stream.clone()));
        }
        drop(state);
        match now {
            Some((outbox, stream)) if is_alone => outbox.send(&frame, &stream),
            Some((outbox, stream)) => outbox.flush(&stream),
            None => {}
        }
    }

    /// Completes a request with the response of a direct read, or else sends it.
    fn end_direct_read(&self, request: &Frame, response: Option<Frame>) {
        if let Some(mut response) = response {
            response.header.request = request.header.request;
            return self.answer(&mut vec![response]);
        }
        if let Phase::Up { outbox, .. } = &self.state.lock().phase {
            outbox.push(request);
        }
    }

    async fn keep_connected(&self, options: &ConnectOptions, accept: &Accept) {
        let mut backoff = BACKOFF_MIN;
        loop {
            self.enter(Phase::Connecting);
            let mut is_transient = false;
            let opened = session::connect(&self.addr, options).await;
            {
                let mut state = self.state.lock();
                let since = state.refusal.take().map_or_else(Instant::now, |(_, since)| since);
                state.refusal = match &opened {
                    Err(SessionError::Refused(failure @ Failure::Refusal { .. })) => Some((failure.clone(), since)),
                    _ => None,
                };
            }
            let error = match opened {
                Ok(session) => match accept(&session.peer, &session.build_info) {
                    Ok(()) => {
                        backoff = BACKOFF_MIN;
                        self.run(session, options.hello.role).await
                    }
                    Err(reason) => reason,
                },
                Err(error) => {
                    is_transient = error.is_transient();
                    error.to_string()
                }
            };
            self.disconnect(&format!("{}: {error}", self.addr), is_transient);
            let pause = platform::rng().random_range(backoff / 2..=backoff);
            backoff = (backoff * 2).min(BACKOFF_MAX);
            tokio::select! { // both arms are cancel-safe: neither holds any data
                biased;
                () = tokio::time::sleep(pause) => {}
                () = self.retry_now.notified() => {}
            }
        }
    }

    fn enter(&self, phase: Phase) {
        {
            let mut state = self.state.lock();
            let is_up = matches!(phase, Phase::Up { .. });
            self.up.store(is_up, Ordering::Release);
            self.was_up.fetch_or(is_up, Ordering::Relaxed);
            state.phase = phase;
            (state.is_swept, state.silent_sweeps) = (false, 0);
            if is_up {
                self.peer_silence.reset();
            }
        }
        self.phases.notify();
    }

    /// Marks the connection as down, and ends all requests in flight.
    fn disconnect(&self, error: &str, is_transient: bool) {
        let waiters = {
            let mut state = self.state.lock();
            if let Phase::Up { outbox, .. } = &state.phase {
                outbox.close();
                state.lost_at = Some(Instant::now());
            }
            self.up.store(false, Ordering::Release);
            state.phase = Phase::Down { error: error.to_owned(), is_transient };
            state.pending.take_all()
        };
        self.phases.notify();
        self.credit.add_permits(waiters.len());
        for pending in waiters {
            pending.waiter.complete(Err(LinkError::Lost(error.into())));
        }
    }

    /// Serves a connection until it ends; returns the reason.
    async fn run(&self, session: Session<Welcome>, own_role: Role) -> String {
        let Session { mut reader, writer, peer, build_info, .. } = session;
        let segment_bytes = writer.segment_bytes().unwrap_or(usize::MAX).min(LARGE_PACKET_BYTES);
        let stream = SharedStream::new(writer);
        let outbox = Arc::new(Outbox::default());
        let mut writing = {
            let (outbox, mut stream) = (outbox.clone(), stream.clone());
            // Aborted with the connection: a peer that does not read must not keep the task and its buffers alive.
            AbortOnDropHandle::new(tokio::spawn(boxed(async move { outbox.write_to(&mut stream).await })))
        };
        let own_node = match (own_role, peer.role) {
            (Role::Balancer, Role::Node(node)) => direct::find(node, &self.addr),
            _ => None,
        };
        self.enter(Phase::Up {
            own_node,
            segment_bytes,
            has_sent_padding: false,
            outbox: outbox.clone(),
            stream,
            welcome: Arc::new(peer),
            build_info: Arc::new(build_info),
        });
        let mut frames = Vec::new();
        let mut sweep = tokio::time::interval(SWEEP_EVERY);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut idle, mut progress) = (true, (0, 0));
        let error = loop {
            tokio::select! { // every arm is cancel-safe; next_batch keeps partial frames in its buffer
                biased; // the sweep first: it is rarely due, and a steady stream of responses must not delay it
                () = self.sweep.notified(), if idle => idle = false,
                _ = sweep.tick(), if !idle => {
                    // A partial transfer is not silence: a large request or response takes long on a slow connection.
                    let before = std::mem::replace(&mut progress, (reader.partial_bytes(), outbox.bytes()));
                    let is_sending = 0 < progress.1 && progress.1 < before.1;
                    idle = self.expire(progress.0 != before.0 || is_sending);
                }
                read = reader.next_batch(&mut frames) => match read {
                    Ok(true) => self.answer(&mut frames),
                    Ok(false) => break "closed by the peer".to_owned(),
                    Err(SessionError::Io(error)) => break error.to_string(),
                    Err(error) => break error.to_string(),
                },
                written = &mut writing => break match written {
                    Ok(Ok(())) => "closed".to_owned(),
                    Ok(Err(error)) => error.to_string(),
                    Err(error) => error.to_string(),
                },
            }
        };
        outbox.close();
        error
    }

    fn answer(&self, frames: &mut Vec<Frame>) {
        let mut answered = Vec::with_capacity(frames.len());
        {
            let mut state = self.state.lock();
            (state.is_burst, state.is_heard, state.silent_sweeps) = (frames.len() > 1, true, 0);
            self.peer_silence.reset();
            for frame in frames.drain(..) {
                if let Some(pending) = state.pending.take(frame.header.request) {
                    let sweeps = state.pending.sweeps;
                    state.slow_node.note_response(&pending, sweeps, Instant::now);
                    answered.push((pending.waiter, frame)); // responses to expired requests match nothing, and are dropped
                }
            }
        }
        self.credit.add_permits(answered.len());
        for (waiter, frame) in answered {
            if waiter.is_given_up()
                && frame.header.kind == Kind::Done
                && let Some(flow_control) = self.flow_control.get()
            {
                // The retries of such requests wait behind them, and so show no progress until all have ended.
                flow_control.record_progress(frame.header.shard);
            }
            waiter.complete(Ok(frame));
        }
    }

    /// Fails the requests whose deadline has passed and, if the node is silent, the requests with `is_prompt`. `is_progressing` is true if
    /// bytes were sent or received since the last call. Returns whether no request is left in flight.
    fn expire(&self, is_progressing: bool) -> bool {
        let now = Instant::now();
        let (expired, unanswered, idle) = {
            let mut state = self.state.lock();
            let expired = state.pending.take_expired(now);
            state.pending.sweeps += 1;
            let is_heard = std::mem::take(&mut state.is_heard) || is_progressing;
            // Only nodes count as silent: a healthy balancer may itself be waiting for a node.
            let is_node = matches!(&state.phase, Phase::Up { welcome, .. } if matches!(welcome.role, Role::Node(_)));
            // Other requests, such as those of a watch, may wait for long at a healthy node.
            let is_overdue = state.pending.has_prompt();
            state.silent_sweeps = match is_heard || !is_node {
                true => 0,
                false if is_overdue => self.peer_silence.after_sweep(state.silent_sweeps + 1),
                false => state.silent_sweeps,
            };
            let unanswered = if state.is_silent() {
                state.pending.give_up_prompt(PROBE_SWEEPS.max(sweeps_of_request() / 3))
            } else {
                vec![]
            };
            state.is_swept = state.pending.count > 0;
            (expired, unanswered, !state.is_swept)
        };
        self.credit.add_permits(expired.len());
        for pending in expired {
            pending.waiter.complete(Err(LinkError::Expired));
        }
        for (waiter, late_response) in unanswered {
            let reason = format!("{} has not responded for {SILENCE_MAX:?}", self.addr);
            waiter.complete(Err(LinkError::Lost(Loss::with_late_response(reason, late_response))));
        }
        idle
    }
}

#[cfg(test)]
mod tests;
