//! Parser for requests of the Redis serialization protocol: arrays of bulk strings, and inline commands. Pure.
//!
//! Requests are the same in RESP2 and RESP3, and never nested. Memory is allocated for received bytes only, not for announced lengths. An
//! argument beyond the size limit is skipped while it arrives, so that the client receives an error instead of a closed connection.

use crate::{ARGUMENTS_MAX, COMMAND_BYTES_MAX, INLINE_BYTES_MAX};
use bytes::{Buf, Bytes, BytesMut};
use shkv_net::memory::Pool;
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::ops::Range;

/// Maximum number of arguments of a command from an unauthenticated client.
const UNAUTHENTICATED_ARGUMENTS_MAX: usize = 10;
/// Maximum size of an argument from an unauthenticated client.
const UNAUTHENTICATED_ARGUMENT_BYTES_MAX: usize = 16 << 10;
/// Maximum size of an argument that is skipped, equal to the limit of Redis. A longer argument closes the connection.
const SKIPPED_BYTES_MAX: usize = 512 << 20;
/// Maximum length of a line that announces the number of arguments or the length of an argument.
const LENGTH_LINE_BYTES_MAX: usize = 32;
/// First words of lines of HTTP requests. A malicious web page can make a browser send a request to this port, with commands in its body.
const HTTP_FIRST_WORDS: [&[u8]; 2] = [b"post", b"host:"];

/// Returns the maximum size of the payload of `RESTORE`. With the usual budget, that is the largest reply of `DUMP`.
pub(crate) fn payload_bytes_max() -> usize {
    VALUE_BYTES_MAX.max(Pool::Requests.bytes() / 10)
}

/// A parsed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Request {
    /// Name and arguments of a command; never empty.
    Command(Vec<Bytes>),
    /// A command that was skipped, with its size in bytes.
    TooLarge(usize),
}

/// An error after which the connection must be closed. Errors that Redis also has use its text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum ProtocolError {
    /// The number of arguments is invalid or above the limit.
    #[error("Protocol error: invalid multibulk length")]
    Count,
    /// The length of an argument is invalid or above the limit.
    #[error("Protocol error: invalid bulk length")]
    Length,
    /// An argument does not start with `$`.
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulkString(u8),
    /// An inline command is too long.
    #[error("Protocol error: too big inline request")]
    LineTooLong,
    /// A quoted word has no closing quote, or text directly follows the closing quote.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// An unauthenticated client sent too many arguments.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// An unauthenticated client sent an argument that is too long.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedLength,
    /// The client sent an HTTP request.
    #[error("Protocol error: this port speaks the protocol of Redis, not HTTP")]
    Http,
}

/// Incremental parser of requests.
///
/// Invariant: the bytes before `at` are parsed and belong to the current request.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    at: usize,
    /// Remaining arguments of the current array; `None` outside of an array.
    remaining: Option<usize>,
    arguments: Vec<Range<usize>>,
    /// Size of the current command if it is skipped.
    too_large: Option<usize>,
    /// Bytes that are still to be skipped.
    skip: usize,
}

impl Parser {
    /// Returns the memory for an incomplete command, besides its bytes in the buffer.
    pub(crate) fn held_bytes(&self) -> usize {
        self.arguments.len() * size_of::<Range<usize>>()
    }

    /// Removes the next request from the buffer. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// The client violates the protocol, so the rest of the stream cannot be parsed.
    pub(crate) fn next(
        &mut self,
        buffer: &mut BytesMut,
        is_unauthenticated: bool,
    ) -> Result<Option<Request>, ProtocolError> {
        loop {
            if self.skip > 0 {
                let skipped = self.skip.min(buffer.len());
                buffer.advance(skipped);
                self.skip -= skipped;
                if self.skip > 0 {
                    return Ok(None);
                }
            }
            match self.remaining {
                Some(0) => return Ok(Some(self.finish(buffer))),
                Some(left) => {
                    if !self.argument(buffer, is_unauthenticated)? {
                        return Ok(None);
                    }
                    self.remaining = Some(left - 1);
                }
                None if buffer.first() == Some(&b'*') => {
                    let Some(count) = self.length(buffer).map_err(|()| ProtocolError::Count)? else { return Ok(None) };
                    if count <= 0 {
                        buffer.advance(self.at); // Redis ignores an empty array
                        self.at = 0;
                        continue;
                    }
                    let count = usize::try_from(count).map_err(|_| ProtocolError::Count)?;
                    if is_unauthenticated && count > UNAUTHENTICATED_ARGUMENTS_MAX {
                        return Err(ProtocolError::UnauthenticatedCount);
                    }
                    if count > ARGUMENTS_MAX {
                        return Err(ProtocolError::Count);
                    }
                    self.remaining = Some(count);
                }
                None => match self.line(buffer)? {
                    None => return Ok(None),
                    Some(words) if words.is_empty() => {}
                    Some(words) => return Ok(Some(Request::Command(words))),
                },
            }
        }
    }

