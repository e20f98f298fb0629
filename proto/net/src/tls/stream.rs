//! Connection with or without TLS, as a whole and as two halves for different tasks.
//!
//! Both halves of a TLS connection share its state, behind a lock that is held only for encryption and decryption, never while waiting for
//! the socket.

use super::certificates::{ClientSide, ServerSide, grant_of};
use super::handshake_thread;
use crate::platform::net::{OwnedReadHalf, OwnedWriteHalf, PeerState, TcpStream};
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use rustls::{AlertDescription, ClientConnection, Connection, Error as TlsError, ServerConnection};
use shkv_proto::access::Grant;
use std::borrow::Cow;
use std::io::{self, BufRead, IoSlice, Write};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

/// Buffer capacity for a read from the socket. rustls itself reads 4 KiB at a time, which would cost many system calls for a large value.
const READ_BYTES: usize = 64 << 10;
/// Remaining capacity that suffices for a read.
const READ_SPARE_BYTES_MIN: usize = 16 << 10;
/// Maximum number of bytes that are encrypted at a time, because the read half cannot take the lock during encryption.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// Capacity above which a buffer is freed after it was written.
const SPARE_BYTES_MAX: usize = 128 << 10;
/// Buffer capacity for detecting TLS.
const FIRST_BYTES: usize = 4 << 10;

/// Returns whether the peer of an accepted connection uses TLS, with the bytes that were read to detect it. The third byte of a handshake
/// frame is 0, because the frame is shorter than 64 KiB; in TLS it is the minor version.
pub(crate) async fn is_tls(stream: &mut TcpStream) -> io::Result<(BytesMut, bool)> {
    let mut first = BytesMut::with_capacity(FIRST_BYTES);
    loop {
        match first[..] {
            [0x16, 0x03, minor, ..] => return Ok((first, minor != 0)),
            [] | [0x16] | [0x16, 0x03] => {}
            _ => return Ok((first, false)),
        }
        if stream.read_buf(&mut first).await? == 0 {
            return Ok((first, false));
        }
    }
}

/// Starts TLS on an outgoing connection.
///
/// # Errors
/// An I/O error, or one of kind [`io::ErrorKind::InvalidData`] if the peer is not a member of the expected cluster.
pub(crate) async fn connect(mut stream: TcpStream, side: &ClientSide) -> io::Result<Stream> {
    let connection = ClientConnection::new(side.config.clone(), side.name.clone()).map_err(io::Error::other)?;
    let (records, received) = handshake(&mut stream, Box::new(connection.into()), BytesMut::new(), false).await?;
    Ok(Stream::tls(stream, *records, received))
}

/// Starts TLS on an accepted connection, from which `received` was already read. Returns the stream, and whether the peer has a certificate
/// of the cluster.
///
/// # Errors
/// An I/O error, or one of kind [`io::ErrorKind::InvalidData`].
pub(crate) async fn accept(mut stream: TcpStream, received: BytesMut, side: &ServerSide) -> io::Result<(Stream, bool)> {
    let connection = ServerConnection::new(side.0.clone()).map_err(io::Error::other)?;
    let (records, received) = handshake(&mut stream, Box::new(connection.into()), received, true).await?;
    let is_member = records.peer_certificates().is_some(); // rustls has verified it
    Ok((Stream::tls(stream, *records, received), is_member))
}

/// Performs the handshake. Returns the TLS state and the received bytes that are not processed yet. For untrusted peers, the cryptography
/// runs on a separate thread.
async fn handshake(
    stream: &mut TcpStream,
    mut records: Box<Connection>,
    mut received: BytesMut,
    is_untrusted: bool,
) -> io::Result<(Box<Connection>, BytesMut)> {
    let mut out = Vec::new();
    loop {
        take_output(&mut records, &mut out)?;
        if !out.is_empty() {
            stream.write_all(&out).await?;
            out.clear();
        }
        if !records.is_handshaking() {
            return Ok((records, received));
        }
        if received.is_empty() {
            received.reserve(READ_SPARE_BYTES_MIN);
            if stream.read_buf(&mut received).await? == 0 {
                let text = "the peer closed the connection instead of starting TLS";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
            }
        }
        let process = move || {
            let result = process_input(&mut records, &mut received);
            (records, received, result)
        };
        let result;
        (records, received, result) = if is_untrusted { handshake_thread::run(process).await? } else { process() };
        if let Err(error) = result {
            take_output(&mut records, &mut out)?;
            let _ = stream.write_all(&out).await; // sends the TLS alert; the peer may have disconnected
            return Err(error);
        }
    }
}

