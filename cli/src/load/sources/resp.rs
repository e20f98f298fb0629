//! Client for Redis and servers with the same protocol: addresses and pipelines.

#![expect(clippy::disallowed_methods, reason = "waits before a retry")]

use crate::tls_files::TlsFiles;
use bytes::{Bytes, BytesMut};
use percent_encoding::percent_decode_str;
use shkv_proto::resp::{Element, take_element, write_command};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use url::{Host, Position, Url};

/// Timeout for connecting, and for each read and write.
const TIME_MAX: Duration = Duration::from_secs(30);
/// Size of the read buffer.
const READ_BYTES: usize = 64 << 10;
/// Default port of Redis.
const PORT_DEFAULT: u16 = 6379;
/// Maximum number of retries of a command after `TRYAGAIN`.
pub const RETRIES_MAX: u32 = 20;
/// Pause before a retry.
pub const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// URL schemes of Redis addresses.
const SCHEMES: [&str; 7] = ["redis", "rediss", "valkey", "valkeys", "redis+unix", "valkey+unix", "unix"];

/// Returns whether `text` is the address of a Redis server.
pub fn is_address(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| SCHEMES.contains(&scheme))
}

/// Returns whether an address requires TLS.
pub fn uses_tls(text: &str) -> bool {
    text.starts_with("rediss:") || text.starts_with("valkeys:")
}

/// Returns an address without its credentials.
pub fn without_password(address: &str) -> String {
    let Some((scheme, rest)) = address.split_once("://").filter(|_| is_address(address)) else {
        return address.to_owned();
    };
    let without_query = |text: &str| text.split_once('?').map_or(text, |(text, _)| text).to_owned();
    match rest.rsplit_once('@') {
        // Ambiguous: the password contains the `?`, or is in the query and contains the `@`. Hide everything.
        Some((credentials, _)) if credentials.contains('?') => format!("{scheme}://…"),
        Some((_, host)) => format!("{scheme}://…@{}", without_query(host)),
        None => format!("{scheme}://{}", without_query(rest)),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedisEndpoint {
    Tcp(String, u16),
    Unix(PathBuf),
}

/// `redis://USER:PASSWORD@HOST:PORT/DATABASE` or `unix:///PATH?db=DATABASE&user=USER&pass=PASSWORD`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    pub server: RedisEndpoint,
    pub user: Option<String>,
    pub password: Option<String>,
    pub database: u32,
}

impl Address {
    /// Parses an address. [`uses_tls`] tells `rediss://` from `redis://`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let invalid = |why: &str| {
            let expected = "redis://USER:PASSWORD@HOST:6379/DATABASE";
            let encoding_hint = "with special characters of the password in percent-encoding, such as %2F for /";
            format!("invalid address: {why}; expected {expected}, {encoding_hint}")
        };
        let url = Url::parse(text).map_err(|error| invalid(&error.to_string()))?;
        let database = |text: &str| match text {
            "" => Ok(0),
            text => text.parse().map_err(|_| invalid(&format!("{text:?} is not the number of a database"))),
        };
        match url.scheme() {
            "redis" | "valkey" | "rediss" | "valkeys" if url[Position::AfterPort..].contains('@') => {
                Err(invalid("the password contains an unencoded /, ? or #"))
            }
            "redis" | "valkey" | "rediss" | "valkeys" => {
                let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
                let host = match url.host().ok_or_else(|| invalid("the host is missing"))? {
                    Host::Domain(name) => name.to_owned(),
                    Host::Ipv4(ip) => ip.to_string(),
                    Host::Ipv6(ip) => ip.to_string(),
                };
                Ok(Self {
                    server: RedisEndpoint::Tcp(host, url.port().unwrap_or(PORT_DEFAULT)),
                    user: Some(decoded(url.username())).filter(|user| !user.is_empty()),
                    password: url.password().map(decoded),
                    database: database(url.path().trim_matches('/'))?,
                })
            }
            "unix" | "redis+unix" | "valkey+unix" => {
                let parameter =
                    |name: &str| url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned());
                Ok(Self {
                    server: RedisEndpoint::Unix(url.to_file_path().map_err(|()| invalid("the path is missing"))?),
                    user: parameter("user"),
                    password: parameter("pass"),
                    database: database(&parameter("db").unwrap_or_default())?,
                })
            }
            scheme => Err(invalid(&format!("{scheme}:// is not supported"))),
        }
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A connection with pipelined commands.
pub struct RespConnection {
    stream: Box<dyn Stream>,
    input: BytesMut,
    /// The commands since the last time that all were answered.
    output: Vec<u8>,
    sent_bytes: usize,
    /// Offsets in `output` of the commands whose replies have not started.
    unanswered: VecDeque<usize>,
    /// Number of elements of the current reply that are announced, but not read.
    unread: usize,
    /// Whether `TRYAGAIN` repeats its command and all later ones, which is safe only for reads.
    pub retries: bool,
    /// The selected database.
    pub database: u32,
}

