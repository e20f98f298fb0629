//! Extractors for request bodies, query parameters, and the headers for consistency, causal tokens and deadlines.
//!
//! `Content-Type` is ignored: a body is valid if it parses. JSON may have a byte-order mark and may be UTF-16, which some Windows programs
//! produce.

#![expect(clippy::disallowed_methods, reason = "a deadline counts from now")]

use crate::Front;
use crate::serve::body_budget::{self, BODY_BYTES_MAX, ReceiveError};
use crate::serve::response::text_answer;
use crate::serve::route::{RAW, Route};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use shkv_client::Consistency;
use shkv_client::connection::RequestOptions;
use shkv_net::budget::{Charge, FREE_BYTES};
use shkv_proto::access::Caller;
use shkv_proto::limits::DEADLINE_MS_MAX;
use shkv_proto::{ShardId, token};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The message for a request that has got no memory in time.
const NO_MEMORY: &str = "other requests use the memory for bodies: send fewer large ones at a time";
/// Maximum memory of one parsed body.
const PARSED_BYTES_MAX: usize = 192 << 20;
/// Prefix of the paths of rows.
pub(crate) const ROW_PATHS: &str = "/v1/kv/";
// The next five constants are upper bounds for the memory of a parsed JSON value, in addition to its text.
/// Memory for each `{`: one node of the tree that stores the fields.
const OBJECT_BYTES: usize = 640;
/// Memory for each `[`: the initial capacity of a list, four elements.
const LIST_BYTES: usize = 128;
/// Memory for each `:`: the field's slot in the tree.
const FIELD_BYTES: usize = 144;
/// Memory for each `,`: three elements, because a full list is copied to a buffer of twice the capacity, and both exist during the copy.
const ELEMENT_BYTES: usize = 96;
/// Memory for each quote: half of an allocator's smallest block, because a string has two quotes.
const TEXT_BYTES: usize = 16;
/// Number of digits of the shortest integer that does not fit into 64 bits.
const LONG_DIGITS: u32 = 19;
/// Maximum number of characters of an invalid token that an error message quotes.
const TOKEN_CHARS_SHOWN: usize = 64;
/// Deadline of requests without the header [`DEADLINE`].
const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// The header for the consistency of a read: `linearizable`, `causal` or `eventual`.
pub(crate) const CONSISTENCY: &str = "shkv-consistency";
/// The header for the causal token: `shard:revision` pairs, separated by commas.
pub(crate) const TOKEN: &str = "shkv-token";
/// The header for the deadline, in milliseconds from the receipt of the request and its body.
pub(crate) const DEADLINE: &str = "shkv-deadline-ms";
/// The header for the time to live of a row. A PUT sets it; the response to a read with `?expiry` has the remaining time.
pub(crate) const TTL: &str = "shkv-ttl";
/// The query parameter with which jQuery and others make each address unique. It is ignored.
pub(crate) const CACHE_BUSTER: &str = "_";
/// The header with the versions that a row must have.
pub(crate) const IF_MATCH: &str = "if-match";
/// The header with the versions that a row must not have.
pub(crate) const IF_NONE_MATCH: &str = "if-none-match";
/// The header with which a client makes a write idempotent.
pub(crate) const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The header with which a client requires that its key is not ignored, as releases before 0.2.2 would.
pub(crate) const IDEMPOTENCY: &str = "shkv-idempotency";

/// Returns the idempotency key of a request. Its header may be spelled otherwise, as in `X-Idempotency-Key` or `Idempotence_Key`:
/// ignoring it would apply a retry twice, and refusing it would break the clients of earlier releases.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Option<&HeaderValue> {
    let is_spelling = |name: &str| name.ends_with("key") && name.contains("idempoten");
    let other_spelling = || headers.iter().find(|(name, _)| is_spelling(name.as_str())).map(|(_, value)| value);
    headers.get(IDEMPOTENCY_KEY).or_else(other_spelling)
}

/// A body that was read before its handler was called, as an extension of the request.
#[derive(Clone, Debug)]
struct ReceivedBody(Arc<Mutex<Option<RawBody>>>);