    fn finish(&mut self, buffer: &mut BytesMut) -> Request {
        let taken = buffer.split_to(self.at).freeze();
        let request = match self.too_large.take() {
            Some(bytes) => Request::TooLarge(bytes),
            None => Request::Command(self.arguments.iter().map(|range| taken.slice(range.clone())).collect()),
        };
        self.arguments.clear();
        (self.at, self.remaining) = (0, None);
        request
    }

    /// Parses one argument of an array. Returns whether it was complete.
    fn argument(&mut self, buffer: &mut BytesMut, is_unauthenticated: bool) -> Result<bool, ProtocolError> {
        match buffer.get(self.at) {
            None => return Ok(false),
            Some(b'$') => {}
            Some(other) => return Err(ProtocolError::ExpectedBulkString(*other)),
        }
        let start = self.at;
        let Some(length) = self.length(buffer).map_err(|()| ProtocolError::Length)? else { return Ok(false) };
        let length = usize::try_from(length).map_err(|_| ProtocolError::Length)?;
        if length > SKIPPED_BYTES_MAX {
            return Err(ProtocolError::Length);
        }
        if is_unauthenticated && length > UNAUTHENTICATED_ARGUMENT_BYTES_MAX {
            return Err(ProtocolError::UnauthenticatedLength);
        }
        let total = self.too_large.unwrap_or(self.at).saturating_add(length);
        let is_large = length > VALUE_BYTES_MAX || total > COMMAND_BYTES_MAX;
        if self.too_large.is_some() || (is_large && !self.fits_as_restore(buffer, length)) {
            self.too_large = Some(total);
            self.arguments.clear();
            buffer.advance(self.at);
            (self.at, self.skip) = (0, length + 2);
            return Ok(true);
        }
        let end = self.at + length;
        if buffer.len() < end + 2 {
            self.at = start; // the short length line is parsed again when more bytes arrive
            return Ok(false);
        }
        self.arguments.push(self.at..end);
        self.at = end + 2;
        Ok(true)
    }

    /// Returns whether the command is a `RESTORE` that may have its next argument. Its payload is a whole collection.
    #[cold]
    fn fits_as_restore(&self, buffer: &[u8], length: usize) -> bool {
        const PAYLOAD: usize = 3;
        let length_max = if self.arguments.len() == PAYLOAD { payload_bytes_max() } else { VALUE_BYTES_MAX };
        self.arguments.first().is_some_and(|name| buffer[name.clone()].eq_ignore_ascii_case(b"RESTORE"))
            && length <= length_max
            && self.at + length <= payload_bytes_max() + (COMMAND_BYTES_MAX - VALUE_BYTES_MAX)
    }

    /// Parses a line that consists of a type byte and a number. Returns `None` if it is incomplete.
    fn length(&mut self, buffer: &BytesMut) -> Result<Option<i64>, ()> {
        let rest = &buffer[self.at + 1..];
        let Some(end) = rest.iter().take(LENGTH_LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
            return if rest.len() < LENGTH_LINE_BYTES_MAX { Ok(None) } else { Err(()) };
        };
        let number = rest[..end].strip_suffix(b"\r").and_then(super::numbers::integer).ok_or(())?;
        self.at += end + 2;
        Ok(Some(number))
    }