impl RespConnection {
    /// Connects, authenticates if the address has a password, and selects the database.
    ///
    /// # Errors
    /// The address is invalid, or the server cannot be reached or refuses the login.
    pub fn open(address: &str) -> Result<Self, String> {
        if uses_tls(address) {
            return Err("an import connects only without TLS; use `shkv migrate from`".into());
        }
        let address = Address::parse(address)?;
        let mut redis = Self::connect(&address.server, None)?;
        if let Some(refusal) = redis.log_in(&address)? {
            return Err(format!("Redis: {refusal}"));
        }
        if address.database > 0
            && let Some(refusal) = redis.call(&[b"SELECT", address.database.to_string().as_bytes()])?
        {
            return Err(format!("Redis: {refusal}"));
        }
        redis.database = address.database;
        Ok(redis)
    }

    /// Connects without sending a command.
    pub fn connect(server: &RedisEndpoint, tls: Option<&TlsFiles>) -> Result<Self, String> {
        let stream = match server {
            RedisEndpoint::Tcp(host, port) => connect_tcp(host, *port).and_then(|stream| match tls {
                Some(tls) => Ok(Box::new(tls.connect(host, stream)?) as Box<dyn Stream>),
                None => Ok(Box::new(stream)),
            }),
            RedisEndpoint::Unix(path) => UnixStream::connect(path).and_then(|stream| {
                stream.set_read_timeout(Some(TIME_MAX))?;
                stream.set_write_timeout(Some(TIME_MAX))?;
                Ok(Box::new(stream) as Box<dyn Stream>)
            }),
        };
        let stream = stream.map_err(|error| format!("Redis: {error}"))?;
        Ok(Self {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            sent_bytes: 0,
            unanswered: VecDeque::new(),
            unread: 0,
            retries: true,
            database: 0,
        })
    }

    /// Authenticates if the address has a password. Returns the server's refusal, if any.
    pub fn log_in(&mut self, address: &Address) -> Result<Option<String>, String> {
        let Some(password) = &address.password else { return Ok(None) };
        let user = address.user.as_ref();
        let refusal = match user.map(|user| self.call(&[b"AUTH", user.as_bytes(), password.as_bytes()])).transpose()? {
            // Redis before version 6 has no users, and accepts only a password.
            Some(refusal) if !refusal.as_ref().is_some_and(|text| text.contains("wrong number of arguments")) => {
                refusal
            }
            _ => self.call(&[b"AUTH", password.as_bytes()])?,
        };
        // A server without `AUTH` quotes its arguments.
        Ok(refusal.map(|text| text.split(", with args").next().unwrap_or_default().to_owned()))
    }

    /// Adds a command to the pipeline, which is sent before the next read.
    pub fn add(&mut self, args: &[&[u8]]) {
        if self.unanswered.is_empty() {
            self.output.clear();
            self.sent_bytes = 0;
        }
        self.unanswered.push_back(self.output.len());
        write_command(args, &mut self.output);
    }

    /// Sends an empty line, which has no reply, but counts as activity. The next read reports a failure.
    pub fn send_empty_line(&mut self) {
        let _ = self.stream.write_all(b"\r\n");
    }

    /// Reads the next element of a reply. Errors of the server are returned as an element.
    ///
    /// # Errors
    /// The connection has failed or been idle for 30 s, or the reply is malformed.
    pub fn element(&mut self) -> Result<Element, String> {
        let mut retries = 0;
        loop {
            let start = self.unanswered.front().copied().filter(|_| self.retries && self.unread == 0);
            let element = self.next_element()?;
            let is_busy = matches!(&element, Element::Error(text) if text.starts_with("TRYAGAIN"));
            let Some(start) = start.filter(|_| is_busy && retries < RETRIES_MAX) else { return Ok(element) };
            // The later commands are repeated too, because callers rely on their order.
            let later = self.unanswered.clone();
            while self.unread > 0 || !self.unanswered.is_empty() {
                self.next_element()?;
            }
            self.unanswered = later;
            self.unanswered.push_front(start);
            self.sent_bytes = start;
            retries += 1;
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Reads an element, and keeps track of the ends of replies.
    fn next_element(&mut self) -> Result<Element, String> {
        let element = self.receive()?;
        match self.unread {
            0 => _ = self.unanswered.pop_front(),
            _ => self.unread -= 1,
        }
        if let Element::Array(count) = element {
            self.unread = self.unread.saturating_add(count);
        }
        Ok(element)
    }

    fn receive(&mut self) -> Result<Element, String> {
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock => format!("Redis: no answer within {} s", TIME_MAX.as_secs()),
            _ => format!("Redis: {error}"),
        };
        if self.sent_bytes < self.output.len() {
            self.stream.write_all(&self.output[self.sent_bytes..]).map_err(failed)?;
            self.sent_bytes = self.output.len();
        }
        loop {
            if let Some(element) = take_element(&mut self.input).map_err(|error| error.to_string())? {
                return Ok(element);
            }
            let buffered = self.input.len();
            self.input.resize(buffered + READ_BYTES, 0);
            let read = self.stream.read(&mut self.input[buffered..]);
            self.input.truncate(buffered + *read.as_ref().unwrap_or(&0));
            // With a timeout, a read is interrupted when the process is stopped and continued.
            let is_interrupted = read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted);
            if !is_interrupted && read.map_err(failed)? == 0 {
                return Err("Redis: the server closed the connection".into());
            }
        }
    }

