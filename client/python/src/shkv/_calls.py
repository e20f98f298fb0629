"""Sends a request until its outcome is certain: failover, idempotency keys and errors.

Nothing here performs I/O. A call is a generator that yields requests to send and seconds to sleep, so that the
blocking and the asyncio client share all logic.
"""

import os
import random
import re
import ssl
import time
import uuid
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

import httpx

from shkv._errors import ConditionFailed, Error, Refused, Unavailable, UnknownOutcome
from shkv._released import reason_in
from shkv._rows import Duration, Json, to_seconds

T = TypeVar("T")
# The driver answers a request with its response or its error, and seconds with None.
Reply: TypeAlias = httpx.Response | httpx.RequestError | None
Call: TypeAlias = Generator[httpx.Request | float, Reply, T]

# A retry must reach the cluster before it forgets the idempotency key, after 30 minutes.
TIMEOUT_S_MAX = 20 * 60
ATTEMPT_S_MIN = 0.5
CONNECT_S_MAX = 2.0
BACKOFF_S_MIN = 0.005
BACKOFF_S_MAX = 0.5
# The part of an attempt's time that the server gets, so that its error arrives before the attempt ends.
SERVER_SHARE = 0.9
NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
# Errors that the cluster stores for an idempotency key, so that they are the outcome of all attempts.
STORED_CODES = ("condition", "conflict", "not_found")


def backoff(failures: int) -> float:
    return random.uniform(0.5, 1) * min(BACKOFF_S_MIN * (1 << min(failures, 16)), BACKOFF_S_MAX)


def error_of(response: httpx.Response) -> Error:
    """Returns the exception for an error response, which may also come from a proxy."""
    try:
        details = response.json()["error"]
        code, message = details["code"], details["message"]
    except (ValueError, KeyError, TypeError):
        details, code, message = {}, "", f"{response.url} has returned {response.status_code}: {response.text[:200]}"
    reason = details.get("reason") or reason_in(message)
    if reason == "no_route":
        code = "no_route"  # not a missing row
    if code == "condition":
        return ConditionFailed(message, details.get("version"))
    if response.status_code in (408, 429) or (response.status_code == 503 and code not in ("", "unknown_outcome")):
        return Unavailable(message)
    if response.status_code >= 500 and response.status_code not in (501, 507):
        return UnknownOutcome(message)
    return Refused(message, code, reason)


def transport_error(request: httpx.Request, error: httpx.RequestError) -> Error:
    message = f"{request.url.netloc.decode()}: {str(error) or type(error).__name__}"
    if "CERTIFICATE_VERIFY_FAILED" in message:
        return Refused(f"{message}; pass the file of `shkv access certificate` as ca=", "certificate")
    return Unavailable(message) if isinstance(error, NOT_SENT) else UnknownOutcome(message)


def transport_options(ca: str | os.PathLike[str] | None) -> dict[str, Any]:
    """Returns the options of an HTTP client. Each watch and each waiting lock needs a connection of its own."""
    verify = True if ca is None else ssl.create_default_context(cafile=ca)
    return {"verify": verify, "trust_env": False, "limits": httpx.Limits(max_connections=None)}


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


def key_of(message: Message) -> str | None:
    """Returns the idempotency key for all attempts at a request."""
    key = message.idempotency_key
    if key is None:
        return uuid.uuid4().hex if message.needs_key else None
    if not re.fullmatch(r"[!-~]([ -~]{0,253}[!-~])?", key):
        raise ValueError(f"invalid idempotency key {key!r}; expected 1 to 255 ASCII characters without outer spaces")
    return key


class Cluster:
    """The addresses of a cluster, and which of them is used. Threads may share it."""

    def __init__(self, urls: str | Sequence[str], token: str | None, timeout: Duration) -> None:
        self._urls = [self._url_of(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self._urls:
            raise ValueError("no address is given; expected for example http://127.0.0.1:8080")
        self.timeout = to_seconds(timeout)
        if self.timeout > TIMEOUT_S_MAX:
            raise ValueError(f"the timeout is {self.timeout} s; the limit is {TIMEOUT_S_MAX}")
        self._headers = {} if token is None else {"authorization": f"Bearer {token.strip()}"}
        self._current = 0

    @staticmethod
    def _url_of(text: str) -> str:
        url = text.strip().rstrip("/")
        url = url if "://" in url else f"http://{url}"
        if not url.startswith(("http://", "https://")) or not httpx.URL(url).host:
            raise ValueError(f"invalid address {text!r}; expected for example http://127.0.0.1:8080")
        return url

    def deadline(self) -> float:
        return time.monotonic() + self.timeout

    def request(self, message: Message, seconds: float, key: str | None = None) -> httpx.Request:
        """Returns an attempt at the current address, which ends after `seconds` without a response."""
        headers = {**self._headers, **(message.headers or {})}
        headers["shkv-deadline-ms"] = str(max(1, int(min(seconds, self.timeout) * SERVER_SHARE * 1000)))
        if key is not None:
            headers["idempotency-key"] = key
            headers["shkv-idempotency"] = "required"
        current = self._current
        return httpx.Request(
            message.method,
            self._urls[current] + message.target,
            headers=headers,
            content=message.body if isinstance(message.body, bytes) else None,
            json=message.body if isinstance(message.body, dict) else None,
            extensions={
                "timeout": httpx.Timeout(seconds, connect=min(seconds, CONNECT_S_MAX)).as_dict(),
                "at": current,
            },
        )

    def fail_over(self, failed: httpx.Request) -> None:
        self._current = (failed.extensions["at"] + 1) % len(self._urls)

    def call(self, message: Message, deadline: float | None = None) -> Call[httpx.Response]:
        """Returns the successful response to a request, or raises the exception of its outcome."""
        deadline = self.deadline() if deadline is None else deadline
        key = key_of(message)
        may_be_applied = False
        failures = 0
        while True:
            left = max(deadline - time.monotonic(), BACKOFF_S_MIN)
            seconds = left if message.is_slow else min(left, max(left / 2, ATTEMPT_S_MIN))
            request = self.request(message, seconds, key)
            reply = yield request
            assert reply is not None
            if isinstance(reply, httpx.Response) and reply.is_success:
                return reply
            error = error_of(reply) if isinstance(reply, httpx.Response) else transport_error(request, reply)
            if isinstance(error, Refused) and error.code not in STORED_CODES and may_be_applied:
                raise UnknownOutcome(f"an attempt has had no response, and the next was refused: {error}", key)
            if key is not None and message.idempotency_key is None and self._lacks_keys(error):
                key = None
                continue
            if isinstance(error, Refused | ConditionFailed):
                raise error
            may_be_applied |= message.needs_key and isinstance(error, UnknownOutcome)
            self.fail_over(request)
            failures += 1
            pause = backoff(failures)
            if (may_be_applied and key is None) or time.monotonic() + pause >= deadline:
                raise UnknownOutcome(str(error), key) if may_be_applied else Unavailable(str(error))
            yield pause

    @staticmethod
    def _lacks_keys(error: Error) -> bool:
        """Returns whether the cluster's feature level, or the balancer's release, is too old for idempotency keys."""
        return isinstance(error, Refused) and error.reason == "idempotency_unsupported"
