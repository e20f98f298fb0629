"""The calls for the rows of a keyspace. Nothing here performs I/O."""

import contextlib
import json
import time
import warnings
from collections.abc import Iterable
from typing import TypeAlias

import httpx

from shkv._calls import Call, Cluster, Message, backoff, error_of, transport_error
from shkv._errors import Error, Refused, Unavailable
from shkv._rows import Data, Duration, Event, Json, Row, b64, escaped, field, row_of, to_bytes, ttl_text, with_query

Bounds: TypeAlias = dict[str, Data | None]

PAGE_ROWS = 1_000
SNAPSHOT_TTL_S = 600
# The server sends a line at least every 15 s.
WATCH_SILENCE_S_MAX = 35.0
WATCH_OVERRUN_S_MAX = 0.25


def bounds_of(prefix: Data | None, start: Data | None, end: Data | None) -> Bounds:
    return {"prefix": prefix, "start": start, "end": end}


def condition_of(if_absent: bool, if_version: int | None, if_value: Data | None) -> Json:
    """Returns a condition as fields of an operation. No row has version 0, so that means a missing row."""
    if if_absent + (if_version is not None) + (if_value is not None) > 1:
        raise ValueError("at most one of if_absent, if_version and if_value can be given")
    if if_absent or if_version == 0:
        return {"if_absent": True}
    if if_version is not None:
        return {"if_version": if_version}
    return {} if if_value is None else {"if_value_b64": b64(if_value)}


def headers_of(condition: Json) -> dict[str, str]:
    if "if_absent" in condition:
        return {"if-none-match": "*"}
    return {"if-match": f'"{condition["if_version"]}"'} if condition else {}


def put_op(key: Data, value: Data, ttl: Duration | None) -> Json:
    expiry = {} if ttl is None else {"ttl": ttl_text(ttl)}
    return {"op": "put", "key_b64": b64(key), "value_b64": b64(value), **expiry}