/// A request body. Its memory is charged until it is dropped.
#[derive(Debug)]
pub(crate) struct RawBody {
    /// The uncompressed body. JSON has been converted to UTF-8.
    pub(crate) bytes: Bytes,
    /// Whether the JSON may contain an integer that does not fit into 64 bits.
    has_long_number: bool,
    /// How long the body took to get its memory, and to arrive.
    receive_time: Duration,
    charges: BodyCharges,
}

/// The memory of a body's bytes, unless it is small, and of its parsed JSON.
#[derive(Debug)]
pub(crate) struct BodyCharges {
    _bytes: Option<Charge>,
    _parsed: Charge,
}

impl FromRequest<Front> for RawBody {
    type Rejection = Response;

    async fn from_request(request: Request, front: &Front) -> Result<Self, Response> {
        if let Some(received) = request.extensions().get().and_then(|ReceivedBody(body)| body.lock().take()) {
            return Ok(received);
        }
        let error_format = Route::of(request.extensions()).error_format;
        let too_large = || {
            let text = format!("the body is larger than the limit of {BODY_BYTES_MAX} bytes");
            error_format.error(StatusCode::PAYLOAD_TOO_LARGE, &text)
        };
        let content_length = request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok());
        let content_length = content_length.and_then(|length| length.parse::<usize>().ok());
        if content_length.is_some_and(|length| length > BODY_BYTES_MAX) {
            return Err(too_large());
        }
        let is_json = Route::of(request.extensions()).body != RAW;
        let started = Instant::now();
        let no_memory = || error_format.error(StatusCode::SERVICE_UNAVAILABLE, NO_MEMORY);
        let mut charge = None;
        let expected_bytes = content_length.unwrap_or(BODY_BYTES_MAX);
        if expected_bytes > FREE_BYTES {
            // A write that starts shortly before its deadline would end with an unknown outcome.
            let timeout = options_of(request.headers()).map_or(DEADLINE_DEFAULT, |options| options.deadline - started);
            let Ok(granted) = timeout_at(started + timeout / 2, front.body_budget.acquire(expected_bytes)).await else {
                Box::pin(body_budget::discard(request)).await;
                return Err(no_memory());
            };
            charge = Some(granted);
        }
        let mut has_arrived = false;
        let reading = async {
            let received = body_budget::receive(request.into_body(), content_length, charge.as_ref()).await;
            let bytes = received.map_err(|error| match error {
                ReceiveError::TooLarge => too_large(),
                ReceiveError::Stalled => {
                    let text = "the body has stopped arriving, and other requests wait for its memory";
                    error_format.error(StatusCode::REQUEST_TIMEOUT, text)
                }
                ReceiveError::Invalid(error) => {
                    let text = format!("the body is incomplete, or not encoded as Content-Encoding says: {error}");
                    error_format.error(StatusCode::BAD_REQUEST, &text)
                }
            })?;
            has_arrived = true;
            charge.iter_mut().for_each(|charge| charge.set(bytes.len()));
            let bytes = if is_json { utf8(bytes) } else { bytes };
            if bytes.len() > BODY_BYTES_MAX {
                return Err(too_large());
            }
            let ParseEstimate { bytes: parsed, has_long_number } =
                if is_json { estimate(&bytes) } else { ParseEstimate::default() };
            if parsed > PARSED_BYTES_MAX.min(front.json_budget.limit()) {
                let text = "the body has too many parts: send it in several requests";
                return Err(error_format.error(StatusCode::PAYLOAD_TOO_LARGE, text));
            }
            // The JSON is always charged after the bytes, so that requests cannot deadlock.
            let charges = BodyCharges { _parsed: front.json_budget.acquire(parsed).await, _bytes: charge };
            Ok(Self { bytes, has_long_number, receive_time: started.elapsed(), charges })
        };
        match tokio::time::timeout(front.limits.body, reading).await {
            Ok(read) => read,
            Err(_) if has_arrived => Err(no_memory()),
            Err(_) => Err(error_format.error(StatusCode::REQUEST_TIMEOUT, "the body takes too long to arrive")),
        }
    }
}

