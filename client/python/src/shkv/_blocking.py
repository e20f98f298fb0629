"""The blocking client. `_asyncio.py` has the same methods."""

import inspect
import os
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing, suppress
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING

from shkv import _admin
from shkv._cluster import Cluster
from shkv._conditions import UNSET, Unset, condition_of
from shkv._keyspace import Keyspace, Rows, bounds_of
from shkv._lease import LOCK_PREFIX, Hold, Lease
from shkv._rows import Data, Duration, Event, Row
from shkv._scan import Scan
from shkv._snapshot import SnapshotState, close_client
from shkv._steps import T, run
from shkv._transact import RESULT_PREFIX, Transact
from shkv._transaction import TransactionState
from shkv._watch import Watch

if TYPE_CHECKING:
    from typing_extensions import Self


class Reader(ABC):
    """The reads of a client and of a snapshot."""

    @abstractmethod
    def _source(self) -> Keyspace: ...

    def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return run(self._source().get(key))

    def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of these keys as of one moment, in the same order."""
        return run(self._source().get_many(keys))

    def count(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> int:
        """Returns the number of rows in a range. `end` is exclusive."""
        return run(self._source().count(bounds_of(prefix, start, end)))

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Generator[Row, None, None]:
        """Yields the rows of a range in key order, as of one moment. `end` is exclusive."""
        bounds = bounds_of(prefix, start, end)
        with closing(Scan(self._source(), bounds, limit, reverse=reverse, keys_only=False)) as scan:
            while not scan.is_complete:
                yield from run(scan.next_page())

    def scan_keys(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Generator[bytes, None, None]:
        """Yields the keys that `scan` would yield, without transferring the values."""
        bounds = bounds_of(prefix, start, end)
        with closing(Scan(self._source(), bounds, limit, reverse=reverse, keys_only=True)) as scan:
            while not scan.is_complete:
                for row in run(scan.next_page()):
                    yield row.key


class Client(Reader):
    """The rows of one keyspace. Threads may share a client, and the child of a fork may use it.

    `urls` are HTTP listeners of the cluster; the client fails over between them. `token` is an access token, and `ca`
    the file of `shkv access certificate`. Each call retries for `timeout` seconds.

    A write takes effect once, however often it is retried. To extend that to a repetition of the call, for example
    after a restart of the program, pass the same `idempotency_key` to both calls, within 30 minutes.
    """

    def __init__(
        self,
        urls: str | Sequence[str] = "http://127.0.0.1:8080",
        *,
        keyspace: str = "default",
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: Duration = 10,
    ) -> None:
        self._keyspace = Keyspace(Cluster(urls, token, ca, timeout), keyspace)

    def _source(self) -> Keyspace:
        return self._keyspace

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections, and releases snapshots. Requests in flight get their outcome."""
        run(close_client(self._keyspace.cluster))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        if_row: Row | Unset | None = UNSET,
        idempotency_key: str | None = None,
    ) -> int:
        """Writes a row, and returns its version. `if_row` is the row as it was read, or None if it was missing."""
        condition = condition_of(key, if_absent=if_absent, if_version=if_version, if_value=if_value, if_row=if_row)
        return run(self._keyspace.put(key, value, ttl, condition, idempotency_key))

    def put_many(self, rows: Rows, *, ttl: Duration | None = None, idempotency_key: str | None = None) -> None:
        """Writes a mapping, or pairs of key and value, in one transaction: at most 10,000 rows and 8 MiB."""
        run(self._keyspace.put_many(rows, ttl, idempotency_key))

    def delete(
        self,
        key: Data,
        *,
        if_version: int | Unset = UNSET,
        if_value: Data | Unset = UNSET,
        if_row: Row | Unset | None = UNSET,
        idempotency_key: str | None = None,
    ) -> bool:
        """Deletes a row, and returns whether it existed."""
        condition = condition_of(key, if_version=if_version, if_value=if_value, if_row=if_row)
        return run(self._keyspace.delete(key, condition, idempotency_key))

    def delete_prefix(self, prefix: Data) -> int:
        """Deletes the rows with a prefix in several steps, and returns their number. Repeat it after an error."""
        return run(self._keyspace.delete_prefix(prefix))

    def add(self, key: Data, by: int = 1, *, ttl: Duration | None = None, idempotency_key: str | None = None) -> int:
        """Adds to a counter, and returns the sum. A missing row counts as 0. `ttl` applies if the row has none."""
        return run(self._keyspace.add(key, by, ttl, idempotency_key))

    def append(self, key: Data, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends to a value, and returns its new length in bytes."""
        return run(self._keyspace.append(key, value, idempotency_key))

    def expire(self, key: Data, ttl: Duration | None) -> bool:
        """Sets the time to live of a row, or removes it with None. Returns whether the row exists."""
        return run(self._keyspace.expire(key, ttl))

    def ttl(self, key: Data) -> float | None:
        """Returns the seconds until a row expires: `math.inf` if it never does, and None if it is missing."""
        return run(self._keyspace.ttl(key))

    def keyspaces(self) -> list[str]:
        """Returns the names of the cluster's keyspaces, sorted."""
        return run(_admin.keyspaces(self._keyspace.cluster))

    def create_keyspace(
        self,
        name: str,
        *,
        shards: int | None = None,
        split: Sequence[Data] | None = None,
        partition_by: Data | None = None,
        replicas: int | None = None,
        history: Duration | None = None,
    ) -> None:
        """Creates a keyspace, as `shkv keyspace create` does. If it exists, raises `Refused` with the code `exists`."""
        layout = _admin.layout_of(shards=shards, split=split, partition_by=partition_by, replicas=replicas)
        run(_admin.create_keyspace(self._keyspace.cluster, name, layout, history))

    def drop_keyspace(self, name: str) -> None:
        """Deletes a keyspace with its rows."""
        run(_admin.drop_keyspace(self._keyspace.cluster, name))

    def snapshot(self, *, as_of: datetime | Duration | None = None) -> "Snapshot":
        """Returns a snapshot for `with`. `as_of` is a time or an age within the history of the keyspace."""
        return Snapshot(self._keyspace, as_of)

    def transact(
        self,
        function: Callable[["Transaction"], T],
        *,
        idempotency_key: str | None = None,
        idempotency_prefix: Data = RESULT_PREFIX,
    ) -> T:
        """Runs `function` as a serializable transaction, and returns its result. After a conflict it runs again.

        With an `idempotency_key`, the result is stored for 30 minutes in a row under `idempotency_prefix`, and a
        repetition returns it. It must then be a Python literal.
        """
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError("a call of this function would not run its body; for a coroutine, use AsyncClient")
        transact = Transact(self._keyspace, idempotency_key, idempotency_prefix)
        run(transact.run(lambda: Transaction(self), function))
        result: T = transact.outcome()
        return result

    def lock(
        self, name: Data, *, ttl: Duration = 10, wait: Duration | None = None, prefix: Data = LOCK_PREFIX
    ) -> "Lock":
        """Returns a lock for `with`, whose row is `prefix` and `name`. After `wait`, it raises `ConditionFailed`."""
        return Lock(self, name, ttl, wait, prefix)

    def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        initial: bool = False,
        token: str | None = None,
    ) -> Generator[Event, None, None]:
        """Yields each change once, from the first iteration or from `token`. `initial` yields existing rows first."""
        with closing(Watch(self._keyspace, {"key": key, **bounds_of(prefix, start, end)}, initial, token)) as watch:
            while True:
                yield from run(watch.next_events())


