"""The addresses of a cluster, and one attempt at one of them."""

import contextlib
import json
import math
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import h11

from shkv._address import address_of, tls_context
from shkv._clock import now
from shkv._connection import TRANSPORT_ERRORS, Connection, Timer, connect
from shkv._pool import Pool
from shkv._rows import Duration, Json, to_bytes, to_seconds
from shkv._steps import Call, Enter, T

# A retry must reach the cluster before it forgets the idempotency key, after 30 minutes.
TIMEOUT_S_MAX = 20 * 60
ATTEMPT_S_MIN = 0.5
# The part of an attempt's time that the server gets, so that its error arrives before the attempt ends.
SERVER_SHARE = 0.9
# The longest silence before a slow request checks its address, and the time for that check.
PATIENCE_S_MAX = 2.5


@dataclass(frozen=True, slots=True)
class Message:
    """A request without its address."""

    method: str
    target: str
    body: bytes | Json | None = None
    headers: dict[str, str] | None = None
    # Whether sending it twice could have another effect or result than sending it once.
    needs_key: bool = False
    idempotency_key: str | None = None
    # Whether one attempt may need the whole time.
    is_slow: bool = False
    # The target for a server that lacks `/v1/kv64`.
    older_target: str | None = None


class Cluster:
    """The addresses of a cluster, and which of them is used. Threads, event loops and forks may share it."""

    def __init__(
        self, urls: str | Sequence[str], token: str | None, ca: str | os.PathLike[str] | None, timeout: Duration
    ) -> None:
        self._urls = [url.strip() for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self._urls:
            raise ValueError("no address is given; expected for example http://127.0.0.1:8080")
        token = None if token is None else to_bytes(token).decode().strip()
        if token is not None and not re.fullmatch(r"[!-~]+", token):
            raise ValueError("invalid access token; expected the output of `shkv access create`")
        self.addresses = [address_of(url, token, has_ca=ca is not None) for url in self._urls]
        needs_tls = ca is not None or any(address.is_tls for address in self.addresses)
        self._tls = tls_context(ca) if needs_tls else None
        self.timeout = to_seconds(timeout)
        if self.timeout > TIMEOUT_S_MAX:
            raise ValueError(f"the timeout is {self.timeout} s; the limit is {TIMEOUT_S_MAX}")
        self.current = 0
        self.is_closed = False
        # When the cluster has last served a call, and last served upkeep.
        self._served_at = {False: -math.inf, True: -math.inf}
        self._ready_at = [-math.inf] * len(self.addresses)
        self._pool = Pool(self.addresses)

    @property
    def pool(self) -> Pool:
        pool = self._pool
        if pool.pid != os.getpid():
            pool.close_idle()
            pool = self._pool = Pool(self.addresses)
        return pool

    def close(self) -> None:
        self.is_closed = True
        self.pool.close()

    def check_open(self) -> None:
        if self.is_closed:
            raise RuntimeError("the client is closed")

    def deadline(self) -> float:
        return now() + self.timeout

    def note_served(self, *, is_upkeep: bool) -> None:
        self._served_at[is_upkeep] = now()

    def deadline_of_queued(self, queued_at: float, *, is_upkeep: bool) -> float:
        """Returns the deadline of a call that has waited for others. That time counts only while none is served."""
        return max(queued_at, self._served_at[is_upkeep]) + self.timeout

    def fail_over(self, failed: int) -> int:
        following = self.current = (failed + 1) % len(self.addresses)
        return following

    def connect(self, at: int, seconds: float) -> Call[Connection]:
        address = self.addresses[at]
        return self.pool.take(address) or (yield from connect(address, self._tls, seconds))

    def send(self, connection: Connection, message: Message, key: str | None, seconds: float) -> Call[None]:
        """Sends a request whose response is due in `seconds`."""
        address = connection.address
        headers = {"host": address.authority, "user-agent": "shkv-python", "accept-encoding": "identity"}
        headers |= message.headers or {}
        headers["shkv-deadline-ms"] = str(max(1, int(min(seconds, self.timeout) * SERVER_SHARE * 1000)))
        if address.authorization is not None:
            headers["authorization"] = address.authorization
        if key is not None:
            headers["idempotency-key"] = key
            headers["shkv-idempotency"] = "required"
        body = message.body or b""
        if isinstance(body, dict):
            body = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
            headers["content-type"] = "application/json"
        if message.method in ("PUT", "POST"):
            headers["content-length"] = str(len(body))
        request = h11.Request(method=message.method, target=address.path + message.target, headers=[*headers.items()])
        return connection.send(request, body, Timer(seconds))

    def read_while_ready(self, at: int, read: Callable[[Timer], Call[T]], seconds: float) -> Call[T]:
        """Reads for up to `seconds`, but raises `TimeoutError` sooner if the address hangs and there are others."""
        if len(self.addresses) == 1:
            return (yield from read(Timer(seconds)))
        end = now() + seconds
        while True:
            patience = min(max(min(end - now(), self.timeout) / 4, ATTEMPT_S_MIN), PATIENCE_S_MAX)
            with contextlib.suppress(TimeoutError):
                return (yield from read(Timer(min(patience, end - now()))))
            if now() >= end or not (yield from self._is_ready(at, min(patience, end - now()))):
                return (yield from read(Timer(0)))  # the response may have arrived during the check

    def _is_ready(self, at: int, seconds: float) -> Call[bool]:
        """Checks an address on another connection. Concurrent checks share one request."""
        started_at = now()
        leave = yield Enter(self.pool.gates().exclusive(at), seconds)
        if leave is not None:
            try:
                if self._ready_at[at] < started_at - seconds:
                    yield from self._probe(at, started_at + seconds - now())
            finally:
                leave()
        return self._ready_at[at] >= started_at - seconds

    def _probe(self, at: int, seconds: float) -> Call[None]:
        with contextlib.suppress(*TRANSPORT_ERRORS):
            timer = Timer(seconds)
            connection = yield from self.connect(at, timer.seconds_left())
            try:
                yield from self.send(connection, Message("GET", "/readyz"), None, seconds)
                response = yield from connection.read_head(timer)
                yield from connection.read_body(timer)
            finally:
                self.pool.give_back(connection)
            if response.status < 500:  # a proxy may not forward this route
                self._ready_at[at] = now()