/// Converts JSON to UTF-8 without a byte-order mark. UTF-16 without a mark is detected by a zero in one of the first two bytes, because
/// JSON starts with an ASCII character. The position of the zero gives the byte order.
fn utf8(body: Bytes) -> Bytes {
    let (encoding, mark_bytes) = match body[..] {
        [1..=u8::MAX, 0, ..] => (UTF_16LE, 0),
        [0, 1..=u8::MAX, ..] => (UTF_16BE, 0),
        _ => match Encoding::for_bom(&body) {
            None => return body,
            Some((encoding, mark_bytes)) if encoding == UTF_8 => return body.slice(mark_bytes..),
            Some(marked) => marked,
        },
    };
    let text = encoding.decode_without_bom_handling_and_without_replacement(&body[mark_bytes..]);
    // A copy, because the decoder allocates for the worst case. The parser reports a damaged body.
    text.map_or_else(|| body.clone(), |text| Bytes::copy_from_slice(text.as_bytes()))
}

/// Properties of a JSON body that are estimated before it is parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ParseEstimate {
    /// Upper bound for the memory of the parsed value. A value with many small parts takes far more memory than its text.
    bytes: usize,
    /// Whether the body contains at least [`LONG_DIGITS`] consecutive digits outside of strings.
    has_long_number: bool,
}

fn estimate(body: &[u8]) -> ParseEstimate {
    let (mut bytes, mut in_text, mut escaped, mut digits, mut digits_max) = (body.len(), false, false, 0_u32, 0);
    for byte in body {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_text,
            b'"' => {
                in_text = !in_text;
                bytes += TEXT_BYTES;
            }
            _ if in_text => {}
            b'0'..=b'9' => {
                digits += 1;
                digits_max = digits.max(digits_max);
                continue;
            }
            b'{' => bytes += OBJECT_BYTES,
            b'[' => bytes += LIST_BYTES,
            b':' => bytes += FIELD_BYTES,
            b',' => bytes += ELEMENT_BYTES,
            _ => {}
        }
        digits = 0;
    }
    ParseEstimate { bytes, has_long_number: digits_max >= LONG_DIGITS }
}

/// Returns the first integer that does not fit into 64 bits. The parser would silently round it.
fn too_long_integer(json: &[u8]) -> Option<&str> {
    let mut rest = std::str::from_utf8(json).ok()?;
    while let Some(at) = rest.find(['"', '-', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9']) {
        rest = &rest[at..];
        if let Some(text) = rest.strip_prefix('"') {
            let mut escaped = false;
            let end = text.find(|letter| {
                let is_end = letter == '"' && !escaped;
                escaped = letter == '\\' && !escaped;
                is_end
            })?;
            rest = &text[end + 1..];
            continue;
        }
        let end = rest.find(|letter: char| !letter.is_ascii_alphanumeric() && !"+-.".contains(letter));
        let (number, after_number) = rest.split_at(end.unwrap_or(rest.len()));
        let is_integer = number.strip_prefix('-').unwrap_or(number).bytes().all(|digit| digit.is_ascii_digit());
        if is_integer && number.parse::<i64>().is_err() && number.parse::<u64>().is_err() {
            return Some(number);
        }
        rest = after_number;
    }
    None
}

impl RawBody {
    /// Makes this the body that the handler of a request extracts.
    pub(crate) fn pass_to_handler(self, extensions: &mut Extensions) {
        extensions.insert(ReceivedBody(Arc::new(Mutex::new(Some(self)))));
    }

    /// Returns the request options with a deadline that counts from the receipt of this body. Otherwise, the deadline of a slow upload
    /// would pass before its write starts.
    pub(crate) fn extend_deadline(&self, options: RequestOptions) -> RequestOptions {
        RequestOptions { deadline: options.deadline + self.receive_time, ..options }
    }

    /// Parses the body as JSON.
    ///
    /// # Errors
    /// A message for the client if the body is invalid or contains an integer that does not fit into 64 bits.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self.has_long_number.then(|| too_long_integer(&self.bytes)).flatten() {
            Some(number) => {
                Err(format!("the number {number} does not fit into 64 bits and would be changed: send it as a string"))
            }
            None => self.any_json(),
        }
    }

    /// Like [`RawBody::json`], but for types that keep numbers as text, so integers may have any length.
    ///
    /// # Errors
    /// A message for the client if the body is invalid.
    pub(crate) fn any_json<T: DeserializeOwned>(&self) -> Result<T, String> {
        serde_json::from_slice(&self.bytes).map_err(|error| {
            if self.bytes.starts_with(&[0x1f, 0x8b]) {
                return "the body is compressed: send it with the header Content-Encoding: gzip".into();
            }
            if let Err(error) = std::str::from_utf8(&self.bytes) {
                let at = error.valid_up_to();
                return format!("the body is not UTF-8 from byte {at} on: send JSON in UTF-8 (Content-Type: application/json; charset=utf-8)");
            }
            let message = if error.is_data() { "the body has the wrong form" } else { "the body is not JSON" };
            format!("{message}: {error}")
        })
    }
}