/// Processes received bytes, as many as rustls accepts at a time.
fn process_input(records: &mut Connection, received: &mut BytesMut) -> io::Result<()> {
    let read_bytes = records.read_tls(&mut &received[..])?;
    if read_bytes == 0 {
        received.clear(); // the peer has closed the TLS session
    }
    received.advance(read_bytes);
    records.process_new_packets().map(drop).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, explain(&error)))
}

fn take_output(records: &mut Connection, out: &mut Vec<u8>) -> io::Result<()> {
    while records.wants_write() {
        records.write_tls(out)?;
    }
    Ok(())
}

/// Returns a message with the likely cause of an error.
fn explain(error: &TlsError) -> String {
    let why = match error {
        TlsError::InvalidCertificate(_) => {
            "the peer is not a member of the cluster that issued the secret or the access token"
        }
        TlsError::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError,
        ) => "the peer does not accept the secret of this member; all members of a cluster need the same one",
        TlsError::InvalidMessage(_) => {
            "the peer does not use TLS: its cluster may be open, and then accepts neither a secret nor an access token"
        }
        _ => "TLS failed",
    };
    format!("{why} ({error})")
}

/// Connection with or without TLS.
#[derive(Debug)]
pub enum Stream {
    /// Plain connection, with bytes that were already read.
    Plain(BytesMut, TcpStream),
    /// TLS connection.
    Tls(Reader, Writer),
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Plain(BytesMut::new(), stream)
    }
}

impl Stream {
    fn tls(stream: TcpStream, mut records: Connection, received: BytesMut) -> Self {
        records.set_buffer_limit(None); // the output is taken after each write
        let (read, write) = stream.into_split();
        let records = Arc::new(Mutex::new(records));
        let reader = Reader { half: read, received, records: records.clone() };
        Self::Tls(reader, Writer { half: write, records, out: Vec::new(), sent: 0, taken: 0, is_shut: false })
    }

    /// Returns the grant in the peer's certificate, without verifying the certificate.
    pub(super) fn peer_grant(&self) -> Option<Grant> {
        let Self::Tls(reader, _) = self else { return None };
        grant_of(reader.records.lock().peer_certificates()?.first()?)
    }

    /// Splits the connection.
    #[must_use]
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Plain(received, stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Plain(received, read), WriteHalf::Plain(write))
            }
            Self::Tls(reader, writer) => (ReadHalf::Tls(reader), WriteHalf::Tls(writer)),
        }
    }
}

/// Read half of a connection.
#[derive(Debug)]
pub enum ReadHalf {
    /// Plain connection, with bytes that were already read.
    Plain(BytesMut, OwnedReadHalf),
    /// TLS connection.
    Tls(Reader),
}

impl ReadHalf {
    /// Waits until the peer resets the connection, also while its bytes are unread. Cancel-safe.
    pub(crate) async fn until_reset(&self) {
        let (Self::Plain(_, half) | Self::Tls(Reader { half, .. })) = self;
        crate::platform::net::until_reset(half).await;
    }
}

/// Write half of a connection.
#[derive(Debug)]
pub enum WriteHalf {
    /// Plain connection.
    Plain(OwnedWriteHalf),
    /// TLS connection.
    Tls(Writer),
}

impl WriteHalf {
    /// Returns what the peer has done to the connection.
    #[must_use]
    pub fn peer_state(&self) -> PeerState {
        let (Self::Plain(half) | Self::Tls(Writer { half, .. })) = self;
        crate::platform::net::peer_state(half)
    }

    /// Sends the last bytes together with the shutdown, which must follow, so that the peer sees both at once.
    pub fn cork(&self) {
        let (Self::Plain(half) | Self::Tls(Writer { half, .. })) = self;
        crate::platform::net::cork(half);
    }

    /// Returns the bytes that fill one packet, if the system reports them.
    pub(crate) fn segment_bytes(&self) -> Option<usize> {
        let (Self::Plain(half) | Self::Tls(Writer { half, .. })) = self;
        crate::platform::net::segment_bytes(half)
    }
}

/// Read half of a TLS connection.
#[derive(Debug)]
pub struct Reader {
    half: OwnedReadHalf,
    /// Received bytes that are not decrypted yet.
    received: BytesMut,
    records: Arc<Mutex<Connection>>,
}