class Keyspace:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name

    def path(self, route: str) -> str:
        return f"/v1/{route}/{escaped(self.name)}"

    def _row_path(self, key: Data) -> str:
        if not to_bytes(key):
            raise Refused("the key is empty", "key_empty")  # the path would be that of all rows
        return f"{self.path('kv')}/{escaped(key)}"

    def json(self, message: Message, deadline: float | None = None) -> Call[Json]:
        response = yield from self.cluster.call(message, deadline)
        result: Json = response.json()
        return result

    def _unless_missing(self, message: Message) -> Call[httpx.Response | None]:
        try:
            return (yield from self.cluster.call(message))
        except Refused as refusal:
            if refusal.code != "not_found":
                raise
            return None

    def get(self, key: Data) -> Call[Row | None]:
        response = yield from self._unless_missing(Message("GET", self._row_path(key)))
        if response is None:
            return None
        version = response.headers["etag"].removeprefix("W/").strip('"').removesuffix("-gzip")
        return Row(to_bytes(key), response.content, int(version))

    def get_many(self, keys: Iterable[Data]) -> Call[list[Row | None]]:
        if isinstance(keys, str | bytes):
            raise TypeError("expected a list of keys, not one key")
        wanted = [to_bytes(key) for key in keys]
        if not wanted:
            return []
        result = yield from self.txn([{"op": "read", "key_b64": b64(key)} for key in set(wanted)], needs_key=False)
        rows = {row.key: row for row in map(row_of, filter(None, result["rows"]))}
        return [rows.get(key) for key in wanted]

    def txn(
        self, ops: list[Json], *, needs_key: bool = True, request_key: str | None = None, deadline: float | None = None
    ) -> Call[Json]:
        body = {"keyspace": self.name, "ops": ops}
        return self.json(Message("POST", "/v1/txn", body, None, needs_key, request_key), deadline)

    def put(self, key: Data, value: Data, ttl: Duration | None, condition: Json, request_key: str | None) -> Call[int]:
        if "if_value_b64" in condition:
            result = yield from self.txn([put_op(key, value, ttl) | condition], request_key=request_key)
            return int(max(result["revisions"].values()))  # one row has one shard
        headers = headers_of(condition) | ({} if ttl is None else {"shkv-ttl": ttl_text(ttl)})
        result = yield from self.json(Message("PUT", self._row_path(key), to_bytes(value), headers, True, request_key))
        return int(result["version"])

    def delete(self, key: Data, condition: Json, request_key: str | None) -> Call[bool]:
        if "if_value_b64" in condition:
            yield from self.txn([{"op": "delete", "key_b64": b64(key), **condition}], request_key=request_key)
            return True
        message = Message("DELETE", self._row_path(key), None, headers_of(condition), True, request_key)
        return (yield from self._unless_missing(message)) is not None

    def _change(self, key: Data, ops: list[Json], request_key: str | None = None) -> Call[int]:
        """Applies operations to a row, and returns the result of the first."""
        result = yield from self.json(Message("POST", self._row_path(key), {"ops": ops}, None, True, request_key))
        return int(result["results"][0])

    def add(self, key: Data, by: int, ttl: Duration | None, request_key: str | None) -> Call[int]:
        expiry: list[Json] = [] if ttl is None else [{"op": "expire", "ttl": ttl_text(ttl), "only": "unset"}]
        return self._change(key, [{"op": "add", "by": by}, *expiry], request_key)

    def append(self, key: Data, value: Data, request_key: str | None) -> Call[int]:
        return self._change(key, [{"op": "append", "value_b64": b64(value)}], request_key)

    def expire(self, key: Data, ttl: Duration | None) -> Call[bool]:
        op = {"op": "persist"} if ttl is None else {"op": "expire", "ttl": ttl_text(ttl)}
        return (yield from self._change(key, [op])) == 1

    def count(self, bounds: Bounds) -> Call[int]:
        result = yield from self.json(Message("GET", with_query(self.path("count"), bounds), is_slow=True))
        return int(result["count"])

    def list_page(self, parameters: Bounds) -> Call[Json]:
        return self.json(Message("GET", with_query(self.path("kv"), parameters)))


class Scan:
    """The pages of a range. A range of more than one page is read from a snapshot."""

    def __init__(self, keyspace: Keyspace, bounds: Bounds, reverse: bool, limit: int | None) -> None:
        self._keyspace = keyspace
        self._parameters: Bounds = {**bounds, "reverse": "true" if reverse else None}
        self._rows_left = limit
        self._is_started = False
        self._snapshot_path: str | None = None
        self._renewed_at = 0.0
        self.is_complete = limit == 0

    def next_page(self) -> Call[list[Row]]:
        self._parameters["limit"] = str(min(PAGE_ROWS, self._rows_left or PAGE_ROWS))
        if self._snapshot_path and time.monotonic() - self._renewed_at > SNAPSHOT_TTL_S / 100:
            self._renewed_at = time.monotonic()
            yield from self._keyspace.json(Message("PUT", f"{self._snapshot_path}?ttl_ms={SNAPSHOT_TTL_S * 1000}"))
        page = yield from self._keyspace.list_page(self._parameters)
        if not self._is_started and not self._is_last(page) and (yield from self._take_snapshot()):
            page = yield from self._keyspace.list_page(self._parameters)
        self._is_started = True
        self.is_complete = self._is_last(page)
        self._parameters["cursor"] = page["cursor"]
        if self._rows_left is not None:
            self._rows_left -= len(page["rows"])
        return [row_of(row) for row in page["rows"]]

    def _is_last(self, page: Json) -> bool:
        return page["cursor"] is None or len(page["rows"]) == self._rows_left

    def _take_snapshot(self) -> Call[bool]:
        body = {"keyspaces": [self._keyspace.name], "ttl_ms": SNAPSHOT_TTL_S * 1000}
        self._renewed_at = time.monotonic()
        try:
            snapshot = yield from self._keyspace.json(Message("POST", "/v1/snapshots", body))
        except Refused as refusal:
            if refusal.code not in ("unsupported", "no_route"):
                raise
            warnings.warn(f"the pages of this scan are read at different times: {refusal}", stacklevel=1)
            return False
        self._parameters["snapshot"] = snapshot["id"]
        self._snapshot_path = f"/v1/snapshots/{escaped(snapshot['id'])}"
        return True

    def close(self) -> Call[None]:
        if self._snapshot_path:
            with contextlib.suppress(Error):  # the snapshot expires by itself
                yield from self._keyspace.json(Message("DELETE", self._snapshot_path))