    /// Parses an inline command. Returns `None` if the line is incomplete.
    fn line(&mut self, buffer: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        let Some(end) = buffer[self.at..].iter().position(|byte| *byte == b'\n') else {
            self.at = buffer.len();
            return if self.at > INLINE_BYTES_MAX { Err(ProtocolError::LineTooLong) } else { Ok(None) };
        };
        let end = std::mem::take(&mut self.at) + end;
        if end > INLINE_BYTES_MAX {
            return Err(ProtocolError::LineTooLong);
        }
        let line = buffer.split_to(end + 1);
        let words =
            words(line[..end].strip_suffix(b"\r").unwrap_or(&line[..end])).ok_or(ProtocolError::UnbalancedQuotes)?;
        if words.first().is_some_and(|first| HTTP_FIRST_WORDS.iter().any(|word| first.eq_ignore_ascii_case(word))) {
            return Err(ProtocolError::Http);
        }
        Ok(Some(words))
    }
}

/// Splits an inline command into words. Double quotes allow escapes; single quotes allow only `\'`. A closing quote must be followed by a
/// space or the end of the line. Returns `None` if the quotes are unbalanced.
fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let (mut words, mut rest) = (Vec::new(), line);
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Some(words);
        }
        let mut word = Vec::new();
        let mut quote = None;
        loop {
            let Some((first, more)) = rest.split_first() else {
                if quote.is_some() {
                    return None;
                }
                break;
            };
            rest = more;
            match (quote, *first) {
                (None, b'"' | b'\'') => quote = Some(*first),
                (None, blank) if blank.is_ascii_whitespace() => break,
                (Some(b'"'), b'\\') => rest = escaped(rest, &mut word)?,
                (Some(b'\''), b'\\') if rest.first() == Some(&b'\'') => {
                    word.push(b'\'');
                    rest = &rest[1..];
                }
                (Some(open), close) if open == close => {
                    if rest.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                        return None;
                    }
                    break;
                }
                (_, byte) => word.push(byte),
            }
        }
        words.push(Bytes::from(word));
    }
}