/// A request body that was parsed as JSON, and its memory.
#[derive(Debug)]
pub(crate) struct JsonBody<T>(pub(crate) T, pub(crate) BodyCharges);

impl<T: DeserializeOwned> FromRequest<Front> for JsonBody<T> {
    type Rejection = Response;

    async fn from_request(request: Request, front: &Front) -> Result<Self, Response> {
        let error_format = Route::of(request.extensions()).error_format;
        let raw = RawBody::from_request(request, front).await?;
        match raw.json() {
            Ok(body) => Ok(Self(body, raw.charges)),
            Err(text) => Err(error_format.error(StatusCode::BAD_REQUEST, &text)),
        }
    }
}

/// The query parameters by name. Values are raw bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(pub(crate) BTreeMap<String, Vec<u8>>);

impl FromRequestParts<Front> for Query {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &Front) -> Result<Self, Response> {
        let error_format = Route::of(&parts.extensions).error_format;
        Self::parse(parts.uri.query().unwrap_or_default())
            .map_err(|text| error_format.error(StatusCode::BAD_REQUEST, &text))
    }
}

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    /// A message for the client if a parameter is invalid or repeated.
    pub(crate) fn parse(query: &str) -> Result<Self, String> {
        Self::with_list(query, None).map(|(query, _)| query)
    }

    /// Parses a query in which the parameter `list` may be repeated. Returns the other parameters, and the values of `list` in order.
    ///
    /// # Errors
    /// A message for the client if a parameter is invalid, or if one other than `list` is repeated.
    pub(crate) fn with_list(query: &str, list: Option<&str>) -> Result<(Self, Vec<Vec<u8>>), String> {
        let (mut found, mut listed) = (BTreeMap::new(), Vec::new());
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8(percent_decoded(&name.replace('+', " "))?)
                .map_err(|_| "the name of a query parameter is not UTF-8".to_owned())?;
            let value = percent_decoded(&value.replace('+', " "))?;
            if list == Some(name.as_str()) {
                listed.push(value);
            } else if found.insert(name.clone(), value).is_some() {
                return Err(format!("the query parameter {name:?} is given twice"));
            }
        }
        Ok((Self(found), listed))
    }

    /// Removes and returns a parameter.
    pub(crate) fn take(&mut self, name: &str) -> Option<Vec<u8>> {
        self.0.remove(name)
    }

    /// Removes a parameter and parses it.
    ///
    /// # Errors
    /// A message for the client if the value cannot be parsed.
    pub(crate) fn parsed<T: std::str::FromStr>(&mut self, name: &str) -> Result<Option<T>, String> {
        let Some(bytes) = self.take(name) else { return Ok(None) };
        let parsed = std::str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
        match parsed {
            Some(parsed) => Ok(Some(parsed)),
            None => Err(format!("invalid query parameter {name:?}: {:?}", String::from_utf8_lossy(&bytes))),
        }
    }

    /// Checks that no parameters are left.
    ///
    /// # Errors
    /// A message for the client that names an unknown parameter.
    pub(crate) fn finish(self) -> Result<(), String> {
        match self.0.into_keys().find(|name| name != CACHE_BUSTER) {
            None => Ok(()),
            Some(name) => Err(format!("unknown query parameter {name:?}")),
        }
    }
}

/// The parameter `{id}` at the end of a path. Invalid percent-encoding is left as it is.
#[derive(Debug)]
pub(crate) struct PathId(pub(crate) String);

impl FromRequestParts<Front> for PathId {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &Front) -> Result<Self, Response> {
        let id = percent_decode_str(parts.uri.path().rsplit('/').next().unwrap_or_default());
        let invalid = |_| text_answer(StatusCode::BAD_REQUEST, "Invalid URL: Invalid UTF-8 in `id`");
        Ok(Self(id.decode_utf8().map_err(invalid)?.into_owned()))
    }
}

