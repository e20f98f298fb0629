"""The protocol of a lock, which the Rust library and `shkv lock` share. Nothing here performs I/O.

A lock is the row `lock/NAME`. Its holder creates it with a unique value and a time to live, and renews and deletes it
on condition of that value.
"""

import os
import socket
import time
import uuid

from shkv._calls import Call
from shkv._errors import ConditionFailed, Error, LockLost
from shkv._keyspace import Keyspace, Watch, put_op
from shkv._rows import Duration, Event, Json, b64, to_seconds

RENEWALS_PER_TTL = 3


class Lease:
    """The state of a lock. `fencing_token` is higher for each later holder."""

    def __init__(self, keyspace: Keyspace, name: str, ttl: Duration, wait: float | None) -> None:
        self.name = name
        self.fencing_token = 0
        self._keyspace = keyspace
        self._key = f"lock/{name}"
        self._ttl = to_seconds(ttl)
        self._wait = wait
        self._holder = ""
        self._wait_until: float | None = None
        self._is_present = False
        self._held_until = 0.0

    @property
    def lost(self) -> bool:
        """Whether the lock is no longer certainly held."""
        return time.monotonic() >= self._held_until

    def check(self) -> None:
        """Raises `LockLost` if the lock is no longer certainly held."""
        if self.lost:
            raise LockLost(f"the lock {self.name!r} has expired or was removed")

    def check_op(self) -> Json:
        """Returns an operation of `/v1/txn` whose condition holds while the lock is held."""
        return {"op": "check", "key_b64": b64(self._key), "if_value": self._holder}

    def verify(self) -> Call[None]:
        row = yield from self._keyspace.get(self._key)
        if row is None or row.value != self._holder.encode():
            self._held_until = 0
        self.check()

    def _begin(self) -> None:
        if not self.lost:
            raise RuntimeError(f"this object already holds the lock {self.name!r}; call lock() for each use")
        self._wait_until = None if self._wait is None else time.monotonic() + self._wait

    def _try_acquire(self) -> Call[bool]:
        holder = f"{socket.gethostname()} {os.getpid()} {uuid.uuid4().hex}"
        sent_at = time.monotonic()
        try:
            version = yield from self._keyspace.put(self._key, holder, self._ttl, {"if_absent": True}, None)
        except ConditionFailed as taken:
            if self._wait_until is not None and time.monotonic() >= self._wait_until:
                raise ConditionFailed(f"the lock {self.name!r} is held by another client", taken.version) from None
            return False
        self._holder = holder
        self.fencing_token = version
        # After a slow response, too little of the time to live may be left.
        if time.monotonic() - sent_at > self._ttl / RENEWALS_PER_TTL:
            sent_at = time.monotonic()
            try:
                yield from self._extend(self._keyspace.cluster.deadline())
            except ConditionFailed:
                return False
        self._held_until = sent_at + self._ttl
        return True

    def _watch(self) -> Watch:
        self._is_present = False
        return Watch(self._keyspace, {"key": self._key}, True, None, self._wait_until)

    def _is_free_after(self, event: Event) -> bool:
        if event.op != "ready":
            self._is_present = event.op == "put"
        return not self._is_present

    def _extend(self, deadline: float) -> Call[Json]:
        op = put_op(self._key, self._holder, self._ttl) | {"if_value": self._holder}
        return self._keyspace.txn([op], needs_key=False, deadline=deadline)

    def _seconds_until_renewal(self) -> float:
        return max(0, self._held_until - self._ttl + self._ttl / RENEWALS_PER_TTL - time.monotonic())

    def _renew(self) -> Call[bool]:
        sent_at = time.monotonic()
        try:
            self.check()
            yield from self._extend(self._held_until)
            self.check()  # a lock that was reported as lost stays lost
        except Error:
            self._held_until = 0
            return False
        self._held_until = sent_at + self._ttl
        return True

    def _release(self, is_failing: bool) -> Call[None]:
        was_lost = self.lost
        self._held_until = 0
        try:
            yield from self._keyspace.delete(self._key, {"if_value_b64": b64(self._holder)}, None)
        except ConditionFailed:
            was_lost = True
        except Error:
            pass  # the row expires by itself
        if was_lost and not is_failing:
            self.check()
