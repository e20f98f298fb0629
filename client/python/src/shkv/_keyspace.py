"""The calls for the rows of a keyspace."""

import base64
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

from shkv._calls import Request
from shkv._cluster import Cluster, Message
from shkv._conditions import headers_of
from shkv._connection import Response
from shkv._errors import Error, Refused, UnknownOutcome
from shkv._rows import Data, Duration, Json, Row, b64, escaped, row_of, to_bytes, ttl_text, with_query
from shkv._steps import Call, T

Bounds: TypeAlias = dict[str, Data | None]
# A union, because the key of a Mapping is invariant.
Rows: TypeAlias = Mapping[str, Data] | Mapping[bytes, Data] | Mapping[Data, Data] | Iterable[tuple[Data, Data]]

# Proxies commonly refuse URLs of more than 8 KiB.
QUERY_BYTES_MAX = 6_000
# What proxies change or refuse in a path, also if it is escaped: empty segments, those that end with a dot, characters
# with a meaning in URLs, and bytes that are not UTF-8. Other keys stay readable, for the logs and rules of a proxy.
TIDIED_BY_PROXIES = re.compile(r"(^|[/.])(/|$)|[\x00-\x20\x7f%+;?#\\\ufffd]")


def bounds_of(prefix: Data | None, start: Data | None, end: Data | None) -> Bounds:
    return {"prefix": prefix, "start": start, "end": end}


def put_op(key: Data, value: Data, ttl: Duration | None) -> Json:
    expiry = {} if ttl is None else {"ttl": ttl_text(ttl)}
    return {"op": "put", "key_b64": b64(key), "value_b64": b64(value), **expiry}


def json_request(cluster: Cluster, message: Message, parse: Callable[[Json], T]) -> Request[T]:
    return Request(cluster, message, lambda response: parse(json.loads(response.body)))


@dataclass(frozen=True, slots=True)
class Page:
    rows: list[Row]
    cursor: str | None
    # With `check`, the text with which a transaction checks these rows.
    range: str | None


@dataclass(frozen=True, slots=True)
class Committed:
    rows: list[Row]
    # For a write of one row, its version.
    revision: int


