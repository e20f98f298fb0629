//! Connection with a completed handshake, for both sides, and batched reading of frames.
//!
//! Requests in flight are tracked elsewhere: by [`crate::link`] on the requesting side, and by node and balancer on the responding side.

#![expect(clippy::disallowed_methods, reason = "reads the clock: limits how long a frame may stay incomplete")]

use crate::access::{CREDENTIALS_REQUIRED, Credentials, Keyring, Proof, TokenInUse, Validity};
use crate::platform::net::{self, TcpStream};
use crate::tls::{self, ReadHalf, Stream, WriteHalf};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_proto::access::Caller;
use shkv_proto::codec;
use shkv_proto::frame::{Frame, FrameError, Header, Kind, VERSION_MIN, peek_length};
use shkv_proto::ids::ClusterId;
use shkv_proto::limits::{FRAME_BYTES_MAX, HALF_FRAME_TIME_MAX, HANDSHAKE_BYTES_MAX, HANDSHAKE_TIME_MAX};
use shkv_proto::message::{BuildInfo, Failure, Hello, MAGIC, RefusalCode, Role, Welcome, no_common_version};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

/// Transfer rate from which the additional time for a large frame is computed.
const BYTES_PER_SEC_MIN: usize = 32 << 10;
/// Buffer capacity reserved for a read.
const READ_BYTES: usize = 64 << 10;
/// Minimum remaining capacity for a read. With less, [`READ_BYTES`] are reserved, which allocates a new buffer if a frame still uses the
/// old one.
const READ_SPARE_BYTES_MIN: usize = 16 << 10;
/// Maximum capacity reserved for bytes that are announced but not received yet.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;
/// Bytes after which a reader lets other tasks run.
const YIELD_BYTES: usize = 2 << 20;
/// Size of data that fills a packet on every network, also with jumbo frames.
pub const LARGE_PACKET_BYTES: usize = 9 << 10;

/// Reason why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Invalid frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Unexpected frame.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// One of the sides refused the handshake.
    #[error("{0}")]
    Refused(Failure),
    /// Timeout.
    #[error("{0} took longer than {1:?}")]
    Slow(&'static str, Duration),
}

impl SessionError {
    /// Returns whether the two sides do not accept each other's credentials.
    #[must_use]
    pub fn is_about_access(&self) -> bool {
        match self {
            Self::Refused(failure) => matches!(failure, Failure::Refusal { code: RefusalCode::NotAllowed, .. }),
            Self::Io(error) => error.kind() == io::ErrorKind::InvalidData, // TLS with a peer of another cluster
            Self::Frame(_) | Self::Protocol(_) | Self::Slow(..) => false,
        }
    }

    /// Returns whether a retry may succeed without any change: the peer timed out or was busy.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Slow(..) => true,
            Self::Io(error) => error.kind() == io::ErrorKind::TimedOut,
            Self::Refused(failure) => matches!(failure, Failure::Busy { .. }),
            Self::Frame(_) | Self::Protocol(_) => false,
        }
    }
}

