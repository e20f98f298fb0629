"""Reads the stream of a watch, and resumes it at any address."""

import json
import math
import os
from collections import deque

from shkv._calls import PARSE_ERRORS, RefusingAddresses, backoff, error_of, transport_error
from shkv._clock import now
from shkv._cluster import ATTEMPT_S_MIN, Message
from shkv._connection import TRANSPORT_ERRORS, Connection, Timer
from shkv._errors import Error, Refused, Unavailable
from shkv._keyspace import Bounds, Keyspace
from shkv._rows import Event, field, with_query
from shkv._steps import Call, Sleep

# The server sends a line at least every 15 s.
WATCH_SILENCE_S_MAX = 35.0


class Watch:
    """The position and the connection of a watch. It ends at `until`."""

    def __init__(
        self, keyspace: Keyspace, bounds: Bounds, initial: bool, token: str | None, until: float = math.inf
    ) -> None:
        self._cluster = keyspace.cluster
        self._connection: Connection | None = None
        self._path = keyspace.path("watch")
        self._parameters: Bounds = {**bounds, "initial": "true" if initial else None}
        self._token = token
        self._until = until
        self._is_ready = False
        self._has_rows = False
        self._failures = 0
        self._refusing = RefusingAddresses(self._cluster)
        # None before the first attempt, and infinite after the first line.
        self._start_deadline: float | None = None
        self._at = 0
        self._has_lines = False
        self._lines: deque[bytearray] = deque()
        self._partial_line = bytearray()

    def close(self) -> None:
        """Closes the connection. Waits for nothing and takes no lock, because the garbage collector may call it."""
        if self._connection:
            self._connection.close()
        self._connection = None
        self._has_lines = False
        self._lines.clear()
        self._partial_line.clear()

    __del__ = close  # an asynchronous generator is not closed once its event loop is

    def next_events(self) -> Call[list[Event]]:
        """Returns at least one event, or none at the end of the watch."""
        if self._connection and self._connection.pid != os.getpid():
            self.close()
        if self._start_deadline is None:
            self._start_deadline = self._cluster.deadline()
        while now() < self._until:
            self._cluster.check_open()
            if self._connection is None:
                self._at = self._cluster.current
                target = with_query(self._path, {**self._parameters, "from": self._token})
            try:
                if self._connection is None:
                    yield from self._open(target)
                if events := self._events_of((yield from self._next_line())):
                    return events
            except (Error, *TRANSPORT_ERRORS, *PARSE_ERRORS) as failure:
                self.close()
                yield Sleep(self._pause_after(failure))
        return []

    def _seconds_left(self, seconds: float) -> float:
        return min(seconds, self._until - now())

    def _open(self, target: str) -> Call[None]:
        assert self._start_deadline is not None
        cluster = self._cluster
        share = max(min(self._start_deadline - now(), cluster.timeout) / 2, ATTEMPT_S_MIN)
        connection = self._connection = yield from cluster.connect(self._at, self._seconds_left(share))
        cluster.pool.add_stream(connection)
        yield from cluster.send(connection, Message("GET", target), None, share)
        response = yield from cluster.read_while_ready(self._at, connection.read_head, self._seconds_left(share))
        if not response.is_success:
            response.body = yield from connection.read_body(Timer(share))
            raise error_of(connection.address, response)

    def _next_line(self) -> Call[bytearray]:
        assert self._connection is not None
        while not self._lines:
            seconds = self._seconds_left(WATCH_SILENCE_S_MAX)
            chunk = yield from self._cluster.read_while_ready(self._at, self._connection.read_chunk, seconds)
            if chunk is None:
                raise Unavailable("the server has ended the watch")
            self._partial_line += chunk
            if b"\n" in chunk:
                *lines, self._partial_line = self._partial_line.split(b"\n")
                self._lines.extend(lines)
        return self._lines.popleft()

    def _events_of(self, line: bytearray) -> list[Event]:
        # Parses everything first: an invalid line must not move the position.
        event = json.loads(line)
        op = event["op"]
        token = event.get("token", None if op == "reset" else self._token)
        change = None
        if op in ("put", "delete"):
            change = Event(op, field(event, "key") or b"", field(event, "value"), event["version"], token)
        events = []
        if not self._has_lines and self._token is None and self._has_rows:
            events.append(Event("reset"))  # the connection has ended among the existing rows
            self._has_rows = False
        self._has_lines = True
        self._start_deadline = math.inf
        if self._failures:
            self._refusing = RefusingAddresses(self._cluster)
        self._failures = 0
        self._token = token
        if change:
            self._has_rows = True
            events.append(change)
        elif op == "reset":
            self._is_ready = self._has_rows = False
            events.append(Event(op))
        elif op == "ready" and not self._is_ready:
            self._is_ready = True
            events.append(Event(op, token=token))
        return events

    def _pause_after(self, failure: Exception) -> float:
        """Returns the seconds until the next connection, or raises the error that ends the watch."""
        assert self._start_deadline is not None
        address = self._cluster.addresses[self._at]
        error = failure if isinstance(failure, Error) else transport_error(address, failure, is_sent=False)
        error = self._refusing.judge(self._at, error)
        if isinstance(error, Refused):
            raise error from None
        if now() >= self._until:
            return 0
        self._cluster.fail_over(self._at)
        if now() >= self._start_deadline:
            raise Unavailable(str(error)) from None
        self._failures += 1
        return backoff(self._failures)
