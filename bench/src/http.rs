//! A minimal HTTP/1.1 client for benchmarks: a persistent connection with one request in flight, and bodies with a length or in chunks
//! (RFC 9112).

use crate::store;
use anyhow::{Context, bail, ensure};
use bytes::{Buf, Bytes, BytesMut};
use serde_json::Value;
use shkv_client::AccessToken;
use std::io::Write;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Maximum size of a response's head.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a response's body.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Buffer space that is reserved for each read.
const READ_BYTES: usize = 16 << 10;

/// A persistent connection to a server. It is opened again after an error, and after a response with `Connection: close`.
#[derive(Debug)]
pub struct HttpConnection {
    addr: String,
    /// Access token that is sent with each request.
    pub token: Option<AccessToken>,
    stream: Option<TcpStream>,
    output: Vec<u8>,
    input: BytesMut,
}

/// A response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: Bytes,
}

impl Response {
    /// Returns whether the status is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Parses the body as JSON if the status is 2xx.
    ///
    /// # Errors
    /// When the status is not 2xx, or the body is not JSON. The error contains the start of the body.
    pub fn json(&self) -> anyhow::Result<Value> {
        let body_start = || String::from_utf8_lossy(&self.body[..self.body.len().min(300)]).into_owned();
        ensure!(self.is_success(), "status {}: {}", self.status, body_start());
        serde_json::from_slice(&self.body).with_context(|| format!("not JSON: {}", body_start()))
    }
}

/// The status of a response, and how its body is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ResponseHead {
    status: u16,
    length: usize,
    is_chunked: bool,
    closes: bool,
}

impl HttpConnection {
    /// Creates a connection to a cluster, which is opened by the first request. Uses the token of [`store::access_token`].
    pub fn new(addr: &str) -> Self {
        let (token, stream) = (store::access_token(), None);
        Self { addr: addr.to_owned(), token, stream, output: Vec::new(), input: BytesMut::new() }
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// When the server cannot be reached, closes the connection early, or sends an invalid response.
    pub async fn request(
        &mut self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &[u8],
    ) -> anyhow::Result<Response> {
        self.output.clear();
        write!(self.output, "{method} {path} HTTP/1.1\r\nHost: {}\r\n", self.addr)?;
        if let Some(token) = &self.token {
            write!(self.output, "Authorization: Bearer {}\r\n", token.as_text())?;
        }
        if !body.is_empty() {
            write!(self.output, "Content-Type: {content_type}\r\n")?;
        }
        if !body.is_empty() || method != "GET" {
            write!(self.output, "Content-Length: {}\r\n", body.len())?;
        }
        self.output.extend_from_slice(b"\r\n");
        self.output.extend_from_slice(body);
        let response = self.exchange().await;
        if response.is_err() {
            self.stream = None;
        }
        response.with_context(|| format!("{method} {path} at {}", self.addr))
    }

    /// Like [`Self::request`], with JSON bodies in both directions.
    ///
    /// # Errors
    /// The same as [`Self::request`] and [`Response::json`].
    pub async fn json(&mut self, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
        let body = if body.is_null() { Vec::new() } else { serde_json::to_vec(body)? };
        let response = self.request(method, path, "application/json", &body).await?;
        response.json().with_context(|| format!("{method} {path} at {}", self.addr))
    }

    async fn exchange(&mut self) -> anyhow::Result<Response> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                self.input.clear();
                let stream = TcpStream::connect(&self.addr).await.context("connecting")?;
                stream.set_nodelay(true)?;
                stream
            }
        };
        stream.write_all(&self.output).await?;
        let head = loop {
            match take_head(&mut self.input)? {
                Some(head) if head.status >= 200 => break head,
                Some(_) => {} // an interim response
                None => read_more(&mut stream, &mut self.input).await?,
            }
        };
        let body = if head.is_chunked {
            let mut body = BytesMut::new();
            while !take_chunk(&mut self.input, &mut body)? {
                read_more(&mut stream, &mut self.input).await?;
            }
            body.freeze()
        } else {
            while self.input.len() < head.length {
                read_more(&mut stream, &mut self.input).await?;
            }
            self.input.split_to(head.length).freeze()
        };
        self.stream = (!head.closes).then_some(stream);
        Ok(Response { status: head.status, body })
    }
}