class Keyspace:
    """A keyspace by its name. With the id of a snapshot, its reads use that snapshot."""

    def __init__(self, cluster: Cluster, name: str, snapshot: str | None = None) -> None:
        self.cluster = cluster
        self.name = to_bytes(name).decode()
        self.snapshot = snapshot

    def path(self, route: str) -> str:
        return f"/v1/{route}/{escaped(self.name)}"

    def _for_row(self, key: Data, message: Message) -> Message:
        """Puts the path of a row before the target of a message."""
        wanted = to_bytes(key)
        if not wanted:
            raise Refused("the key is empty", "key_empty")  # the path would be that of all rows
        plain = f"{self.path('kv')}/{escaped(key)}{message.target}"
        if len(plain) <= QUERY_BYTES_MAX and not TIDIED_BY_PROXIES.search(wanted.decode(errors="replace")):
            return replace(message, target=plain)
        encoded = base64.urlsafe_b64encode(wanted).decode().rstrip("=")
        return replace(message, target=f"{self.path('kv64')}/{encoded}{message.target}", older_target=plain)

    def _read(self, path: str, parameters: Bounds, *, is_slow: bool = False) -> Message:
        return Message("GET", with_query(path, {**parameters, "snapshot": self.snapshot}), is_slow=is_slow)

    def _json(self, message: Message, parse: Callable[[Json], T]) -> Call[T]:
        return json_request(self.cluster, message, parse).send()

    def get(self, key: Data) -> Call[Row | None]:
        wanted = to_bytes(key)

        def parse(response: Response) -> Row:
            version = response.headers[b"etag"].removeprefix(b"W/").strip(b'"')
            return Row(wanted, response.body, int(version))

        return _unless_missing(Request(self.cluster, self._for_row(key, self._read("", {})), parse).send())

    def ttl(self, key: Data) -> Call[float | None]:
        def parse(response: Response) -> float:
            text = response.headers.get(b"shkv-ttl")
            return math.inf if text is None else int(text.removesuffix(b"ms")) / 1000

        message = self._for_row(key, self._read("", {"expiry": "true"}))
        return _unless_missing(Request(self.cluster, message, parse).send())

    def get_many(self, keys: Iterable[Data]) -> Call[list[Row | None]]:
        if isinstance(keys, str | bytes):
            raise TypeError("expected a list of keys, not one key")
        wanted = [to_bytes(key) for key in keys]
        found: list[Row] = []
        if self.snapshot is not None:  # a transaction cannot read a snapshot
            for query in _key_queries(set(wanted)):
                target = with_query(self.path("kv"), {"snapshot": self.snapshot}) + query
                found += (yield from self._json(Message("GET", target), _page_of)).rows
        elif wanted:
            ops = [{"op": "read", "key_b64": b64(key)} for key in set(wanted)]
            found = (yield from self.txn(ops, needs_key=False).send()).rows
        rows = {row.key: row for row in found}
        return [rows.get(key) for key in wanted]

    def count(self, bounds: Bounds) -> Call[int]:
        return self._json(self._read(self.path("count"), bounds, is_slow=True), lambda result: int(result["count"]))

    def list_page(self, parameters: Bounds) -> Call[Page]:
        return self._json(self._read(self.path("kv"), parameters), _page_of)

    def txn(self, ops: list[Json], *, needs_key: bool = True, request_key: str | None = None) -> Request[Committed]:
        body = {"keyspace": self.name, "ops": ops}
        return json_request(self.cluster, Message("POST", "/v1/txn", body, None, needs_key, request_key), _committed_of)

    def put_request(
        self, key: Data, value: Data, ttl: Duration | None, condition: Json, request_key: str | None
    ) -> Request[int]:
        headers = headers_of(condition) | ({} if ttl is None else {"shkv-ttl": ttl_text(ttl)})
        message = self._for_row(key, Message("PUT", "", to_bytes(value), headers, True, request_key))
        return json_request(self.cluster, message, lambda result: int(result["version"]))

    def put(self, key: Data, value: Data, ttl: Duration | None, condition: Json, request_key: str | None) -> Call[int]:
        if "if_value_b64" in condition:
            request = self.txn([put_op(key, value, ttl) | condition], request_key=request_key)
            return (yield from request.send()).revision
        return (yield from self.put_request(key, value, ttl, condition, request_key).send())

    def put_many(self, rows: Rows, ttl: Duration | None, request_key: str | None) -> Call[None]:
        ops = {}
        for pair in rows.items() if isinstance(rows, Mapping) else rows:
            if isinstance(pair, str | bytes):  # a key of two characters would be taken for a pair
                raise TypeError(f"expected a mapping, or pairs of a key and a value, not {pair!r}")
            key, value = pair
            ops[to_bytes(key)] = put_op(key, value, ttl)
        if ops:
            # Sorted, so that a repetition with the same idempotency key is the same request.
            yield from self.txn([ops[key] for key in sorted(ops)], request_key=request_key).send()

    def delete(self, key: Data, condition: Json, request_key: str | None) -> Call[bool]:
        if "if_value_b64" in condition:
            yield from self.txn([{"op": "delete", "key_b64": b64(key), **condition}], request_key=request_key).send()
            return True
        message = self._for_row(key, Message("DELETE", "", None, headers_of(condition), True, request_key))
        return (yield from _unless_missing(self._json(message, lambda result: result["removed"]))) is not None

    def delete_prefix(self, prefix: Data) -> Call[int]:
        parameters: Bounds = {"prefix": to_bytes(prefix)}
        if not parameters["prefix"]:
            raise ValueError("the prefix is empty, which would delete all rows; to do that, drop the keyspace")
        total = 0
        while True:
            message = Message("DELETE", with_query(self.path("kv"), parameters), needs_key=True)
            try:
                removed, cursor = yield from self._json(message, lambda page: (int(page["removed"]), page["cursor"]))
            except (Error, RuntimeError) as error:  # RuntimeError: the client was closed
                if "cursor" not in parameters and not isinstance(error, UnknownOutcome):
                    raise
                raise UnknownOutcome(f"{total} or more rows are deleted, and others may remain: {error}") from error
            total += removed
            if cursor is None:
                return total
            parameters["cursor"] = cursor

    def _change(self, key: Data, ops: list[Json], request_key: str | None = None) -> Call[int]:
        """Applies operations to a row, and returns the result of the first."""
        message = self._for_row(key, Message("POST", "", {"ops": ops}, None, True, request_key))
        return self._json(message, lambda result: int(result["results"][0]))

    def add(self, key: Data, by: int, ttl: Duration | None, request_key: str | None) -> Call[int]:
        expiry: list[Json] = [] if ttl is None else [{"op": "expire", "ttl": ttl_text(ttl), "only": "unset"}]
        number = int(by) if isinstance(by, bool) else by  # as in a transaction
        return self._change(key, [{"op": "add", "by": number}, *expiry], request_key)

    def append(self, key: Data, value: Data, request_key: str | None) -> Call[int]:
        return self._change(key, [{"op": "append", "value_b64": b64(value)}], request_key)

    def expire(self, key: Data, ttl: Duration | None) -> Call[bool]:
        op = {"op": "persist"} if ttl is None else {"op": "expire", "ttl": ttl_text(ttl)}
        return (yield from self._change(key, [op])) == 1


def _unless_missing(call: Call[T]) -> Call[T | None]:
    try:
        return (yield from call)
    except Refused as refusal:
        if refusal.code != "not_found":
            raise
        return None


def _page_of(result: Json) -> Page:
    return Page([row_of(row) for row in result["rows"]], result["cursor"], result.get("range"))


def _committed_of(result: Json) -> Committed:
    rows = [row_of(row) for row in result["rows"] if row is not None]
    return Committed(rows, int(max(result["revisions"].values(), default=0)))


def _key_queries(keys: Iterable[bytes]) -> Iterator[str]:
    """Yields `&key=…&key=…` in parts that fit into a URL."""
    query = ""
    for key in keys:
        parameter = f"&key={escaped(key)}"
        if query and len(query) + len(parameter) > QUERY_BYTES_MAX:
            yield query
            query = ""
        query += parameter
    if query:
        yield query
