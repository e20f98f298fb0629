//! Replies, and their encoding in RESP2 and RESP3. Pure.

use super::numbers::{Score, format_float};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_client::collections::encoding::Damaged;
use shkv_proto::message::{Failure, RefusalCode};

/// Protocol version of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Protocol {
    /// RESP2, which every client supports.
    #[default]
    Resp2,
    /// RESP3, which adds maps, sets, doubles and a null type.
    Resp3,
}

/// A reply to a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    /// A simple string, such as `OK`.
    Simple(&'static str),
    /// A simple string of a script.
    Status(String),
    /// A boolean; an integer in RESP2.
    Bool(bool),
    /// A message that is not the reply to a command; an array in RESP2.
    Push(Vec<Reply>),
    /// An integer.
    Int(i64),
    /// A bulk string.
    Bulk(Bytes),
    /// Null.
    Null,
    /// Null in place of an array, which RESP2 encodes differently.
    NullArray,
    /// An error. The text starts with its code.
    Error(String),
    /// An array.
    Array(Vec<Reply>),
    /// A map; a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A set; an array in RESP2.
    Set(Vec<Reply>),
    /// A floating-point number; a bulk string in RESP2.
    Double(Score),
    /// An array of pairs; a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map; an array of pairs in RESP2.
    Keyed(Vec<(Reply, Reply)>),
}

impl Reply {
    /// Returns the text of an error, for a caller that is not a Redis client.
    pub(crate) fn into_error_text(self) -> String {
        match self {
            Self::Error(text) => text,
            other => format!("{other:?}"),
        }
    }

    /// The reply to a successful command without a result.
    pub(crate) const OK: Self = Self::Simple("OK");

    /// Returns an error with the generic code `ERR`.
    pub(crate) fn error(text: impl std::fmt::Display) -> Self {
        Self::Error(format!("ERR {text}"))
    }

    /// Returns a constant bulk string.
    pub(crate) fn text(text: &'static str) -> Self {
        Self::Bulk(Bytes::from_static(text.as_bytes()))
    }

    /// Returns an array of bulk strings.
    pub(crate) fn bulks(all: impl Iterator<Item = Bytes>) -> Self {
        Self::Array(all.map(Self::Bulk).collect())
    }

    /// Returns 1 for true and 0 for false.
    pub(crate) fn from_bool(is: bool) -> Self {
        Self::Int(i64::from(is))
    }

    /// Returns the error for a failed request. The error code tells clients whether to retry.
    pub(crate) fn from_failure(failure: &Failure) -> Self {
        let code = match failure {
            Failure::Refusal { code: RefusalCode::NotAllowed, .. } => "NOPERM",
            Failure::Refusal { code: RefusalCode::DiskFull, .. } => "OOM",
            // The database was dropped during the command. A retry looks up its name again.
            Failure::Refusal { code: RefusalCode::UnknownKeyspace, .. } => "TRYAGAIN",
            Failure::Refusal { .. } | Failure::Condition { .. } => "ERR",
            Failure::Unknown { text } => return Self::Error(format!("UNKNOWN it may have been executed: {text}")),
            Failure::NotLeader { .. }
            | Failure::WrongShard { .. }
            | Failure::Busy { .. }
            | Failure::Behind { .. }
            | Failure::Aborted { .. } => return Self::Error(format!("TRYAGAIN it was not executed: {failure}")),
        };
        Self::Error(format!("{code} {failure}"))
    }