async fn read_more(stream: &mut TcpStream, input: &mut BytesMut) -> anyhow::Result<()> {
    input.reserve(READ_BYTES);
    ensure!(stream.read_buf(input).await? > 0, "the server closed the connection");
    Ok(())
}

fn line_end(bytes: &[u8]) -> Option<usize> {
    bytes.windows(2).position(|pair| pair == b"\r\n")
}

/// Removes a complete head from the front of `input`. Returns `None` if the head is still incomplete.
fn take_head(input: &mut BytesMut) -> anyhow::Result<Option<ResponseHead>> {
    let Some(end) = input.windows(4).position(|four| four == b"\r\n\r\n") else {
        ensure!(input.len() <= HEAD_BYTES_MAX, "the head of the answer is too long");
        return Ok(None);
    };
    let bytes = input.split_to(end + 4);
    let text = std::str::from_utf8(&bytes[..end]).context("the head of the response is not UTF-8")?;
    let mut lines = text.split("\r\n");
    let status = lines.next().and_then(|line| line.strip_prefix("HTTP/1.")?.get(2..5)?.parse().ok());
    let status = status.context("the answer is not HTTP/1")?;
    let mut head = ResponseHead { status, length: 0, is_chunked: false, closes: false };
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        match name.to_ascii_lowercase().as_str() {
            "content-length" => head.length = value.parse().context("Content-Length is not a number")?,
            "transfer-encoding" => head.is_chunked = value.eq_ignore_ascii_case("chunked"),
            "connection" => head.closes = value.eq_ignore_ascii_case("close"),
            _ => {}
        }
    }
    ensure!(head.length <= BODY_BYTES_MAX, "a body of {} bytes", head.length);
    Ok(Some(head))
}

/// Moves complete chunks from the front of `input` to `body`. Returns whether the final chunk was reached.
fn take_chunk(input: &mut BytesMut, body: &mut BytesMut) -> anyhow::Result<bool> {
    while let Some(end) = line_end(input) {
        let size = std::str::from_utf8(&input[..end]).ok().and_then(|line| line.split(';').next());
        let Some(size) = size.and_then(|text| usize::from_str_radix(text.trim(), 16).ok()) else {
            bail!("a chunk without a size");
        };
        ensure!(size <= BODY_BYTES_MAX - body.len().min(BODY_BYTES_MAX), "a body of too many bytes");
        if input.len() < end + 2 + size + 2 {
            return Ok(false);
        }
        input.advance(end + 2);
        body.extend_from_slice(&input[..size]);
        ensure!(input[size..size + 2] == *b"\r\n", "a chunk that does not end where it should");
        input.advance(size + 2);
        if size == 0 {
            return Ok(true);
        }
    }
    ensure!(input.len() <= HEAD_BYTES_MAX, "the size line of a chunk is too long");
    Ok(false)
}

/// A mock server for tests.
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "serves")]
pub(super) mod fake {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Returns the status and the body of the response to a method, a path and a body.
    pub type Handler = dyn Fn(&str, &str, &[u8]) -> (u16, Vec<u8>) + Send + Sync;

