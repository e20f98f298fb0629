"""Sends a request until its outcome is certain: queueing, failover, idempotency keys and errors."""

import json
import math
import random
import re
import ssl
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Generic

from shkv._address import Address
from shkv._clock import now
from shkv._cluster import ATTEMPT_S_MIN, Cluster, Message
from shkv._connection import TRANSPORT_ERRORS, Response, Timer
from shkv._errors import ConditionFailed, Error, Refused, Unavailable, UnknownOutcome
from shkv._steps import Call, Enter, Sleep, T

BACKOFF_S_MIN = 0.005
BACKOFF_S_MAX = 0.5
# Errors that the cluster stores for an idempotency key, so that they are the outcome of all attempts.
STORED_CODES = ("condition", "conflict", "exists", "not_found")
# Refusals that may be the fault of one address: of its certificate, its proxy, its host name or its secret.
ADDRESS_CODES = ("certificate", "", "forbidden", "unauthorized")
# What parsing raises for a response of another form, such as the page of a proxy.
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError)


def backoff(failures: int) -> float:
    return random.uniform(0.5, 1) * min(BACKOFF_S_MIN * (1 << min(failures, 16)), BACKOFF_S_MAX)


def error_of(address: Address, response: Response) -> Error:
    """Returns the exception for an error response, which may also come from a proxy."""
    try:
        details = json.loads(response.body)["error"]
        code, message = details["code"], details["message"]
        reason = details.get("reason")
    except PARSE_ERRORS:
        details = {}
        code = ""
        reason = None
        message = f"{address.authority} has returned {response.status}: {response.body[:200].decode(errors='replace')}"
    if reason == "no_route":
        code = "no_route"  # not a missing row
    if code == "condition":
        return ConditionFailed(message, details.get("version"))
    if response.status in (408, 429) or (response.status == 503 and code not in ("", "unknown_outcome")):
        return Unavailable(message)
    if response.status >= 500 and response.status not in (501, 507):
        return UnknownOutcome(message)
    return Refused(message, code, reason)


def transport_error(address: Address, error: Exception, *, is_sent: bool) -> Error:
    message = f"{address.authority}: {str(error) or type(error).__name__}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return Refused(f"{message}; pass the file of `shkv access certificate` as ca=", "certificate")
    if not isinstance(error, TRANSPORT_ERRORS):
        message = f"{address.authority} has returned an invalid response: {error!r}"
    return UnknownOutcome(message) if is_sent else Unavailable(message)