class Watch:
    """The position of a watch, from which it reconnects. It ends at `until`, a time of `time.monotonic`."""

    def __init__(
        self, keyspace: Keyspace, bounds: Bounds, initial: bool, token: str | None, until: float | None = None
    ) -> None:
        self._keyspace = keyspace
        self._parameters: Bounds = {**bounds, "initial": "true" if initial else None}
        self._token = token
        self._until = until
        self._is_ready = False
        self._has_rows = False
        self._is_connected = False
        self._has_started = False
        self._failures = 0
        self._start_deadline = keyspace.cluster.deadline()

    def is_over(self) -> bool:
        return self._until is not None and time.monotonic() >= self._until

    def request(self) -> httpx.Request:
        seconds = WATCH_SILENCE_S_MAX
        if self._until is not None:
            seconds = min(seconds, max(self._until - time.monotonic(), 0.001))
        self._is_connected = False
        target = with_query(self._keyspace.path("watch"), {**self._parameters, "from": self._token})
        return self._keyspace.cluster.request(Message("GET", target), seconds)

    def needs_shorter_timeout(self, request: httpx.Request) -> bool:
        """Returns whether the next read of this request could wait far beyond the end of the watch."""
        read_timeout: float = request.extensions["timeout"]["read"]
        return self._until is not None and time.monotonic() + read_timeout > self._until + WATCH_OVERRUN_S_MAX

    def events_of(self, line: bytes) -> list[Event]:
        event = json.loads(line)
        events = []
        if not self._is_connected and self._token is None and self._has_rows:
            events.append(Event("reset"))  # the connection has ended among the existing rows
            self._has_rows = False
        self._is_connected = self._has_started = True
        self._failures = 0
        op = event["op"]
        self._token = event.get("token", None if op == "reset" else self._token)
        if op in ("put", "delete"):
            self._has_rows = True
            events.append(Event(op, field(event, "key") or b"", field(event, "value"), event["version"], self._token))
        elif op == "reset":
            self._is_ready = self._has_rows = False
            events.append(Event(op))
        elif op == "ready" and not self._is_ready:
            self._is_ready = True
            events.append(Event(op, token=self._token))
        return events

    def pause_after(self, request: httpx.Request, end: httpx.Response | httpx.RequestError) -> float:
        """Returns the seconds until the next connection, or raises the error that ends the watch."""
        error: Error = Unavailable("the server has ended the watch")
        if isinstance(end, httpx.RequestError):
            error = transport_error(request, end)
        elif not end.is_success:
            error = error_of(end)
        if isinstance(error, Refused):
            raise error
        if self.is_over():
            return 0
        if not self._has_started and time.monotonic() >= self._start_deadline:
            raise Unavailable(str(error))
        self._keyspace.cluster.fail_over(request)
        self._failures += 1
        return backoff(self._failures)


class Lines:
    """Splits a stream at line feeds. The function of httpx also splits at characters that a row may contain."""

    def __init__(self) -> None:
        self._partial = bytearray()

    def add(self, chunk: bytes) -> list[bytes]:
        self._partial += chunk
        if b"\n" not in chunk:
            return []
        *lines, self._partial = self._partial.split(b"\n")
        return [bytes(line) for line in lines]