class Snapshot(SnapshotState, Reader):
    """The rows of a keyspace at one moment, which is `time`. It can be read inside its `with` block."""

    def __enter__(self) -> "Self":
        run(self._take())
        return self

    def __exit__(self, *_: object) -> None:
        run(self._release())


class Transaction(TransactionState):
    """The argument of the function of `Client.transact`. Its reads see its own writes."""

    def __init__(self, client: Client) -> None:
        super().__init__(client._keyspace)

    def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return run(self._get(key))

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
    ) -> list[Row]:
        """Returns the rows of a range. A row that another client inserts among them is a conflict, too."""
        return run(self._scan(bounds_of(prefix, start, end), limit))


class Lock(Lease):
    """A lock that a thread renews while it is held. Leaving the `with` block raises `LockLost` if it was lost."""

    def __init__(
        self, client: Client, name: Data, ttl: Duration, wait: Duration | None, prefix: Data = LOCK_PREFIX
    ) -> None:
        super().__init__(client._keyspace, name, prefix, ttl, wait)

    def __enter__(self) -> "Self":
        hold = run(self._acquire())
        try:
            self._leaving: queue.SimpleQueue[None] = queue.SimpleQueue()
            name = f"shkv lock {self.name!r}"
            threading.Thread(target=self._keep, args=(hold, self._leaving), name=name, daemon=True).start()
        except BaseException:
            hold.release_later()
            raise
        return self

    @staticmethod
    def _keep(hold: Hold, leaving: queue.SimpleQueue[None]) -> None:
        while run(hold.renew_if_due()):
            with suppress(queue.Empty):
                return leaving.get(timeout=hold.seconds_to_sleep())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._leaving.put(None)
        run(self._release(error))
