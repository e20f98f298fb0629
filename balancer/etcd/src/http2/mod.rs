//! Rewrites the frames that a client sends, before the library h2 reads them. h2 refuses three things that etcd
//! accepts, and hyper has no setting for them: [an authority that is not host and port](headers), [many small
//! frames](backlog), and [calls that cross a shutdown](shutdown).
//!
//! Everything else of HTTP/2 stays with h2, including the validation of frames. Responses are only [gathered], and
//! HTTP/1 passes unchanged.

mod backlog;
mod frame;
#[cfg(debug_assertions)]
pub(crate) mod fuzzing;
mod gathered;
mod headers;
mod shutdown;

pub(crate) use backlog::{Backlogs, BodyProgress};

use bytes::{Buf, BytesMut};
use frame::{CONTINUATION, FrameHead, HEAD_BYTES, HEADERS, PAYLOAD_BYTES_MAX};
use gathered::Gathered;
use headers::HeaderRewriter;
use shkv_net::tls::Stream;
use shutdown::LastCall;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first bytes that a client of HTTP/2 sends.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Free capacity of the buffer for a read from the socket.
const READ_BYTES: usize = 16 << 10;
/// Length of the output from which no further frame is rewritten. A short header block can become a long one.
const OUTPUT_BYTES_ENOUGH: usize = 16 << 10;

/// Input that cannot be rewritten. It ends the connection, as it would in h2.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Malformed(&'static str);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protocol {
    Unknown,
    Http1,
    Http2,
}

/// Translates the bytes of a client into those for hyper.
struct Rewriter {
    protocol: Protocol,
    /// At most one incomplete frame, and one read.
    input: BytesMut,
    /// Whole frames.
    output: BytesMut,
    headers: HeaderRewriter,
    backlogs: Backlogs,
    last_call: LastCall,
}

impl Rewriter {
    fn new(backlogs: Backlogs) -> Self {
        Self {
            protocol: Protocol::Unknown,
            input: BytesMut::new(),
            output: BytesMut::new(),
            headers: HeaderRewriter::default(),
            backlogs,
            last_call: LastCall::default(),
        }
    }

    /// Moves complete frames from the input to the output. The output stays empty only if more input is needed.
    fn rewrite(&mut self) -> Result<(), Malformed> {
        if self.protocol == Protocol::Unknown {
            if self.input.starts_with(PREFACE) {
                self.protocol = Protocol::Http2;
                self.output = self.input.split_to(PREFACE.len());
            } else if !PREFACE.starts_with(&self.input) {
                self.protocol = Protocol::Http1;
                self.output = std::mem::take(&mut self.input);
            }
        }
        while self.protocol == Protocol::Http2 && self.output.len() < OUTPUT_BYTES_ENOUGH {
            let Some((head, length)) = self.input.first_chunk().map(FrameHead::parse) else { break };
            if length > PAYLOAD_BYTES_MAX {
                return Err(Malformed("a frame is too long"));
            }
            let Some(payload) = self.input.get(HEAD_BYTES..HEAD_BYTES + length) else { break };
            if self.last_call.admit(head, payload) && self.backlogs.admit(head, payload, &mut self.output) {
                if matches!(head.kind, HEADERS | CONTINUATION) || self.headers.is_within_block() {
                    self.headers.rewrite(head, payload, &mut self.output)?;
                } else {
                    head.write(payload, &mut self.output);
                }
            }
            self.input.advance(HEAD_BYTES + length);
        }
        Ok(())
    }
}

/// A client's connection whose input is rewritten.
pub(crate) struct TolerantStream {
    stream: Stream,
    rewriter: Rewriter,
    gathered: Gathered,
}

impl TolerantStream {
    /// The maximum length of a frame's payload, which hyper must announce.
    pub(crate) const FRAME_BYTES_MAX: u32 = PAYLOAD_BYTES_MAX as u32;

    pub(crate) fn new(stream: Stream, backlogs: Backlogs) -> Self {
        Self { stream, rewriter: Rewriter::new(backlogs), gathered: Gathered::default() }
    }
}