impl Reader {
    fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if buffer.remaining() == 0 || self.decrypt(buffer)? {
                return Poll::Ready(Ok(()));
            }
            if self.received.capacity() - self.received.len() < READ_SPARE_BYTES_MIN {
                self.received.reserve(READ_BYTES);
            }
            // Cancel-safe: a read is either complete or has not happened.
            if ready!(pin!(self.half.read_buf(&mut self.received)).poll(cx))? == 0 {
                return Poll::Ready(Ok(())); // truncation is detected by the protocols above, frames and HTTP
            }
        }
    }

    /// Decrypts into `buffer`. Returns `false` if more bytes must be received first.
    fn decrypt(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<bool> {
        let before = buffer.filled().len();
        let mut records = self.records.lock();
        loop {
            let mut reader = records.reader();
            match reader.fill_buf() {
                Ok([]) => return Ok(true),
                Ok(bytes) => {
                    let count = bytes.len().min(buffer.remaining());
                    buffer.put_slice(&bytes[..count]);
                    reader.consume(count);
                    if buffer.remaining() == 0 {
                        return Ok(true);
                    }
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.received.is_empty() => return Ok(buffer.filled().len() > before),
                Err(_) => process_input(&mut records, &mut self.received)?,
            }
        }
    }
}

/// Write half of a TLS connection.
///
/// It reports bytes as written only when the socket has accepted all of their encrypted form, so no flush is needed after a write. A write
/// that returned `Pending` has already encrypted its bytes, and must be retried with the same bytes.
#[derive(Debug)]
pub struct Writer {
    half: OwnedWriteHalf,
    records: Arc<Mutex<Connection>>,
    /// Encrypted bytes, and how many of them were sent.
    out: Vec<u8>,
    sent: usize,
    /// Number of plaintext bytes that are encrypted in `out`.
    taken: usize,
    is_shut: bool,
}

impl Writer {
    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.taken == 0 {
            let bytes = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
            let mut records = self.records.lock();
            records.writer().write_all(bytes)?;
            take_output(&mut records, &mut self.out)?;
            self.taken = bytes.len();
        } else if bytes.len() < self.taken {
            return Poll::Ready(Err(io::Error::other("a pending write was retried with other bytes")));
        }
        ready!(self.poll_sent(cx))?;
        Poll::Ready(Ok(std::mem::take(&mut self.taken)))
    }

    /// Sends all encrypted bytes.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.out.len() {
            match ready!(Pin::new(&mut self.half).poll_write(cx, &self.out[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        self.sent = 0;
        self.out.clear();
        if self.out.capacity() > SPARE_BYTES_MAX {
            self.out = Vec::new();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(cx))?;
        Pin::new(&mut self.half).poll_flush(cx)
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.is_shut, true) {
            let mut records = self.records.lock();
            records.send_close_notify();
            take_output(&mut records, &mut self.out)?;
        }
        ready!(self.poll_sent(cx))?;
        Pin::new(&mut self.half).poll_shutdown(cx)
    }
}

/// Reads bytes that were received before.
fn read_buffered(received: &mut BytesMut, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
    let count = received.len().min(buffer.remaining());
    buffer.put_slice(&received.split_to(count));
    if received.is_empty() {
        *received = BytesMut::new();
    }
    Poll::Ready(Ok(()))
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(received, _) if !received.is_empty() => read_buffered(received, buffer),
            Self::Plain(_, half) => Pin::new(half).poll_read(cx, buffer),
            Self::Tls(reader) => reader.poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_write(cx, bytes),
            Self::Tls(writer) => writer.poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_write_vectored(cx, slices),
            Self::Tls(writer) => writer.poll_write(cx, &start_of(slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(half) => half.is_write_vectored(),
            Self::Tls(_) => false,
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_flush(cx),
            Self::Tls(writer) => writer.poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_shutdown(cx),
            Self::Tls(writer) => writer.poll_shutdown(cx),
        }
    }
}

/// Returns the first bytes of `slices`. Small slices are joined, so that they share a record and a system call.
fn start_of<'a>(slices: &'a [IoSlice<'a>]) -> Cow<'a, [u8]> {
    const JOINED_BYTES_MAX: usize = 16 << 10;
    match slices {
        [only] => Cow::Borrowed(only),
        [first, ..] if first.len() >= JOINED_BYTES_MAX => Cow::Borrowed(first),
        _ => Cow::Owned(slices.iter().fold(Vec::new(), |mut joined, slice| {
            joined.extend_from_slice(&slice[..slice.len().min(JOINED_BYTES_MAX - joined.len())]);
            joined
        })),
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(received, _) if !received.is_empty() => read_buffered(received, buffer),
            Self::Plain(_, stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(reader, _) => reader.poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(_, stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(_, writer) => writer.poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(_, stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Tls(_, writer) => writer.poll_write(cx, &start_of(slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(_, stream) => stream.is_write_vectored(),
            Self::Tls(..) => false,
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(_, stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(_, writer) => writer.poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(_, stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(_, writer) => writer.poll_shutdown(cx),
        }
    }
}