/// Reads frames from a stream, in batches of all that are available.
#[derive(Debug)]
pub struct FrameReader<R> {
    pub(crate) stream: R,
    pub(crate) buffer: BytesMut,
    bytes_max: usize,
    partial_time_max: Duration,
    /// Time since which the current frame is incomplete. It is stored here so that neither a peer that sends single bytes nor a caller that
    /// cancels and retries can extend the timeout.
    pub(crate) partial_since: Option<Instant>,
    /// The flag of [`FrameReader::report_large_reads`].
    large_reads: Option<Arc<AtomicBool>>,
    /// Whether [`LARGE_PACKET_BYTES`] have ever been in the buffer.
    has_read_large: bool,
    bytes_since_yield: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader that enforces the handshake's frame limit until [`FrameReader::handshake_done`].
    pub fn new(stream: R) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            bytes_max: HANDSHAKE_BYTES_MAX,
            partial_time_max: HALF_FRAME_TIME_MAX,
            partial_since: None,
            large_reads: None,
            has_read_large: false,
            bytes_since_yield: 0,
        }
    }

    /// Replaces [`HALF_FRAME_TIME_MAX`] as the time for which a frame may stay incomplete.
    #[must_use]
    pub fn with_half_frame_time(mut self, time_max: Duration) -> Self {
        self.partial_time_max = time_max;
        self
    }

    /// Makes the reader set `flag` whenever bytes arrive, once the connection has carried [`LARGE_PACKET_BYTES`] at a time. A path that
    /// drops large packets stalls the connection at the first of them.
    pub fn report_large_reads(&mut self, flag: Arc<AtomicBool>) {
        self.large_reads = Some(flag);
    }

    /// Raises the frame limit to [`FRAME_BYTES_MAX`].
    pub fn handshake_done(&mut self) {
        self.bytes_max = FRAME_BYTES_MAX;
    }

    /// Waits for at least one frame, and appends all complete ones to `frames`. Returns `false` at the end of the stream. Cancel-safe:
    /// partial frames stay in the buffer.
    ///
    /// # Errors
    /// [`SessionError`]; the connection cannot be used any more.
    pub async fn next_batch(&mut self, frames: &mut Vec<Frame>) -> Result<bool, SessionError> {
        loop {
            self.decode(frames)?;
            if !frames.is_empty() {
                return Ok(true);
            }
            if self.read(usize::MAX).await? == 0 {
                return Ok(false);
            }
        }
    }

    /// Moves the complete frames from the buffer to `frames`.
    pub(crate) fn decode(&mut self, frames: &mut Vec<Frame>) -> Result<(), FrameError> {
        let buffered = self.buffer.len();
        while let Some(frame) = Frame::decode(&mut self.buffer, self.bytes_max)? {
            frames.push(frame);
            self.partial_since = None;
        }
        if buffered > READ_AHEAD_BYTES_MAX && !frames.is_empty() {
            self.buffer = BytesMut::from(&self.buffer[..]); // an idle connection must not keep the memory of a large frame
        }
        Ok(())
    }

    /// Returns the bytes that the frame in the buffer lacks; 0 before its length has arrived.
    pub(crate) fn missing_bytes(&self) -> Result<usize, FrameError> {
        Ok(peek_length(&self.buffer, self.bytes_max)?.map_or(0, |length| 4 + length - self.buffer.len()))
    }

    /// Appends up to `bytes_max` bytes to a buffer without a complete frame. Returns their number, which is 0 at the end
    /// of the stream. Cancel-safe.
    pub(crate) async fn read(&mut self, bytes_max: usize) -> Result<usize, SessionError> {
        // tokio lets a task read 128 times in a row, however large the reads are. Heartbeats would wait for that.
        if self.bytes_since_yield >= YIELD_BYTES {
            self.bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }
        let received = self.buffer.len();
        let missing = self.missing_bytes()?;
        if self.buffer.capacity() - received < missing.clamp(READ_SPARE_BYTES_MIN, READ_AHEAD_BYTES_MAX) {
            self.buffer.reserve(missing.clamp(READ_BYTES, READ_AHEAD_BYTES_MAX));
        }
        let mut room = (&mut self.buffer).limit(bytes_max);
        let read = if received == 0 {
            self.stream.read_buf(&mut room).await?
        } else {
            let time_max =
                self.partial_time_max + Duration::from_secs(((received + missing) / BYTES_PER_SEC_MIN) as u64);
            let since = *self.partial_since.get_or_insert_with(Instant::now);
            tokio::time::timeout_at(since + time_max, self.stream.read_buf(&mut room))
                .await
                .map_err(|_| SessionError::Slow("an incomplete frame", time_max))??
        };
        self.bytes_since_yield += read;
        if let Some(flag) = &self.large_reads {
            self.has_read_large |= self.buffer.len() >= LARGE_PACKET_BYTES;
            flag.fetch_or(self.has_read_large, Ordering::Relaxed);
        }
        if read == 0 && received > 0 {
            return Err(SessionError::Protocol(format!("the connection ended {received} bytes into a frame")));
        }
        Ok(read)
    }

    /// Returns how many bytes of an incomplete frame have arrived.
    pub fn partial_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Replaces the error for an invalid handshake response with a clearer one, if the peer seems to use another protocol.
    fn explain(&self, error: SessionError) -> SessionError {
        match error {
            SessionError::Frame(FrameError::Length { .. }) if self.buffer.starts_with(b"HTTP/") => {
                SessionError::Protocol(
                    "this is an HTTP port; use the port for clients and nodes, which is 7400 by default".into(),
                )
            }
            SessionError::Frame(FrameError::Length { .. }) => {
                SessionError::Protocol("the peer uses another protocol; check the address".into())
            }
            error => error,
        }
    }

    /// Reads exactly one frame. Fails if further frames arrive with it.
    ///
    /// # Errors
    /// [`SessionError`]; also at the end of the stream.
    pub async fn next_one(&mut self) -> Result<Frame, SessionError> {
        let mut frames = Vec::with_capacity(1);
        if !self.next_batch(&mut frames).await? {
            return Err(SessionError::Protocol("the peer closed the connection".into()));
        }
        match (frames.pop(), frames.is_empty()) {
            (Some(frame), true) => Ok(frame),
            _ => Err(SessionError::Protocol("unexpected frames after the first one".into())),
        }
    }
}