/// Parses the escape sequence after a backslash in double quotes, and returns the remaining bytes.
fn escaped<'a>(rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    if let [b'x', high, low, more @ ..] = rest
        && let (Some(high), Some(low)) = ((*high as char).to_digit(16), (*low as char).to_digit(16))
    {
        word.push((high * 16 + low) as u8);
        return Some(more);
    }
    let (first, more) = rest.split_first()?;
    word.push(match first {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => *other,
    });
    Some(more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(words: &[&[u8]]) -> Request {
        Request::Command(words.iter().map(|word| Bytes::copy_from_slice(word)).collect())
    }

    fn all(parser: &mut Parser, buffer: &mut BytesMut) -> Result<Vec<Request>, ProtocolError> {
        std::iter::from_fn(|| parser.next(buffer, false).transpose()).collect()
    }

    #[test]
    fn requests_are_parsed_across_any_split() {
        let text = b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\nPING\r\n*0\r\n\r\n*3\r\n$3\r\nSET\r\n$0\r\n\r\n$1\r\n\xff\r\nset \"a \\x41\\n\" 'it\\'s'\n";
        let expected = [
            command(&[b"GET", b"a\r\nb"]),
            command(&[b"PING"]),
            command(&[b"SET", b"", b"\xff"]),
            command(&[b"set", b"a A\n", b"it's"]),
        ];
        for cut in 0..=text.len() {
            let (mut parser, mut buffer) = (Parser::default(), BytesMut::from(&text[..cut]));
            let mut found = all(&mut parser, &mut buffer).unwrap();
            buffer.extend_from_slice(&text[cut..]);
            found.extend(all(&mut parser, &mut buffer).unwrap());
            assert_eq!(found, expected, "cut at {cut}");
            assert!(buffer.is_empty());
        }
        let (mut parser, mut buffer, mut found) = (Parser::default(), BytesMut::new(), Vec::new());
        for byte in text {
            buffer.extend_from_slice(&[*byte]);
            found.extend(all(&mut parser, &mut buffer).unwrap());
        }
        assert_eq!(found, expected);
    }

    #[test]
    fn only_the_payload_of_restore_may_exceed_a_value() {
        let is_skipped = |words: &[&str], bytes: usize| {
            let mut text = format!("*{}\r\n", words.len());
            for word in words {
                let word = if *word == "#" { "x".repeat(bytes) } else { (*word).to_owned() };
                text += &format!("${}\r\n{word}\r\n", word.len());
            }
            let found = all(&mut Parser::default(), &mut BytesMut::from(text.as_bytes())).unwrap();
            matches!(found[..], [Request::TooLarge(_)])
        };
        assert!(!is_skipped(&["restore", "k", "0", "#", "REPLACE"], 64 << 20));
        assert!(is_skipped(&["restore", "k", "0", "#"], (64 << 20) + 1));
        assert!(is_skipped(&["restore", "#", "0", "payload"], VALUE_BYTES_MAX + 1));
        assert!(is_skipped(&["HSET", "k", "0", "#"], VALUE_BYTES_MAX + 1));
    }

    #[test]
    fn oversized_argument_is_skipped() {
        let large = VALUE_BYTES_MAX + 1;
        let (mut parser, mut buffer) = (Parser::default(), BytesMut::new());
        buffer.extend_from_slice(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${large}\r\n").as_bytes());
        let piece = vec![b'x'; 1 << 20];
        let mut left = large;
        while left > 0 {
            let here = left.min(piece.len());
            buffer.extend_from_slice(&piece[..here]);
            left -= here;
            assert_eq!(parser.next(&mut buffer, false), Ok(None));
            assert!(buffer.is_empty(), "skipped bytes must not be buffered");
        }
        buffer.extend_from_slice(b"\r\nPING\r\n");
        let found = all(&mut parser, &mut buffer).unwrap();
        assert!(matches!(found[0], Request::TooLarge(bytes) if bytes > large), "{found:?}");
        assert_eq!(found[1..], [command(&[b"PING"])]);
    }

    #[test]
    fn invalid_requests_are_protocol_errors() {
        let longest = INLINE_BYTES_MAX + 1;
        let long = vec![b'a'; longest];
        for (text, error) in [
            (&b"*1\r\n:1\r\n"[..], ProtocolError::ExpectedBulkString(b':')),
            (b"*x\r\n", ProtocolError::Count),
            (b"*99999999999999999999\r\n", ProtocolError::Count),
            (b"*2147483647\r\n", ProtocolError::Count),
            (b"*11111111111111111111111111111111111111", ProtocolError::Count),
            (b"*1\r\n$-1\r\n", ProtocolError::Length),
            (b"*1\r\n$9223372036854775807\r\n", ProtocolError::Length),
            (b"*1\r\n$1a\r\n", ProtocolError::Length),
            (b"*1\r\n$ 1\r\n", ProtocolError::Length),
            (b"set a \"b\r\n", ProtocolError::UnbalancedQuotes),
            (b"set a \"b\"c\r\n", ProtocolError::UnbalancedQuotes),
            (b"POST / HTTP/1.1\r\n", ProtocolError::Http),
            (b"Host: localhost\r\n", ProtocolError::Http),
            (&long, ProtocolError::LineTooLong),
        ] {
            let (mut parser, mut buffer) = (Parser::default(), BytesMut::from(text));
            assert_eq!(all(&mut parser, &mut buffer), Err(error), "{}", text[..text.len().min(40)].escape_ascii());
        }
    }

    #[test]
    fn unauthenticated_requests_are_limited() {
        for (text, error) in [
            (&b"*11\r\n"[..], ProtocolError::UnauthenticatedCount),
            (b"*2\r\n$4\r\nAUTH\r\n$16385\r\n", ProtocolError::UnauthenticatedLength),
        ] {
            assert_eq!(Parser::default().next(&mut BytesMut::from(text), true), Err(error));
            assert_eq!(Parser::default().next(&mut BytesMut::from(text), false), Ok(None));
        }
    }

    #[test]
    fn random_input_allocates_no_extra_memory() {
        let mut state = 7_u32;
        for _ in 0..20_000 {
            let mut text = Vec::new();
            for _ in 0..30 {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                text.push(b"*$\r\n0123-9 \"'\\xGT"[(state >> 24) as usize % 17]);
            }
            let mut buffer = BytesMut::from(&text[..]);
            let _ = all(&mut Parser::default(), &mut buffer);
            assert!(buffer.capacity() <= 64, "{}", text.escape_ascii());
        }
    }
}
