"""The protocol of a lock, which the Rust library and `shkv lock` share.

A lock is the row `lock/NAME`. Its holder creates it with a unique value and a time to live, and renews and deletes it
on condition of that value.
"""

import contextlib
import math
import os
import socket
import uuid

from shkv._clock import now
from shkv._errors import ConditionFailed, Error, LockLost, Unavailable
from shkv._keyspace import Keyspace, put_op
from shkv._rows import Data, Duration, Json, b64, signed_seconds, to_bytes, to_seconds
from shkv._steps import Call, Enter, run
from shkv._watch import Watch

LOCK_PREFIX = "lock/"
RENEWALS_PER_TTL = 3
# Timers stand still while the machine is suspended, so the clock is read this often.
SLEEP_S_MAX = 1.0


class Hold:
    """One attempt to create the row of a lock, and that row until it is deleted.

    Invariants: once lost, it stays lost; only the process that has created it renews or deletes the row.
    """

    def __init__(self, keyspace: Keyspace, key: bytes, ttl: float) -> None:
        self.holder = f"{socket.gethostname()} {os.getpid()} {uuid.uuid4().hex}"
        self._keyspace = keyspace
        self._key = key
        self._ttl = ttl
        self._pid = os.getpid()
        self._put = keyspace.put_request(key, self.holder, ttl, {"if_absent": True}, None)
        self._held_until = -math.inf
        self._is_over = False

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    @property
    def is_lost(self) -> bool:
        if now() >= self._held_until:
            self._is_over = True
        return self._is_over or self.is_inherited

    def end(self) -> None:
        self._is_over = True

    def create(self) -> Call[int]:
        """Returns the version of the row, or raises `ConditionFailed`."""
        sent_at = now()
        try:
            version = yield from self._put.send()
            # After a slow response, too little of the time to live may be left.
            if now() - sent_at > self._ttl / RENEWALS_PER_TTL:
                sent_at = now()
                yield from self._extend(math.inf)
        except BaseException as error:
            if self._put.may_be_applied and not isinstance(error, ConditionFailed):
                self.release_later(repeats_put=True)
            raise
        self._held_until = sent_at + self._ttl
        return version

    def _extend(self, until: float) -> Call[object]:
        op = put_op(self._key, self.holder, self._ttl) | {"if_value": self.holder}
        return self._keyspace.txn([op], needs_key=False).send(is_upkeep=True, until=until)

    def _renewal_time(self) -> float:
        return self._held_until - self._ttl + self._ttl / RENEWALS_PER_TTL

    def seconds_to_sleep(self) -> float:
        return min(max(self._renewal_time() - now(), 0), SLEEP_S_MAX)

    def renew_if_due(self) -> Call[bool]:
        """Returns whether the lock is still held."""
        sent_at = now()
        if self._keyspace.cluster.is_closed:
            self.end()
        if not self.is_lost and sent_at >= self._renewal_time():
            try:
                yield from self._extend(self._held_until)
            except Unavailable:
                pass  # is repeated until the time to live has passed
            except Error:
                self.end()
            else:
                if not self.is_lost:
                    self._held_until = sent_at + self._ttl
        return not self.is_lost

    def release(self) -> Call[bool]:
        """Deletes the row, and returns whether the lock was held until now. If interrupted, a thread continues."""
        was_held = not self.is_lost
        self.end()
        try:
            yield from self._delete()
        except ConditionFailed:
            return False
        except Error:
            pass  # the row expires by itself
        except BaseException:
            self.release_later()
            raise
        return was_held

    def _delete(self) -> Call[object]:
        op = {"op": "delete", "key_b64": b64(self._key), "if_value": self.holder}
        return self._keyspace.txn([op]).send(is_upkeep=True)

    def release_later(self, *, repeats_put: bool = False) -> None:
        """Releases in a thread, which no cancellation reaches, and which outlives the event loop."""
        self.end()
        if not self.is_inherited:
            with contextlib.suppress(RuntimeError):  # the interpreter is exiting; the row expires by itself
                self._keyspace.cluster.pool.cleanup.submit(self._clean_up, now(), repeats_put)

    def _clean_up(self, queued_at: float, repeats_put: bool) -> None:
        if now() >= self._keyspace.cluster.deadline_of_queued(queued_at, is_upkeep=True):
            return
        if repeats_put:
            # The first request may still be on its way. Once its idempotency key is used, it can have no effect.
            with contextlib.suppress(Error):
                run(self._put.send(is_upkeep=True))
        with contextlib.suppress(Error):
            run(self._delete())


