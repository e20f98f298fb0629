//! Client side of RESP2, the protocol of Redis: encodes commands, and decodes the elements of replies. Pure.
//!
//! Of RESP3 it decodes what `CLIENT TRACKING` needs: nulls, and maps and pushes as arrays.

use bytes::{Buf, Bytes, BytesMut};
use std::io::Write;

/// Maximum length of a string in a reply, which is also the limit of Redis.
pub const STRING_BYTES_MAX: usize = 512 << 20;
/// Maximum length of a line, which is a status, an error, a number, or a length.
const LINE_BYTES_MAX: usize = 64 << 10;

/// An element of a reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Element {
    /// A status, such as `OK`.
    Status(Bytes),
    /// The error message of the server.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A string.
    Bulk(Bytes),
    /// A missing string or array.
    Null,
    /// Header of an array, with the number of elements that follow.
    Array(usize),
}

/// Error for bytes that are not a valid reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a reply of Redis: {0}")]
pub struct MalformedReply(String);

/// Appends a command to `out`. The first word is its name, the others are its arguments.
pub fn write_command(words: &[&[u8]], out: &mut Vec<u8>) {
    let _ = write!(out, "*{}\r\n", words.len()); // writing to a vector cannot fail
    for word in words {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Removes the next element from the front of `input`, and returns it; `None` while it is incomplete.
///
/// # Errors
/// [`MalformedReply`]; the connection cannot be used any more.
pub fn take_element(input: &mut BytesMut) -> Result<Option<Element>, MalformedReply> {
    let Some(end) = input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if input.len() < LINE_BYTES_MAX { Ok(None) } else { Err(MalformedReply("a line has no end".into())) };
    };
    let malformed = || MalformedReply(format!("{:?}", String::from_utf8_lossy(&input[..end])));
    let line = input[..end].strip_suffix(b"\r").ok_or_else(malformed)?;
    let (kind, text) = line.split_first().ok_or_else(malformed)?;
    let number = || std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok()).ok_or_else(malformed);
    let element = match kind {
        b'+' => {
            let mut line = input.split_to(end + 1).freeze();
            line.advance(1);
            line.truncate(end - 2);
            return Ok(Some(Element::Status(line)));
        }
        b'-' => Element::Error(String::from_utf8_lossy(text).into_owned()),
        b':' => Element::Integer(number()?),
        b'_' => Element::Null,
        b'>' => Element::Array(usize::try_from(number()?).map_err(|_| malformed())?),
        b'%' => Element::Array(usize::try_from(number()?).map_err(|_| malformed())?.saturating_mul(2)),
        b'$' | b'*' => match (usize::try_from(number()?), kind) {
            (Err(_), _) if text == b"-1" => Element::Null,
            (Ok(count), b'*') => Element::Array(count),
            (Ok(length), _) if length <= STRING_BYTES_MAX => {
                let begin = end + 1;
                if input.len() < begin + length + 2 {
                    return Ok(None);
                }
                input.advance(begin);
                let string = input.split_to(length).freeze();
                input.advance(2);
                return Ok(Some(Element::Bulk(string)));
            }
            (Ok(_) | Err(_), _) => return Err(malformed()),
        },
        _ => return Err(malformed()),
    };
    input.advance(end + 1);
    Ok(Some(element))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_taken_whole_or_not_at_all() {
        let all = b"+OK\r\n*2\r\n$5\r\nva\r\ne\r\n$-1\r\n:-7\r\n$0\r\n\r\n*-1\r\n-ERR no\r\n";
        let bulk = |value: &'static [u8]| Element::Bulk(Bytes::from_static(value));
        let expected = [
            Element::Status(Bytes::from_static(b"OK")),
            Element::Array(2),
            bulk(b"va\r\ne"),
            Element::Null,
            Element::Integer(-7),
            bulk(b""),
            Element::Null,
            Element::Error("ERR no".into()),
        ];
        let (mut input, mut taken) = (BytesMut::new(), Vec::new());
        for byte in all {
            input.extend_from_slice(&[*byte]);
            taken.extend(take_element(&mut input).unwrap());
        }
        assert_eq!(taken, expected);
        assert!(input.is_empty());
    }

    #[test]
    fn bytes_that_are_not_a_reply_are_refused() {
        let long = vec![b'+'; LINE_BYTES_MAX];
        let all =
            [&b"HTTP/1.1 400\r\n"[..], b"$99999999999999\r\n", b"$x\r\n", b"$-2\r\n", b"\r\n", b"+OK\n", b"\n", &long];
        for bad in all {
            assert!(take_element(&mut BytesMut::from(bad)).is_err(), "{:?}", bad.escape_ascii().to_string());
        }
    }

    #[test]
    fn a_command_is_an_array_of_strings() {
        let mut out = Vec::new();
        write_command(&[b"GET", b"a\r\n"], &mut out);
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$3\r\na\r\n\r\n");
    }
}