/// Returns the name in a path of the form `/v1/collection/{name}`, which may have further segments.
///
/// # Errors
/// A message for the client, which calls the name `what`, if the name is not percent-encoded UTF-8.
pub(crate) fn name_in(uri: &Uri, what: &str) -> Result<String, String> {
    let name = percent_decoded(uri.path().split('/').nth(3).unwrap_or_default())?;
    String::from_utf8(name).map_err(|_| format!("{what} is not UTF-8"))
}

/// Decodes percent-encoding in a part of a path or query.
///
/// # Errors
/// A message for the client if a percent sign is not followed by two hexadecimal digits.
pub(crate) fn percent_decoded(text: &str) -> Result<Vec<u8>, String> {
    // The library would keep such a sign, so that `%` and `%25` would name the same key.
    let has_digits = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(has_digits) {
        return Err("a percent sign must be followed by two hexadecimal digits".into());
    }
    Ok(Cow::from(percent_decode_str(text)).into_owned())
}

impl FromRequestParts<Front> for RequestOptions {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, front: &Front) -> Result<Self, Response> {
        let error_format = Route::of(&parts.extensions).error_format;
        request_options(parts, front).map_err(|text| error_format.error(StatusCode::BAD_REQUEST, &text))
    }
}

/// Returns the options in the headers of a request, and its authenticated caller. The deadline counts from now.
///
/// # Errors
/// A message for the client that names the invalid header.
pub(crate) fn request_options(parts: &Parts, front: &Front) -> Result<RequestOptions, String> {
    let caller = match front.store.process().keyring {
        None => Caller::Trusted,
        Some(_) => parts.extensions.get().cloned().ok_or("this request was not authenticated")?,
    };
    Ok(RequestOptions { caller, request_key: parts.extensions.get().copied(), ..options_of(&parts.headers)? })
}

/// Returns the options in the headers of a request, without its caller.
pub(crate) fn options_of(headers: &HeaderMap) -> Result<RequestOptions, String> {
    let header_text = |name: &str| {
        let value = headers.get(name).map(|value| value.to_str());
        value.transpose().map_err(|_| format!("the header {name} is not ASCII text"))
    };
    let timeout = match header_text(DEADLINE)? {
        None => DEADLINE_DEFAULT,
        Some(text) => {
            let ms = text.trim().parse().ok().filter(|ms| (1..=DEADLINE_MS_MAX).contains(ms));
            let ms: u32 = ms.ok_or_else(|| {
                format!("invalid header {DEADLINE}: {text:?}; expected milliseconds from 1 to {DEADLINE_MS_MAX}")
            })?;
            Duration::from_millis(u64::from(ms))
        }
    };
    let token = match headers.get_all(TOKEN).iter().nth(1) {
        None => header_text(TOKEN)?.map_or_else(|| Ok(BTreeMap::new()), token_of)?,
        // The value may be split over several header lines.
        Some(_) => {
            let lines: Vec<&str> = headers.get_all(TOKEN).iter().map(|line| line.to_str().unwrap_or("?")).collect();
            token_of(&lines.join(","))?
        }
    };
    let consistency = match header_text(CONSISTENCY)?.map(str::trim) {
        None | Some("linearizable") => Consistency::Linearizable,
        Some("causal") => Consistency::Causal,
        Some("eventual") => Consistency::Eventual,
        Some(other) => {
            return Err(format!("invalid header {CONSISTENCY}: {other:?}; expected linearizable, causal or eventual"));
        }
    };
    Ok(RequestOptions {
        consistency,
        causal_token: token,
        hides_pages: true,
        ..RequestOptions::until(Instant::now() + timeout)
    })
}

fn token_of(text: &str) -> Result<BTreeMap<ShardId, u64>, String> {
    token::parse(text).ok_or_else(|| {
        let text: String = text.chars().take(TOKEN_CHARS_SHOWN).collect();
        format!("invalid header {TOKEN}: {text:?}; expected the token of an earlier answer, such as 1:40,2:7")
    })
}

/// Formats a causal token.
pub(crate) fn token_text(token: &BTreeMap<ShardId, u64>) -> String {
    token.iter().map(|(shard, revision)| token_part(*shard, *revision)).collect::<Vec<_>>().join(",")
}

