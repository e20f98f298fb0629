"""Takes snapshots, and keeps them while they are read."""

import atexit
import contextlib
import os
import queue
import threading
from datetime import datetime, timedelta, timezone

from shkv._clock import now
from shkv._cluster import Cluster, Message
from shkv._errors import Error, Refused
from shkv._keyspace import Keyspace, json_request
from shkv._rows import Duration, Json, escaped, signed_seconds
from shkv._steps import Call, run

SNAPSHOT_TTL_S = 600
RENEWALS_PER_TTL = 10
EPOCH = datetime.fromtimestamp(0, timezone.utc)
MILLISECOND = timedelta(milliseconds=1)


class SnapshotLease:
    """A snapshot that a thread renews until it is released or abandoned. A child process does neither."""

    def __init__(self, keyspace: Keyspace, taken: Json) -> None:
        self.keyspace = Keyspace(keyspace.cluster, keyspace.name, taken["id"])
        self.time = EPOCH + int(taken["time_ms"]) * MILLISECOND
        self._path = f"/v1/snapshots/{escaped(taken['id'])}"
        self._ttl_ms = int(taken["ttl_ms"])
        self._pid = os.getpid()
        self._stop: queue.SimpleQueue[None] = queue.SimpleQueue()

    def start(self) -> None:
        _unreleased.add(self)
        threading.Thread(target=self._keep, name="shkv snapshot", daemon=True).start()

    def abandon(self) -> None:
        """Lets the thread release the snapshot. Does no I/O and takes no lock, so a finaliser may call it."""
        if self._pid == os.getpid():
            self._stop.put(None)

    def release(self, until: float) -> Call[None]:
        try:
            if self in _unreleased and self._pid == os.getpid():
                with contextlib.suppress(Error):  # the snapshot expires by itself
                    yield from self._send(Message("DELETE", self._path), until)
            _unreleased.discard(self)
        finally:
            self.abandon()

    def _send(self, message: Message, until: float) -> Call[object]:
        return json_request(self.keyspace.cluster, message, lambda _: None).send(is_upkeep=True, until=until)

    def _keep(self) -> None:
        cluster = self.keyspace.cluster
        renewal = Message("PUT", f"{self._path}?ttl_ms={self._ttl_ms}")
        while not self._is_stopped_within(self._ttl_ms / 1000 / RENEWALS_PER_TTL):
            try:
                run(self._send(renewal, min(cluster.deadline(), now() + self._ttl_ms / 1000 / 2)))
            except Refused:
                break  # the next read reports that the snapshot has ended
            except Error:
                pass  # a later renewal may succeed
        run(self.release(cluster.deadline()))

    def _is_stopped_within(self, seconds: float) -> bool:
        try:
            self._stop.get(timeout=seconds)
        except queue.Empty:
            return False
        return True


_unreleased: set[SnapshotLease] = set()


class SnapshotState:
    """A snapshot that exists inside a `with` block. Both clients inherit it."""

    time: datetime

    def __init__(self, keyspace: Keyspace, as_of: datetime | Duration | None) -> None:
        self._keyspace = keyspace
        self._as_of = as_of
        self._lease: SnapshotLease | None = None

    def _source(self) -> Keyspace:
        if self._lease is None:
            raise RuntimeError("a snapshot can be read only inside its with block")
        return self._lease.keyspace

    def _take(self) -> Call[None]:
        if self._lease is not None:
            raise RuntimeError("this snapshot is in use; call snapshot() for each use")
        self._lease = yield from take_snapshot(self._keyspace, self._as_of)
        self.time = self._lease.time

    def _release(self) -> Call[None]:
        assert self._lease is not None
        lease = self._lease
        self._lease = None
        return lease.release(self._keyspace.cluster.deadline())


def take_snapshot(keyspace: Keyspace, as_of: datetime | Duration | None) -> Call[SnapshotLease]:
    body: Json = {"keyspaces": [keyspace.name], "ttl_ms": SNAPSHOT_TTL_S * 1000}
    if as_of is not None:
        body["as_of_ms"] = _unix_ms(as_of)
    message = Message("POST", "/v1/snapshots", body)
    lease = yield from json_request(keyspace.cluster, message, lambda taken: SnapshotLease(keyspace, taken)).send()
    lease.start()
    return lease


def _unix_ms(as_of: datetime | Duration) -> int:
    if isinstance(as_of, datetime):
        return (as_of.astimezone(timezone.utc) - EPOCH) // MILLISECOND
    present = (datetime.now(timezone.utc) - EPOCH).total_seconds()
    age = signed_seconds(as_of)
    if not 0 <= age < present / 2:  # more is a Unix time
        raise ValueError(f"as_of is {as_of!r}; expected a datetime, or an age in seconds or as a timedelta")
    return int((present - age) * 1000)


def close_client(cluster: Cluster) -> Call[None]:
    """Closes a client, and releases its snapshots."""
    cluster.close()
    until = cluster.deadline()
    leases = [lease for lease in list(_unreleased) if lease.keyspace.cluster is cluster]
    try:
        for lease in leases:
            yield from lease.release(until)
    finally:
        for lease in leases:
            lease.abandon()


@atexit.register
def _release_all() -> None:
    started_at = now()
    for lease in list(_unreleased):
        run(lease.release(started_at + lease.keyspace.cluster.timeout))
