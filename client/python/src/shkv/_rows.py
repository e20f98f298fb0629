"""Rows and events, and their encoding in JSON and in URLs."""

import base64
import math
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, TypeAlias
from urllib.parse import quote

Data: TypeAlias = str | bytes
Duration: TypeAlias = float | timedelta
Json: TypeAlias = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Row:
    """A row. In a transaction, a row that it has written itself has version 0."""

    key: bytes
    value: bytes
    version: int

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class Event:
    """An event of a watch.

    `put` and `delete` report a row. `ready` means that all later changes will be reported, and follows the existing
    rows. After `reset`, discard the rows received so far: all of them are sent again. Another watch can continue
    after `token`. A `put` has no `value` if its row is a Redis collection that is too large or damaged.
    """

    op: Literal["put", "delete", "ready", "reset"]
    key: bytes = b""
    value: bytes | None = None
    version: int = 0
    token: str | None = None


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"keys and values are str or bytes, not {type(data).__name__}; use str() or json.dumps()")


def signed_seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_seconds(duration: Duration) -> float:
    seconds = signed_seconds(duration)
    if not 0 < seconds < math.inf:
        raise ValueError(f"the duration is {duration!r}; expected a positive number of seconds, or a timedelta")
    return float(seconds)


def to_ms(duration: Duration) -> int:
    return math.ceil(to_seconds(duration) * 1000)


def ttl_text(ttl: Duration) -> str:
    return f"{to_ms(ttl)}ms"


def b64(data: Data) -> str:
    return base64.b64encode(to_bytes(data)).decode()


def field(json: Json, name: str) -> bytes | None:
    """Returns the bytes of a field that is text, or base64 under `name`_b64."""
    if name in json:
        return to_bytes(json[name])
    return base64.b64decode(json[f"{name}_b64"]) if f"{name}_b64" in json else None


def row_of(json: Json) -> Row:
    return Row(field(json, "key") or b"", field(json, "value") or b"", json["version"])


def escaped(data: Data) -> str:
    """Percent-encodes a part of a URL. Includes dots, because HTTP libraries remove the segments `.` and `..`."""
    return quote(to_bytes(data), safe="").replace(".", "%2E")


def with_query(path: str, parameters: dict[str, Data | None]) -> str:
    query = "&".join(f"{name}={escaped(value)}" for name, value in parameters.items() if value is not None)
    return f"{path}?{query}" if query else path