class Lease:
    """The state of a lock. `fencing_token` is higher for each later holder."""

    def __init__(self, keyspace: Keyspace, name: Data, prefix: Data, ttl: Duration, wait: Duration | None) -> None:
        self.name = name
        self.fencing_token = 0
        self._keyspace = keyspace
        self._key = to_bytes(prefix) + to_bytes(name if isinstance(name, bytes | bytearray | memoryview) else f"{name}")
        self._ttl = to_seconds(ttl)
        self._wait = math.inf if wait is None else float(signed_seconds(wait))
        if math.isnan(self._wait):
            raise ValueError("wait is nan; expected a number of seconds, or a timedelta")
        self._hold: Hold | None = None

    @property
    def lost(self) -> bool:
        """Whether the lock is no longer certainly held. A child process does not hold the locks of its parent."""
        return self._hold is None or self._hold.is_lost

    def check(self) -> None:
        """Raises `LockLost` if the lock is no longer certainly held."""
        if self._hold and self._hold.is_inherited:
            raise LockLost(f"the lock {self.name!r} belongs to the parent process")
        if self.lost:
            raise self._loss()

    def _loss(self) -> LockLost:
        return LockLost(f"the lock {self.name!r} has expired or was removed")

    def check_op(self) -> Json:
        """Returns an operation of `/v1/txn` whose condition holds while the lock is held."""
        return {"op": "check", "key_b64": b64(self._key), "if_value": self._hold.holder if self._hold else ""}

    def verify(self) -> Call[None]:
        row = yield from self._keyspace.get(self._key)
        if self._hold is None:
            raise self._loss()
        if row is None or row.value != self._hold.holder.encode():
            self._hold.end()
            raise self._loss()

    def _acquire(self) -> Call[Hold]:
        if not self.lost:
            raise RuntimeError(f"this object already holds the lock {self.name!r}; call lock() for each use")
        until = now() + self._wait
        if hold := (yield from self._try_acquire(until)):
            return hold
        # One waiter of this client at a time watches the row. Otherwise each release would cost a request for each.
        gate = self._keyspace.cluster.pool.gates().exclusive(self._key)
        leave = None
        try:
            while leave is None and now() < until:
                leave = yield Enter(gate, min(until - now(), self._keyspace.cluster.timeout))
            while True:
                yield from self._wait_until_free(until)
                if hold := (yield from self._try_acquire(until)):
                    return hold
        finally:
            if leave is not None:
                leave()

    def _try_acquire(self, until: float) -> Call[Hold | None]:
        hold = Hold(self._keyspace, self._key, self._ttl)
        try:
            self.fencing_token = yield from hold.create()
        except ConditionFailed as taken:
            if now() >= until:
                raise ConditionFailed(f"the lock {self.name!r} is held by another client", taken.version) from None
            return None
        self._hold = hold
        return hold

    def _wait_until_free(self, until: float) -> Call[None]:
        with contextlib.closing(Watch(self._keyspace, {"key": self._key}, True, None, until)) as watch:
            is_present = False
            while events := (yield from watch.next_events()):
                for event in events:
                    if event.op != "ready":
                        is_present = event.op == "put"
                    if not is_present:
                        return

    def _release(self, error: BaseException | None) -> Call[None]:
        """Ends a block that has raised `error`."""
        assert self._hold is not None
        if not self._hold.is_inherited and not (yield from self._hold.release()) and error is None:
            raise self._loss()