class RefusingAddresses:
    """Decides when the refusal of one address is taken for the answer of the cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._count = len(cluster.addresses)
        self._tried: set[int] = set()
        self._refusing: set[int] = set()

    def judge(self, at: int, error: Error) -> Error:
        """Returns `Unavailable` in place of a refusal while another address may accept the request."""
        self._tried.add(at)
        if not isinstance(error, Refused) or error.code not in ADDRESS_CODES:
            return error
        self._refusing.add(at)
        # Other refusals may be the fault of the request, and so do not wait for an address that is down.
        exhausted = self._refusing if error.code == "certificate" else self._tried
        return error if len(exhausted) == self._count else Unavailable(str(error))


def check_key(key: str) -> str:
    if not re.fullmatch(r"[!-~]([ -~]{0,253}[!-~])?", key):
        raise ValueError(f"invalid idempotency key {key!r}; expected 1 to 255 ASCII characters without outer spaces")
    return key


class Request(Generic[T]):
    """All attempts at a message. After an unknown outcome or a cancellation, `send` can be called again.

    `parse` converts a successful response. If it fails, the attempt counts as one without a response.
    """

    def __init__(self, cluster: Cluster, message: Message, parse: Callable[[Response], T]) -> None:
        self._cluster = cluster
        self._message = message
        self._parse = parse
        self._key = None if message.idempotency_key is None else check_key(message.idempotency_key)
        if self._key is None and message.needs_key:
            self._key = uuid.uuid4().hex
        # Whether an attempt at a write was sent, and has not certainly failed.
        self.may_be_applied = False

    def send(self, *, is_upkeep: bool = False, until: float = math.inf) -> Call[T]:
        """Returns the parsed response, or raises the exception of the outcome.

        Upkeep renews or releases something. It passes queued calls, works after the client is closed, and may have an
        earlier deadline, `until`.
        """
        cluster = self._cluster
        if not is_upkeep:
            cluster.check_open()
        gates = cluster.pool.gates()
        queued_at = now()
        leave = None
        try:
            while (left := min(cluster.deadline_of_queued(queued_at, is_upkeep=is_upkeep), until) - now()) > 0:
                if leave is not None:
                    return (yield from self._retry(now() + left, is_upkeep))
                leave = yield Enter(gates.upkeep if is_upkeep else gates.calls, left, is_bounded=not is_upkeep)
        finally:
            if leave is not None:
                leave()
        raise self._given_up("the cluster has served none of the calls before this one in time")

    def _retry(self, deadline: float, is_upkeep: bool) -> Call[T]:
        failures = 0
        refusing = RefusingAddresses(self._cluster)
        at = self._cluster.current
        while True:
            was_uncertain = self.may_be_applied
            outcome = yield from self._attempt(at, self._message, deadline)
            if isinstance(outcome, Error):
                outcome = refusing.judge(at, outcome)
            if not isinstance(outcome, Unavailable | UnknownOutcome):
                self._cluster.note_served(is_upkeep=is_upkeep)
            if not isinstance(outcome, Error):
                return outcome
            if isinstance(outcome, Refused) and outcome.code not in STORED_CODES and was_uncertain:
                raise self._given_up(f"an attempt has had no response, and the next was refused: {outcome}")
            if isinstance(outcome, Unavailable):
                self.may_be_applied = was_uncertain
            elif not isinstance(outcome, UnknownOutcome):
                self.may_be_applied = False
                raise outcome
            at = self._cluster.fail_over(at)
            failures += 1
            pause = backoff(failures)
            if (self.may_be_applied and self._key is None) or now() + pause >= deadline:
                raise self._given_up(str(outcome))
            yield Sleep(pause)
            if now() >= deadline:  # after a suspension, the cluster may have forgotten the key
                raise self._given_up(str(outcome))

    def _attempt(self, at: int, message: Message, deadline: float) -> Call[T | Error]:
        seconds_left = max(deadline - now(), BACKOFF_S_MIN)
        cluster = self._cluster
        address = cluster.addresses[at]
        share = min(seconds_left, max(seconds_left / 2, ATTEMPT_S_MIN))
        seconds = seconds_left if self._message.is_slow else share
        try:
            connection = yield from cluster.connect(at, share)
        except TRANSPORT_ERRORS as error:
            return transport_error(address, error, is_sent=False)
        seconds = min(seconds, max(deadline - now(), BACKOFF_S_MIN))
        try:
            sending = cluster.send(connection, message, self._key, seconds)
            self.may_be_applied |= self._message.needs_key
            yield from sending
            if self._message.is_slow:
                response = yield from cluster.read_while_ready(at, connection.read_head, seconds)
            else:
                response = yield from connection.read_head(Timer(seconds))
            response.body = yield from connection.read_body(Timer(share))
        except TRANSPORT_ERRORS as error:
            return transport_error(address, error, is_sent=True)
        finally:
            cluster.pool.give_back(connection)
        if message.older_target is not None and _lacks_encoded_keys(response):
            older = replace(message, target=message.older_target, older_target=None)
            return (yield from self._attempt(at, older, deadline))
        try:
            return self._parse(response) if response.is_success else error_of(address, response)
        except PARSE_ERRORS as error:
            return transport_error(address, error, is_sent=True)

    def _given_up(self, message: str) -> Error:
        return UnknownOutcome(message, self._key) if self.may_be_applied else Unavailable(message)


def _lacks_encoded_keys(response: Response) -> bool:
    """Recognises the refusal of a proxy that forwards only `/v1/kv/`."""
    return response.status in (401, 403, 404, 405) and b"shkv-key-encoding" not in response.headers