impl AsyncRead for TolerantStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, rewriter, gathered } = self.get_mut();
        let _ = gathered.poll_send(stream, cx)?; // if the client does not read, its input is still needed
        while rewriter.output.is_empty() {
            if rewriter.protocol == Protocol::Http1 {
                return Pin::new(stream).poll_read(cx, buffer);
            }
            rewriter.rewrite().map_err(|Malformed(text)| io::Error::new(io::ErrorKind::InvalidData, text))?;
            // After the frames, so that the waker is registered if one of them was held back.
            rewriter.backlogs.release(cx.waker(), &mut rewriter.output);
            if rewriter.output.is_empty() {
                rewriter.input.reserve(READ_BYTES);
                // Cancel-safe: a read is either complete or has not happened.
                if ready!(pin!(stream.read_buf(&mut rewriter.input)).poll(cx))? == 0 {
                    return Poll::Ready(Ok(()));
                }
            }
        }
        let count = rewriter.output.len().min(buffer.remaining());
        buffer.put_slice(&rewriter.output[..count]);
        rewriter.output.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TolerantStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, rewriter, gathered } = self.get_mut();
        if rewriter.protocol != Protocol::Http2 {
            return Pin::new(stream).poll_write_vectored(cx, slices);
        }
        let written = ready!(gathered.poll_write(stream, cx, slices))?;
        let mut left = written;
        for slice in slices {
            let sent = &slice[..left.min(slice.len())];
            rewriter.last_call.record_sent(sent);
            left -= sent.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Does not wait for the gathered bytes.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, gathered, .. } = self.get_mut();
        ready!(gathered.poll_send(stream, cx))?;
        Pin::new(stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use frame::{DATA, END_HEADERS, END_STREAM};
    use rand::{RngExt, SeedableRng};

    /// Returns the output for an input that arrives in pieces of this length.
    fn rewritten(input: &[u8], piece_bytes: usize) -> Result<Vec<u8>, Malformed> {
        let mut rewriter = Rewriter::new(Backlogs::default());
        let mut output = Vec::new();
        for piece in input.chunks(piece_bytes) {
            rewriter.input.extend_from_slice(piece);
            rewriter.rewrite()?;
            output.extend(rewriter.output.split());
        }
        Ok(output)
    }

    fn connection(frames: &[(u8, u8, &[u8])]) -> BytesMut {
        let mut bytes = BytesMut::from(PREFACE);
        for &(kind, flags, payload) in frames {
            FrameHead { kind, flags, stream: 1 }.write(payload, &mut bytes);
        }
        bytes
    }

    #[test]
    fn output_does_not_depend_on_the_reads() {
        let input =
            connection(&[(HEADERS, 0, b"\x83\x41"), (CONTINUATION, END_HEADERS, b"\x01#"), (DATA, END_STREAM, b"a")]);
        let block = b"\x83\x0f\x17\x01#\x00\x0bshkv-stream\x011";
        let expected = connection(&[(HEADERS, END_HEADERS, block), (DATA, END_STREAM, b"a")]);
        for piece_bytes in 1..=input.len() {
            assert_eq!(rewritten(&input, piece_bytes).unwrap(), expected, "{piece_bytes}");
        }
    }

    #[test]
    fn http1_is_unchanged() {
        assert_eq!(rewritten(b"POST / HTTP/1.1\r\n", 100).unwrap(), b"POST / HTTP/1.1\r\n");
    }

    #[test]
    fn long_frame_is_refused_before_it_is_buffered() {
        let input = connection(&[(DATA, 0, &[0; PAYLOAD_BYTES_MAX + 1])]);
        assert!(rewritten(&input[..PREFACE.len() + HEAD_BYTES], 100).is_err());
    }

    #[test]
    fn random_frames_do_not_panic() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut accepted = 0;
        for _ in 0..20_000 {
            let payload: Vec<u8> =
                (0..rng.random_range(0..12)).map(|_| rng.random::<u8>() & rng.random::<u8>()).collect();
            let kinds = [HEADERS, [HEADERS, CONTINUATION, DATA][rng.random_range(0..3)]];
            let frames = kinds.map(|kind| (kind, rng.random(), &payload[..]));
            accepted += usize::from(rewritten(&connection(&frames), 100).is_ok());
        }
        assert!((100..19_900).contains(&accepted), "{accepted}");
    }
}