    /// Starts the server. Returns its address, and a counter of its connections.
    pub async fn serve(handler: Arc<Handler>) -> (String, Arc<AtomicU64>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (addr, count) = (listener.local_addr().unwrap().to_string(), Arc::new(AtomicU64::new(0)));
        let counted = count.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::Relaxed);
                let handler = handler.clone();
                tokio::spawn(async move {
                    let mut input = BytesMut::new();
                    loop {
                        while let Some((method, path, body)) = request(&mut input) {
                            let (status, body) = handler(&method, &path, &body);
                            // Bodies with an odd length are sent in chunks, so that both forms are tested.
                            let chunked = body.len() % 2 == 1;
                            let mut output = format!("HTTP/1.1 {status} X\r\n").into_bytes();
                            if chunked {
                                write!(output, "transfer-encoding: chunked\r\n\r\n{:x}\r\n", body.len()).unwrap();
                                output.extend_from_slice(&body);
                                output.extend_from_slice(b"\r\n0\r\n\r\n");
                            } else {
                                write!(output, "Content-Length: {}\r\n\r\n", body.len()).unwrap();
                                output.extend_from_slice(&body);
                            }
                            stream.write_all(&output).await.unwrap();
                        }
                        if !stream.read_buf(&mut input).await.is_ok_and(|read| read > 0) {
                            return;
                        }
                    }
                });
            }
        });
        (addr, count)
    }

    fn request(input: &mut BytesMut) -> Option<(String, String, Vec<u8>)> {
        let end = input.windows(4).position(|four| four == b"\r\n\r\n")?;
        let head = String::from_utf8(input[..end].to_vec()).unwrap();
        let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()).unwrap_or(0);
        if input.len() < end + 4 + length {
            return None;
        }
        let mut words = head.split(' ');
        let (method, path) = (words.next().unwrap().to_owned(), words.next().unwrap().to_owned());
        input.advance(end + 4);
        Some((method, path, input.split_to(length).to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    #[tokio::test]
    async fn connection_is_reused_for_all_requests() {
        let echo = |method: &str, path: &str, body: &[u8]| {
            let status = if path == "/gone" { 404 } else { 200 };
            (status, json!([method, path, String::from_utf8_lossy(body)]).to_string().into_bytes())
        };
        let (addr, connections) = fake::serve(Arc::new(echo)).await;
        let mut connection = HttpConnection::new(&addr);
        for path in ["/a", "/ab", "/abc"] {
            let response = connection.json("POST", path, &json!({"n": 1})).await.unwrap();
            assert_eq!(response, json!(["POST", path, "{\"n\":1}"]));
        }
        assert_eq!(connection.json("GET", "/b", &Value::Null).await.unwrap(), json!(["GET", "/b", ""]));
        let error = connection.json("GET", "/gone", &Value::Null).await.unwrap_err();
        assert!(format!("{error:#}").contains("status 404"), "{error:#}");
        assert_eq!(connections.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn incomplete_response_is_not_consumed() {
        let all = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n3;x=1\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
        let (mut input, mut body, mut head, mut ends) = (BytesMut::new(), BytesMut::new(), None, 0);
        for byte in all {
            input.extend_from_slice(&[*byte]);
            if head.is_none() {
                head = take_head(&mut input).unwrap();
            } else if take_chunk(&mut input, &mut body).unwrap() {
                ends += 1;
            }
        }
        assert_eq!(head, Some(ResponseHead { status: 200, length: 0, is_chunked: true, closes: true }));
        assert_eq!((&body[..], ends, input.len()), (&b"abcde"[..], 1, 0));
    }

    #[test]
    fn invalid_responses_are_refused() {
        for bad in [
            &b"+OK\r\n\r\n"[..],
            b"HTTP/1.1 abc\r\n\r\n",
            b"HTTP/1.1 200\r\nContent-Length: x\r\n\r\n",
            b"HTTP/1.1 200 a\r\nContent-Length: 99999999999\r\n\r\n",
        ] {
            assert!(take_head(&mut BytesMut::from(bad)).is_err(), "{bad:?}");
        }
        assert!(take_head(&mut BytesMut::from(&[b'a'; HEAD_BYTES_MAX + 1][..])).is_err());
        for bad in [&b"zz\r\n"[..], b"1\r\nabc\r\n", b"ffffffff\r\n"] {
            assert!(take_chunk(&mut BytesMut::from(bad), &mut BytesMut::new()).is_err(), "{bad:?}");
        }
    }
}