/// Formats the part of a causal token for one shard.
pub(crate) fn token_part(shard: ShardId, revision: u64) -> String {
    format!("{}:{revision}", shard.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_encodes_any_byte() {
        assert_eq!(percent_decoded("a%2Fb%00%ff"), Ok(b"a/b\0\xff".to_vec()));
        assert_eq!(percent_decoded("a+b"), Ok(b"a+b".to_vec()));
        for bad in ["%", "%4", "%zz", "a%2"] {
            assert!(percent_decoded(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn memory_estimate_ignores_string_contents() {
        assert_eq!(estimate(b"7").bytes, 1);
        assert_eq!(estimate(br#""{[,:\"{[\\""#).bytes, 12 + 2 * TEXT_BYTES);
        assert_eq!(
            estimate(br#"{"a":[1,2]}"#).bytes,
            11 + OBJECT_BYTES + 2 * TEXT_BYTES + FIELD_BYTES + LIST_BYTES + ELEMENT_BYTES
        );
        let value = size_of::<serde_json::Value>();
        assert!(LIST_BYTES >= 4 * value && ELEMENT_BYTES >= 3 * value, "{value} bytes");
        assert!(OBJECT_BYTES >= 11 * (value + size_of::<String>()), "a B-tree node holds 11 fields");
    }

    #[test]
    fn json_decodes_utf16_and_byte_order_marks() {
        let text = "{\"a\":\"é😀\"}";
        let wide = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| -> Bytes {
            mark.iter().copied().chain(text.encode_utf16().flat_map(bytes)).collect()
        };
        for body in [
            Bytes::from([&b"\xef\xbb\xbf"[..], text.as_bytes()].concat()),
            wide(b"\xff\xfe", u16::to_le_bytes),
            wide(b"\xfe\xff", u16::to_be_bytes),
            wide(b"", u16::to_le_bytes),
            wide(b"", u16::to_be_bytes),
            text.into(),
        ] {
            assert_eq!(utf8(body), text);
        }
        for same in [&b""[..], b"7", b"\xff\xfe\x00", b"\x00\x00\x00{", b"\xff\xfe\x00\xd8"] {
            assert_eq!(utf8(Bytes::from_static(same)), same);
        }
    }

    #[test]
    fn only_integers_of_more_than_64_bits_are_too_long() {
        let of =
            |json: &'static str| estimate(json.as_bytes()).has_long_number.then(|| too_long_integer(json.as_bytes()));
        assert_eq!(of(r#"{"a":[1,123456789012345678901234567890]}"#), Some(Some("123456789012345678901234567890")));
        assert_eq!(of(r#"{"\"1":-9223372036854775809}"#), Some(Some("-9223372036854775809")));
        for fits in ["18446744073709551615", "-9223372036854775808", "0.1234567890123456789", "1234567890123456789e9"] {
            assert_eq!(of(fits), Some(None), "{fits}");
        }
        assert_eq!(of(r#"{"a":"123456789012345678901234567890"}"#), None);
    }

    #[test]
    fn unknown_query_parameter_is_refused() {
        let mut query = Query::parse("prefix=a%2F&limit=3&reverse").unwrap();
        assert_eq!(query.take("prefix").as_deref(), Some(&b"a/"[..]));
        assert_eq!(query.parsed::<u32>("limit"), Ok(Some(3)));
        assert_eq!(query.clone().finish(), Err("unknown query parameter \"reverse\"".into()));
        assert!(query.parsed::<u32>("reverse").is_err());
        assert_eq!(query.finish(), Ok(()));
        assert!(Query::parse("a=1&a=2").is_err());
        let (rest, keys) = Query::with_list("key=b&a=1&key=&key=a%00", Some("key")).unwrap();
        assert_eq!((rest.0.len(), keys), (1, vec![b"b".to_vec(), vec![], b"a\0".to_vec()]));
    }

    #[test]
    fn causal_token_round_trips() {
        let token = token_of("3:17, 4:9,3:12").unwrap();
        assert_eq!(token_text(&token), "3:17,4:9");
        for bad in ["3", "3:", "a:1", "3:1:2", "-1:2"] {
            assert!(token_of(bad).is_err(), "{bad}");
        }
    }
}