/// Open connection with a completed handshake.
#[derive(Debug)]
pub struct Session<T> {
    /// Reads frames.
    pub reader: FrameReader<ReadHalf>,
    /// Writes frames, through [`crate::outbox::Outbox::write_to`].
    pub writer: WriteHalf,
    /// Handshake message of the peer.
    pub peer: T,
    /// Build information of the peer.
    pub build_info: BuildInfo,
    /// Identity of the peer, for access checks.
    pub caller: Caller,
    /// Notifies when the peer's credentials become invalid and the connection must end.
    pub validity: Validity,
}

/// Handshake message and credentials for a new connection.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The handshake message.
    pub hello: Hello,
    /// The credentials.
    pub credentials: Credentials,
}

impl From<Hello> for ConnectOptions {
    fn from(hello: Hello) -> Self {
        Self { hello, credentials: Credentials::None }
    }
}

impl From<&Hello> for ConnectOptions {
    fn from(hello: &Hello) -> Self {
        hello.clone().into()
    }
}

impl From<&Self> for ConnectOptions {
    fn from(opening: &Self) -> Self {
        opening.clone()
    }
}

impl ConnectOptions {
    /// Creates the handshake of this build, with credentials.
    #[must_use]
    pub fn new(cluster: Option<ClusterId>, role: Role, credentials: impl Into<Credentials>) -> Self {
        Self { hello: Hello::new(cluster, role), credentials: credentials.into() }
    }
}

/// Responds to the handshake of an accepted connection, without checking credentials. `welcome` accepts or refuses the peer.
///
/// # Errors
/// [`SessionError`]; the peer is notified if it is still connected.
pub async fn accept(
    stream: impl Into<TcpStream>,
    welcome: impl FnOnce(&Hello, &BuildInfo) -> Result<Welcome, Failure>,
) -> Result<Session<Hello>, SessionError> {
    accept_with_keyring(stream, None, welcome).await
}

