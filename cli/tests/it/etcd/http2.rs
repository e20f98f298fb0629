//! What gRPC's libraries send and h2 alone would refuse, with a client that writes its own frames.

use super::*;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
/// Also the flag that acknowledges settings and pings.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED_WITH_PRIORITY: u8 = 0x28;

/// Returns a string of HPACK, or a short field of protocol buffers without its tag.
fn with_length(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&[u8::try_from(bytes.as_ref().len()).unwrap()], bytes.as_ref()].concat()
}

/// Returns a message with the prefix of gRPC.
fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Returns the header block of a call. `authority` is an encoded field.
fn header_block(authority: &[u8], method: &str) -> Vec<u8> {
    let path = with_length(format!("/etcdserverpb.{method}"));
    [b"\x83\x86", authority, b"\x04", &path, b"\x0f\x10", &with_length("application/grpc")].concat()
}

struct Connection {
    socket: TcpStream,
    next_stream: u32,
}

impl Connection {
    /// Connects, and exchanges the settings. The client's windows are 1 GiB.
    fn open(addr: &str) -> Self {
        let mut socket = TcpStream::connect(addr).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        let mut connection = Self { socket, next_stream: 1 };
        connection.send(SETTINGS, 0, 0, b"\0\x04\x40\0\0\0");
        connection.send(WINDOW_UPDATE, 0, 0, b"\x40\0\0\0");
        while connection.receive().0 != WINDOW_UPDATE {}
        connection.send(SETTINGS, END_STREAM, 0, b"");
        connection
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        self.socket.write_all(&[&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()).unwrap();
    }

    /// Returns the kind and the payload of the next frame, which must not be an error. A graceful shutdown is none.
    fn receive(&mut self) -> (u8, Vec<u8>) {
        let mut head = [0; 9];
        self.socket.read_exact(&mut head).unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        self.socket.read_exact(&mut payload).unwrap();
        let is_error = head[3] == RST_STREAM || (head[3] == GOAWAY && payload[4..8] != [0; 4]);
        assert!(!is_error, "{head:?} {}", payload.escape_ascii());
        (head[3], payload)
    }

    /// Starts a call, with a header block in several frames.
    fn start(&mut self, authority: &[u8], method: &str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let block = header_block(authority, method);
        let (first, rest) = block.split_at(4);
        self.send(HEADERS, PADDED_WITH_PRIORITY, stream, &[b"\x02\0\0\0\0\x10", first, b"\0\0"].concat());
        self.send(CONTINUATION, END_HEADERS, stream, rest);
        stream
    }

    /// Returns the addresses that `MemberList` has for the only member.
    fn listed(&mut self, authority: &[u8]) -> Vec<String> {
        let stream = self.start(authority, "Cluster/MemberList");
        self.send(DATA, END_STREAM, stream, &framed(b""));
        let (_, response) = std::iter::repeat_with(|| self.receive()).find(|(kind, _)| *kind == DATA).unwrap();
        // The URLs for clients are the field 4.
        let starts =
            (0..response.len() - 9).filter(|at| response[*at] == 0x22 && response[at + 2..].starts_with(b"http://"));
        starts
            .map(|at| String::from_utf8_lossy(&response[at + 9..at + 2 + usize::from(response[at + 1])]).into())
            .collect()
    }
}

#[test]
fn any_authority_is_served_but_only_an_address_is_listed() {
    let (_data, _cluster, etcd) = start(&[]);
    let mut connection = Connection::open(&etcd.addr);
    let own = [&etcd.addr[..]];
    for authority in ["", "#initially=[http://a:1]", "a:1,b:2", "a%3A1", "/run/etcd.sock", "localhost", "\0a", "é"] {
        assert_eq!(connection.listed(&[&b"\x41"[..], &with_length(authority)].concat()), own, "{authority}");
        assert_eq!(connection.listed(b"\xbe"), own, "{authority} from the dynamic table");
    }
    assert_eq!(connection.listed(b""), own);
    assert_eq!(connection.listed(b"\x81"), own);

    // In Huffman codes: `proxy:2379`, and then `:authority` with `#initially=[a:1;b:2]`.
    let with_proxy = ["proxy:2379", &etcd.addr];
    assert_eq!(connection.listed(b"\x41\x88\xae\xc3\xf9\xf5\x70\x4c\xba\xff"), with_proxy);
    let name = b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
    let value = b"\x92\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x8e\xe0\x7e\xe3\xb8\x2f\xfe\x7f";
    assert_eq!(connection.listed(&[&name[..], value].concat()), own);
    assert_eq!(connection.listed(b"\xbf"), with_proxy);
}

#[test]
fn burst_of_small_requests_is_answered() {
    const COUNT: usize = 100_000;
    const WATCHERS: usize = 40;
    let (_data, _cluster, etcd) = start(&[]);
    etcd.put("key", "");
    let mut connection = Connection::open(&etcd.addr);
    // Without a window for its responses, the call stops reading after a few requests.
    connection.send(SETTINGS, 0, 0, b"\0\x04\0\0\0\0");
    let stream = connection.start(b"", "Watch/Watch");
    let create = framed(b"\x0a\x03\x0a\x01k");
    (0..WATCHERS / 2).for_each(|_| connection.send(DATA, 0, stream, &create));
    // Cancellations of a missing watcher have no response, so the test is quick. They fit into the stream's window.
    let cancel = framed(b"\x12\x02\x08\x07");
    let frame = [&[0, 0, cancel.len() as u8, DATA, 0][..], &stream.to_be_bytes(), &cancel].concat();
    connection.socket.write_all(&frame.repeat(COUNT)).unwrap();
    // The last requests are too few to fill a frame.
    (0..WATCHERS / 2).for_each(|_| connection.send(DATA, 0, stream, &create));
    connection.send(PING, 0, 0, &[0; 8]);
    while connection.receive().0 != PING {}

    connection.send(WINDOW_UPDATE, 0, stream, b"\x40\0\0\0");
    let mut responses = Vec::new();
    let mut count = 0;
    while count < WATCHERS {
        let (kind, payload) = connection.receive();
        responses.extend(payload.into_iter().filter(|_| kind == DATA));
        while let Some(end) =
            responses.get(4).map(|length| 5 + usize::from(*length)).filter(|end| *end <= responses.len())
        {
            responses.drain(..end);
            count += 1;
        }
    }
}

#[test]
fn call_that_crosses_a_stop_ends_no_earlier_one() {
    let (_data, cluster, etcd) = start(&[]);
    etcd.put("key", "");
    let mut connection = Connection::open(&etcd.addr);
    let earlier = connection.start(b"", "Cluster/MemberList");
    connection.send(PING, 0, 0, &[0; 8]);
    while connection.receive().0 != PING {}

    shkv_tests::signal(cluster.pid(), "TERM");
    while connection.receive().0 != GOAWAY {}
    let (_, ping) = std::iter::repeat_with(|| connection.receive()).find(|(kind, _)| *kind == PING).unwrap();
    // gRPC's C library writes the acknowledgement before the calls that it has queued.
    connection.send(PING, END_STREAM, 0, &ping);
    let late = connection.start(b"", "Cluster/MemberList");
    connection.send(WINDOW_UPDATE, 0, late, b"\0\0\0\x05");
    connection.send(DATA, END_STREAM, late, &framed(b""));
    connection.send(DATA, END_STREAM, earlier, &framed(b""));
    while connection.receive().0 != HEADERS {}
}

#[test]
fn unread_calls_end_without_their_connection() {
    const UNREAD: usize = 60;
    let (_data, _cluster, etcd) = start(&["--balancer-memory-bytes", "416MiB"]);
    let first = etcd.put("first", "");
    let mut connection = Connection::open(&etcd.addr);
    connection.send(SETTINGS, 0, 0, b"\0\x04\0\0\0\0"); // no call has a window for its responses
    let mut watch = |key: &str| {
        let stream = connection.start(b"", "Watch/Watch");
        let create = [&b"\x0a"[..], &with_length(key), &[0x18, first as u8]].concat();
        connection.send(DATA, 0, stream, &framed(&[&b"\x0a"[..], &with_length(create)].concat()));
        stream
    };
    let keys = Vec::from_iter((0..UNREAD).map(|number| format!("unread/{number}")));
    let unread = Vec::from_iter(keys.iter().map(|key| watch(key)));
    let read = watch("read");

    // These events exceed the memory, so the last puts succeed only after some calls have ended.
    for key in &keys {
        let put = put_op(key, vec![b'v'; 1 << 20])["request_put"].take();
        wait_for_blocking("a put finds memory", || etcd.try_call("kv/put", &put), |it| it.get("error").is_none());
    }
    etcd.put("read", "awaited");
    connection.send(WINDOW_UPDATE, 0, read, b"\x40\0\0\0");
    while !connection.receive().1.windows(7).any(|bytes| bytes == b"awaited") {}
    unread.into_iter().for_each(|stream| connection.send(WINDOW_UPDATE, 0, stream, b"\x40\0\0\0"));
    while connection.receive().0 != HEADERS {} // the trailers of a call that has ended
}