    /// Reads the header of an array, and returns its number of elements.
    ///
    /// # Errors
    /// The same as for [`RespConnection::element`], or the reply is not an array.
    pub fn array(&mut self) -> Result<usize, String> {
        match self.element()? {
            Element::Array(count) => Ok(count),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a string.
    ///
    /// # Errors
    /// The same as for [`RespConnection::element`], or the reply is not a string.
    pub fn string(&mut self) -> Result<Bytes, String> {
        match self.element()? {
            Element::Bulk(string) => Ok(string),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the elements of an array of strings.
    ///
    /// # Errors
    /// The same as for [`RespConnection::string`].
    pub fn strings(&mut self, count: usize) -> Result<Vec<Bytes>, String> {
        (0..count).map(|_| self.string()).collect()
    }

    /// Sends a command whose reply has one element. Returns the server's error, if any.
    fn call(&mut self, args: &[&[u8]]) -> Result<Option<String>, String> {
        self.add(args);
        Ok(if let Element::Error(text) = self.element()? { Some(text) } else { None })
    }
}

/// Returns the error message for an unexpected reply.
pub fn unexpected(element: &Element) -> String {
    match element {
        Element::Error(text) => format!("Redis: {text}"),
        other => format!("Redis: unexpected reply {other:?}"),
    }
}

fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for addr in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&addr, TIME_MAX) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(TIME_MAX))?;
                stream.set_write_timeout(Some(TIME_MAX))?;
                return Ok(stream);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(
        host: &str,
        port: u16,
        user: Option<&str>,
        password: Option<&str>,
        database: u32,
    ) -> Result<Address, String> {
        let server = RedisEndpoint::Tcp(host.into(), port);
        Ok(Address { server, user: user.map(Into::into), password: password.map(Into::into), database })
    }

    #[test]
    fn redis_addresses_parse_like_in_redis_cli() {
        assert_eq!(Address::parse("redis://cache"), tcp("cache", 6379, None, None, 0));
        assert_eq!(Address::parse("valkey://:a%40b+c@10.0.0.1:7000/3"), tcp("10.0.0.1", 7000, None, Some("a@b+c"), 3));
        assert_eq!(Address::parse("redis://ana:x@[::1]/"), tcp("::1", 6379, Some("ana"), Some("x"), 0));
        let unix = Address::parse("unix:///run/redis.sock?db=2&pass=x").unwrap();
        assert_eq!(unix.server, RedisEndpoint::Unix("/run/redis.sock".into()));
        assert_eq!((unix.password.as_deref(), unix.database), (Some("x"), 2));
        for bad in ["redis://:a/b@h", "redis://ana:1/b@h", "redis://h:1?b@h", "redis://h:1#b@h"] {
            let why = Address::parse(bad).unwrap_err();
            assert!(why.contains("%2F") && !why.contains("b@h"), "{bad}: {why}");
        }
        for bad in ["redis://", "redis://h/x", "redis://h:99999"] {
            assert!(Address::parse(bad).unwrap_err().contains("invalid address"), "{bad}");
        }
    }

    #[test]
    fn tryagain_repeats_the_rest_of_the_pipeline() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let mut redis = RespConnection::connect(&RedisEndpoint::Unix(path), None).unwrap();
        let mut server = listener.accept().unwrap().0;
        server.write_all(b":1\r\n-TRYAGAIN later\r\n*2\r\n*1\r\n:0\r\n:0\r\n:2\r\n:3\r\n").unwrap();
        [b"A", b"B", b"C"].into_iter().for_each(|name| redis.add(&[name]));
        assert_eq!([(); 3].map(|()| redis.element().unwrap()), [1, 2, 3].map(Element::Integer));
        drop(redis);
        assert_eq!(io::read_to_string(server).unwrap().replace(|it: char| !it.is_alphabetic(), ""), "ABCBC");
    }

    #[test]
    fn no_password_is_shown() {
        let shown = ["redis://ana:x@h:1/2", "unix:///run/r?pass=x", "redis://h", "a@b"].map(without_password);
        assert_eq!(shown, ["redis://…@h:1/2", "unix:///run/r", "redis://h", "a@b"]);
        let shown = ["redis://:x?y@h", "redis://:x@h?db=1", "unix:///run/r?pass=x@y"].map(without_password);
        assert_eq!(shown, ["redis://…", "redis://…@h", "unix://…"]);
    }
}