/// Responds to the handshake of an accepted connection. With a keyring, a peer without valid credentials is refused before `welcome`
/// is called.
///
/// # Errors
/// [`SessionError`]; the peer is notified if it is still connected.
pub async fn accept_with_keyring(
    stream: impl Into<TcpStream>,
    keyring: Option<&Arc<Keyring>>,
    welcome: impl FnOnce(&Hello, &BuildInfo) -> Result<Welcome, Failure>,
) -> Result<Session<Hello>, SessionError> {
    let stream = stream.into();
    stream.set_nodelay(true)?;
    let (stream, proof) = match keyring {
        None => (stream.into(), Proof::Nothing),
        Some(keyring) => with_handshake_timeout(accept_tls(stream, keyring)).await?,
    };
    let (read, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(read);
    let first = match with_handshake_timeout(reader.next_one()).await {
        Err(SessionError::Frame(FrameError::Version(version))) => {
            let failure = no_common_version(version, version);
            let answer = Frame::new(handshake_header(Kind::Failed), encode_head(&failure)?, Bytes::new());
            with_handshake_timeout(async { Ok(writer.write_all(&encode_frame(&answer)).await?) }).await?;
            return Err(SessionError::Refused(failure));
        }
        first => first?,
    };
    if first.header.kind != Kind::Hello {
        return Err(SessionError::Protocol(format!("the first frame is {:?}, not Hello", first.header.kind)));
    }
    let answer = codec::decode_prefix::<Hello>(&first.head)
        .map_err(|error| Failure::malformed(&error))
        .and_then(|(hello, used)| if hello.magic == MAGIC { Ok((hello, used)) } else { Err(bad_magic()) })
        .and_then(|(hello, used)| {
            let admitted = match keyring {
                None => (Caller::Trusted, Validity::default()),
                Some(keyring) => keyring.admit(&verify_token(keyring, proof, &first.tail)?, hello.role)?,
            };
            let build_info = BuildInfo::decode(&first.head[used..]);
            Ok((welcome(&hello, &build_info)?, hello, build_info, admitted))
        });
    let (kind, head) = match &answer {
        Ok((welcome, ..)) => (Kind::Welcome, encode_handshake(welcome)?),
        Err(failure) => (Kind::Failed, encode_head(failure)?),
    };
    let frame = Frame::new(first.header.answer(kind), head, Bytes::new());
    with_handshake_timeout(async { Ok(writer.write_all(&encode_frame(&frame)).await?) }).await?;
    let (_, peer, build_info, (caller, validity)) = answer.map_err(SessionError::Refused)?;
    reader.handshake_done();
    Ok(Session { reader, writer, peer, build_info, caller, validity })
}

/// Performs the TLS handshake if the peer starts one. Returns the stream, and the peer's proof of identity so far.
async fn accept_tls(mut stream: TcpStream, keyring: &Keyring) -> Result<(Stream, Proof), SessionError> {
    let (received, is_tls) = tls::is_tls(&mut stream).await?;
    if !is_tls {
        return Ok((Stream::Plain(received, stream), Proof::Nothing));
    }
    let (side, member) = keyring.server();
    let (stream, is_member) = tls::accept(stream, received, &side).await?;
    Ok((stream, if is_member { member } else { Proof::Encrypted }))
}

/// Verifies the access token of a peer that uses TLS without a client certificate. Returns any other proof unchanged.
fn verify_token(keyring: &Keyring, proof: Proof, token: &[u8]) -> Result<Proof, Failure> {
    let refuse = |text: String| Err(Failure::refusal(RefusalCode::NotAllowed, text));
    match proof {
        Proof::Encrypted if token.is_empty() => refuse(CREDENTIALS_REQUIRED.into()),
        Proof::Encrypted => {
            let token = std::str::from_utf8(token).unwrap_or_default();
            keyring.verify(token).or_else(|error| refuse(error.to_string()))
        }
        proof => Ok(proof),
    }
}

/// Header of a handshake frame. It has the oldest supported version, so that the previous release can read it.
fn handshake_header(kind: Kind) -> Header {
    Header { version: VERSION_MIN, ..Header::new(kind) }
}

fn encode_head(head: &impl serde::Serialize) -> Result<Vec<u8>, SessionError> {
    codec::encode(head).map_err(|error| SessionError::Protocol(error.to_string()))
}

/// Encodes a handshake message, followed by the build information.
fn encode_handshake(head: &impl serde::Serialize) -> Result<Vec<u8>, SessionError> {
    let mut message = encode_head(head)?;
    message.append(&mut encode_head(&BuildInfo::current())?);
    Ok(message)
}

fn bad_magic() -> Failure {
    Failure::refusal(RefusalCode::Malformed, "the connection does not start with the shkv protocol")
}

/// Connects to `addr` and performs the handshake. If the peer refuses an access token, the next call uses a newer one, if available.
///
/// # Errors
/// [`SessionError`]; a refusal contains the peer's message.
pub async fn connect(addr: &str, options: impl Into<ConnectOptions>) -> Result<Session<Welcome>, SessionError> {
    let ConnectOptions { hello, credentials } = options.into();
    let Credentials::Token(renewable) = &credentials else {
        let stream = with_handshake_timeout(async { Ok(open(addr, &credentials).await?) }).await?;
        return exchange_hello(addr, stream, &hello, Bytes::new()).await;
    };
    let used = renewable.current();
    let token = Bytes::copy_from_slice(used.token.as_text().as_bytes());
    let connected = async {
        exchange_hello(addr, with_handshake_timeout(open_with_token(addr, &used)).await?, &hello, token).await
    }
    .await;
    if let Err(SessionError::Refused(Failure::Refusal { code: RefusalCode::NotAllowed, .. })) = &connected {
        renewable.renew(&used.token);
    }
    connected
}

/// Performs the handshake of an open connection.
async fn exchange_hello(
    addr: &str,
    stream: Stream,
    hello: &Hello,
    token: Bytes,
) -> Result<Session<Welcome>, SessionError> {
    let (read, mut writer) = stream.into_split();
    let mut reader = FrameReader::new(read);
    let frame = Frame::new(handshake_header(Kind::Hello), encode_handshake(hello)?, token);
    with_handshake_timeout(async { Ok(writer.write_all(&encode_frame(&frame)).await?) }).await?;
    let answer = with_handshake_timeout(reader.next_one()).await.map_err(|error| reader.explain(error))?;
    match answer.header.kind {
        Kind::Welcome => {
            let (peer, used) = codec::decode_prefix::<Welcome>(&answer.head)
                .map_err(|error| SessionError::Protocol(error.to_string()))?;
            reader.handshake_done();
            let build_info = BuildInfo::decode(&answer.head[used..]);
            build_info.check_server(addr).map_err(SessionError::Refused)?;
            Ok(Session { reader, writer, peer, build_info, caller: Caller::Trusted, validity: Validity::default() })
        }
        Kind::Failed => Err(SessionError::Refused(failure_of(&answer))),
        other => Err(SessionError::Protocol(format!("unexpected response to Hello: {other:?}"))),
    }
}

/// Opens a connection without an access token, with TLS if there is a secret.
async fn open(addr: &str, credentials: &Credentials) -> io::Result<Stream> {
    let stream = net::connect(addr).await?;
    stream.set_nodelay(true)?;
    let Credentials::Member(keyring) = credentials else { return Ok(stream.into()) };
    match tls::connect(stream, &keyring.client()).await {
        // The peer may be a member that has no secret yet.
        Err(_) if keyring.is_also_open() => {
            let stream = net::connect(addr).await?;
            stream.set_nodelay(true)?;
            Ok(stream.into())
        }
        stream => stream,
    }
}

/// Opens a connection to a member of the cluster that issued an access token.
async fn open_with_token(addr: &str, credentials: &TokenInUse) -> Result<Stream, SessionError> {
    let stream = net::connect(addr).await?;
    stream.set_nodelay(true)?;
    tls::connect(stream, &credentials.client).await.map_err(|error| match error.kind() {
        // The peer belongs to another cluster, or its cluster has replaced the secret by which the token was signed.
        io::ErrorKind::InvalidData => {
            SessionError::Refused(Failure::refusal(RefusalCode::NotAllowed, error.to_string()))
        }
        _ => SessionError::Io(error),
    })
}

/// Decodes the failure in a [`Kind::Failed`] frame.
#[must_use]
pub fn failure_of(frame: &Frame) -> Failure {
    Failure::decode(&frame.head, &frame.tail)
        .unwrap_or_else(|error| Failure::unknown(format!("cannot decode the response: {error}")))
}

fn encode_frame(frame: &Frame) -> BytesMut {
    let mut bytes = BytesMut::with_capacity(frame.wire_bytes());
    frame.encode(&mut bytes);
    bytes
}

async fn with_handshake_timeout<T>(work: impl Future<Output = Result<T, SessionError>>) -> Result<T, SessionError> {
    tokio::time::timeout(HANDSHAKE_TIME_MAX, work)
        .await
        .map_err(|_| SessionError::Slow("the handshake", HANDSHAKE_TIME_MAX))?
}
