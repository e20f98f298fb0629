"""One HTTP/1.1 connection: h11 on a non-blocking socket.

A connection belongs to no thread and no event loop, and closing it only closes a file descriptor. So a cancellation, a
finaliser or the child of a fork can drop it without any effect on others.
"""

import contextlib
import os
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import h11

from shkv._address import Address
from shkv._clock import now
from shkv._steps import Call, Poll, Resolve, SocketAddresses, T

CONNECT_S_MAX = 2.0
READ_BYTES_MAX = 1 << 16
# A transfer that is slower than this counts as hung.
BYTES_PER_S_MIN = 16 << 10
TRANSPORT_ERRORS = (OSError, h11.RemoteProtocolError)


class Timer:
    """Ends an attempt after `seconds`. Transferred bytes extend it, so that large values pass slow links."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._end = now() + seconds

    def extend(self, byte_count: int) -> None:
        self._end = min(self._end + byte_count / BYTES_PER_S_MIN, now() + self._seconds)

    def seconds_left(self) -> float:
        return max(self._end - now(), 0)

    def check(self) -> None:
        if now() >= self._end:
            raise TimeoutError("timed out")


@dataclass(slots=True)
class Response:
    status: int
    headers: dict[bytes, bytes]
    body: bytes = b""

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300


class Connection:
    """A read that has raised `TimeoutError` can be repeated. After any other error, close the connection."""

    def __init__(self, address: Address, connected: socket.socket) -> None:
        self.address = address
        self.pid = os.getpid()
        self._socket = connected
        self._http = h11.Connection(h11.CLIENT)

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """Ends the read of another thread or task, which then closes the connection."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # an SSLSocket would also drop its TLS state

    def prepare_reuse(self) -> bool:
        """Returns whether the response is complete, and the connection can send another request."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return not self._http.trailing_data[0]

    def is_open(self) -> bool:
        """Checks an idle connection, on which nothing must have arrived."""
        try:
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def send(self, request: h11.Request, body: bytes, timer: Timer) -> Call[None]:
        events = (request, h11.Data(body), h11.EndOfMessage())
        rest = memoryview(b"".join(self._http.send(event) or b"" for event in events))
        # A server that refuses a large body closes the connection, but its response may have arrived.
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            while rest:
                sent = yield from _when_ready(self._socket, timer, True, self._socket.send, rest)
                timer.extend(sent)
                rest = rest[sent:]

    def read_head(self, timer: Timer) -> Call[Response]:
        while not isinstance(event := (yield from self._next_event(timer)), h11.Response):
            pass  # an informational response
        return Response(event.status_code, dict(event.headers))

    def read_chunk(self, timer: Timer) -> Call[bytes | None]:
        """Returns the next part of the body, or None at its end."""
        event = yield from self._next_event(timer)
        return bytes(event.data) if isinstance(event, h11.Data) else None

    def read_body(self, timer: Timer) -> Call[bytes]:
        chunks = []
        while (chunk := (yield from self.read_chunk(timer))) is not None:
            chunks.append(chunk)
        return b"".join(chunks)

    def _next_event(self, timer: Timer) -> Call[object]:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            # Polls first, so that a fast stream lets other tasks run. A read takes a whole TLS record, so none waits.
            yield Poll(self._socket.fileno(), False, timer.seconds_left())
            data = yield from _when_ready(self._socket, timer, False, self._socket.recv, READ_BYTES_MAX)
            if not data and self._http.their_state is h11.SEND_RESPONSE:
                raise ConnectionError("the connection was closed without a response")
            timer.extend(len(data))
            self._http.receive_data(data)
        return event


def connect(address: Address, tls: ssl.SSLContext | None, seconds: float) -> Call[Connection]:
    timer = Timer(seconds)
    candidates = yield Resolve(address.host, address.port, seconds)
    stream = yield from _connect_any(candidates, min(timer.seconds_left(), CONNECT_S_MAX))
    try:
        if address.is_tls:
            assert tls is not None
            stream = tls.wrap_socket(stream, server_hostname=address.host, do_handshake_on_connect=False)
            timer = Timer(min(timer.seconds_left(), CONNECT_S_MAX))
            yield from _when_ready(stream, timer, False, stream.do_handshake)
    except BaseException:
        stream.close()
        raise
    return Connection(address, stream)


def _connect_any(candidates: SocketAddresses, seconds: float) -> Call[socket.socket]:
    """Connects to the first IP address of a host that accepts."""
    share = seconds / len(candidates)
    for candidate in candidates[:-1]:
        with contextlib.suppress(OSError):
            return (yield from _connect_tcp(candidate, Timer(share)))
    return (yield from _connect_tcp(candidates[-1], Timer(share)))


def _connect_tcp(candidate: tuple[Any, ...], timer: Timer) -> Call[socket.socket]:
    family, kind, protocol, _, target = candidate
    with contextlib.ExitStack() as on_error:
        stream = on_error.enter_context(socket.socket(family, kind, protocol))
        stream.setblocking(False)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(BlockingIOError):
            stream.connect(target)
        while not _is_connected(stream):
            timer.check()
            yield Poll(stream.fileno(), True, timer.seconds_left())
        on_error.pop_all()
    return stream


def _is_connected(stream: socket.socket) -> bool:
    if code := stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))
    try:
        stream.getpeername()
    except OSError:
        return False
    return True


def _when_ready(
    stream: socket.socket, timer: Timer, is_write: bool, operation: Callable[..., T], *arguments: object
) -> Call[T]:
    """Repeats an operation until it does not block. Data that arrived while the process was busy is no timeout."""
    while True:
        try:
            return operation(*arguments)
        except BlockingIOError:
            needs_write = is_write
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as wanted:
            needs_write = isinstance(wanted, ssl.SSLWantWriteError)
        timer.check()
        yield Poll(stream.fileno(), needs_write, timer.seconds_left())