    /// Returns whether this is the error of a request that has not reached its shard, or has got no response.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Error(text) if matches!(text.split_once(' '), Some(("UNKNOWN" | "TRYAGAIN", _))))
    }

    /// Returns the heap memory of the reply in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Simple(_) | Self::Bool(_) | Self::Int(_) | Self::Double(_) | Self::Null | Self::NullArray => 0,
            Self::Bulk(bytes) => bytes.len(),
            Self::Error(text) | Self::Status(text) => text.len(),
            Self::Array(all) | Self::Set(all) | Self::Push(all) => {
                all.iter().map(|one| size_of::<Self>() + one.bytes()).sum()
            }
            Self::Map(all) | Self::Pairs(all) | Self::Keyed(all) => {
                all.iter().map(|(name, value)| 2 * size_of::<Self>() + name.bytes() + value.bytes()).sum()
            }
        }
    }

    /// Copies all bulk strings. They may be slices of larger buffers, which the reply would otherwise keep in memory.
    pub(crate) fn copy_bulks(&mut self) {
        match self {
            Self::Simple(_)
            | Self::Bool(_)
            | Self::Int(_)
            | Self::Double(_)
            | Self::Null
            | Self::NullArray
            | Self::Error(_)
            | Self::Status(_) => {}
            Self::Bulk(bytes) => *bytes = Bytes::copy_from_slice(bytes),
            Self::Array(all) | Self::Set(all) | Self::Push(all) => all.iter_mut().for_each(Self::copy_bulks),
            Self::Map(all) | Self::Pairs(all) | Self::Keyed(all) => {
                all.iter_mut().flat_map(|(name, value)| [name, value]).for_each(Self::copy_bulks);
            }
        }
    }

    /// Appends the encoded reply to `out`.
    pub(crate) fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        match self {
            Self::Simple(word) => {
                out.put_u8(b'+');
                out.put_slice(word.as_bytes());
                out.put_slice(b"\r\n");
            }
            Self::Int(number) => number_line(b':', *number, out),
            Self::Bulk(bytes) => {
                bulk_header(bytes.len(), out);
                out.put_slice(bytes);
                out.put_slice(b"\r\n");
            }
            Self::Null | Self::NullArray if protocol == Protocol::Resp3 => out.put_slice(b"_\r\n"),
            Self::Null => out.put_slice(b"$-1\r\n"),
            Self::NullArray => out.put_slice(b"*-1\r\n"),
            Self::Bool(is) if protocol == Protocol::Resp3 => out.put_slice(if *is { b"#t\r\n" } else { b"#f\r\n" }),
            Self::Bool(is) => number_line(b':', (*is).into(), out),
            Self::Error(text) | Self::Status(text) => {
                out.put_u8(if matches!(self, Self::Error(_)) { b'-' } else { b'+' });
                // An error must be one line, but the text may repeat input of the client.
                out.extend(text.bytes().map(|byte| if byte.is_ascii_control() { b' ' } else { byte }));
                out.put_slice(b"\r\n");
            }
            Self::Double(number) if protocol == Protocol::Resp3 => {
                out.put_slice(format!(",{}\r\n", format_float(number.number())).as_bytes());
            }
            Self::Double(number) => {
                let text = format_float(number.number());
                bulk_header(text.len(), out);
                out.put_slice(text.as_bytes());
                out.put_slice(b"\r\n");
            }
            Self::Array(all) | Self::Set(all) | Self::Push(all) => {
                let letter = match (self, protocol) {
                    (Self::Set(_), Protocol::Resp3) => b'~',
                    (Self::Push(_), Protocol::Resp3) => b'>',
                    _ => b'*',
                };
                number_line(letter, all.len() as i64, out);
                all.iter().for_each(|one| one.encode(protocol, out));
            }
            Self::Keyed(all) => {
                number_line(if protocol == Protocol::Resp3 { b'%' } else { b'*' }, all.len() as i64, out);
                for (name, value) in all {
                    if protocol == Protocol::Resp2 {
                        number_line(b'*', 2, out);
                    }
                    name.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
            Self::Map(all) | Self::Pairs(all) => {
                let is_map = matches!(self, Self::Map(_));
                match protocol {
                    Protocol::Resp3 => number_line(if is_map { b'%' } else { b'*' }, all.len() as i64, out),
                    Protocol::Resp2 => number_line(b'*', all.len() as i64 * 2, out),
                }
                for (name, value) in all {
                    if protocol == Protocol::Resp3 && !is_map {
                        number_line(b'*', 2, out);
                    }
                    name.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
        }
    }
}

/// Returns the error for a row of another type.
pub(crate) fn wrong_type() -> Reply {
    Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".into())
}

/// Appends the header of a bulk string of `length` bytes.
pub(crate) fn bulk_header(length: usize, out: &mut BytesMut) {
    number_line(b'$', length as i64, out);
}

fn number_line(letter: u8, number: i64, out: &mut BytesMut) {
    let mut line = [0_u8; 23]; // type byte, sign, 19 digits, CR LF
    let mut at = line.len() - 2;
    line[at..].copy_from_slice(b"\r\n");
    let mut rest = number.unsigned_abs();
    loop {
        at -= 1;
        line[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        at -= 1;
        line[at] = b'-';
    }
    at -= 1;
    line[at] = letter;
    out.put_slice(&line[at..]);
}

impl From<Damaged> for Reply {
    fn from(error: Damaged) -> Self {
        Self::error(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(reply: &Reply, protocol: Protocol) -> String {
        let mut out = BytesMut::new();
        reply.encode(protocol, &mut out);
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn replies_are_encoded_in_resp2_and_resp3() {
        let map = Reply::Map(vec![(Reply::text("a"), Reply::Int(i64::MIN)), (Reply::text("b"), Reply::Null)]);
        let all = Reply::Array(vec![Reply::OK, Reply::NullArray, Reply::from_bool(true), map, Reply::error("a\r\nb")]);
        let two = "*5\r\n+OK\r\n*-1\r\n:1\r\n*4\r\n$1\r\na\r\n:-9223372036854775808\r\n$1\r\nb\r\n$-1\r\n-ERR a  b\r\n";
        let three = "*5\r\n+OK\r\n_\r\n:1\r\n%2\r\n$1\r\na\r\n:-9223372036854775808\r\n$1\r\nb\r\n_\r\n-ERR a  b\r\n";
        assert_eq!(written(&all, Protocol::Resp2), two);
        assert_eq!(written(&all, Protocol::Resp3), three);
        assert_eq!(written(&Reply::Int(0), Protocol::Resp2), ":0\r\n");
        let score = Reply::Double(Score::new(1.5));
        let all = Reply::Set(vec![Reply::Pairs(vec![(Reply::text("a"), score.clone()), (Reply::text("b"), score)])]);
        assert_eq!(written(&all, Protocol::Resp2), "*1\r\n*4\r\n$1\r\na\r\n$3\r\n1.5\r\n$1\r\nb\r\n$3\r\n1.5\r\n");
        assert_eq!(written(&all, Protocol::Resp3), "~1\r\n*2\r\n*2\r\n$1\r\na\r\n,1.5\r\n*2\r\n$1\r\nb\r\n,1.5\r\n");
    }

    #[test]
    fn error_code_tells_whether_to_retry() {
        let busy = Failure::Busy { retry_after_ms: 0, text: "x".into() };
        for (failure, word) in [
            (Failure::unknown("x"), "UNKNOWN "),
            (busy, "TRYAGAIN "),
            (Failure::refusal(RefusalCode::UnknownKeyspace, "x"), "TRYAGAIN "),
            (Failure::refusal(RefusalCode::DiskFull, "x"), "OOM "),
            (Failure::refusal(RefusalCode::NotAllowed, "x"), "NOPERM "),
            (Failure::refusal(RefusalCode::BatchLimits, "x"), "ERR "),
        ] {
            let Reply::Error(text) = Reply::from_failure(&failure) else { panic!("the reply is not an error") };
            assert!(text.starts_with(word), "{text}");
        }
    }
}
