"""The client for asyncio. `_blocking.py` has the same methods."""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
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
from shkv._steps import Sleep, T, run_async, running_trio
from shkv._transact import RESULT_PREFIX, Transact
from shkv._transaction import TransactionState
from shkv._watch import Watch

if TYPE_CHECKING:
    from typing_extensions import Self


class AsyncReader(ABC):
    """The reads of a client and of a snapshot."""

    @abstractmethod
    def _source(self) -> Keyspace: ...

    async def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return await run_async(self._source().get(key))

    async def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of these keys as of one moment, in the same order."""
        return await run_async(self._source().get_many(keys))

    async def count(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> int:
        """Returns the number of rows in a range. `end` is exclusive."""
        return await run_async(self._source().count(bounds_of(prefix, start, end)))

    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncGenerator[Row, None]:
        """Yields the rows of a range in key order, as of one moment. `end` is exclusive."""
        bounds = bounds_of(prefix, start, end)
        with closing(Scan(self._source(), bounds, limit, reverse=reverse, keys_only=False)) as scan:
            while not scan.is_complete:
                for row in await run_async(scan.next_page()):
                    yield row

    async def scan_keys(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """Yields the keys that `scan` would yield, without transferring the values."""
        bounds = bounds_of(prefix, start, end)
        with closing(Scan(self._source(), bounds, limit, reverse=reverse, keys_only=True)) as scan:
            while not scan.is_complete:
                for row in await run_async(scan.next_page()):
                    yield row.key


class AsyncClient(AsyncReader):
    """Like `Client`, for asyncio and trio. Tasks and event loops may share it. A cancelled write may be applied."""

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

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections, and releases snapshots. Requests in flight get their outcome."""
        await run_async(close_client(self._keyspace.cluster))

    async def put(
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
        return await run_async(self._keyspace.put(key, value, ttl, condition, idempotency_key))

    async def put_many(self, rows: Rows, *, ttl: Duration | None = None, idempotency_key: str | None = None) -> None:
        """Writes a mapping, or pairs of key and value, in one transaction: at most 10,000 rows and 8 MiB."""
        await run_async(self._keyspace.put_many(rows, ttl, idempotency_key))

    async def delete(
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
        return await run_async(self._keyspace.delete(key, condition, idempotency_key))

    async def delete_prefix(self, prefix: Data) -> int:
        """Deletes the rows with a prefix in several steps, and returns their number. Repeat it after an error."""
        return await run_async(self._keyspace.delete_prefix(prefix))

    async def add(
        self, key: Data, by: int = 1, *, ttl: Duration | None = None, idempotency_key: str | None = None
    ) -> int:
        """Adds to a counter, and returns the sum. A missing row counts as 0. `ttl` applies if the row has none."""
        return await run_async(self._keyspace.add(key, by, ttl, idempotency_key))

    async def append(self, key: Data, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends to a value, and returns its new length in bytes."""
        return await run_async(self._keyspace.append(key, value, idempotency_key))

    async def expire(self, key: Data, ttl: Duration | None) -> bool:
        """Sets the time to live of a row, or removes it with None. Returns whether the row exists."""
        return await run_async(self._keyspace.expire(key, ttl))

    async def ttl(self, key: Data) -> float | None:
        """Returns the seconds until a row expires: `math.inf` if it never does, and None if it is missing."""
        return await run_async(self._keyspace.ttl(key))

    async def keyspaces(self) -> list[str]:
        """Returns the names of the cluster's keyspaces, sorted."""
        return await run_async(_admin.keyspaces(self._keyspace.cluster))

    async def create_keyspace(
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
        await run_async(_admin.create_keyspace(self._keyspace.cluster, name, layout, history))

    async def drop_keyspace(self, name: str) -> None:
        """Deletes a keyspace with its rows."""
        await run_async(_admin.drop_keyspace(self._keyspace.cluster, name))

    def snapshot(self, *, as_of: datetime | Duration | None = None) -> "AsyncSnapshot":
        """Returns a snapshot for `async with`. `as_of` is a time or an age within the history of the keyspace."""
        return AsyncSnapshot(self._keyspace, as_of)

    async def transact(
        self,
        function: Callable[["AsyncTransaction"], Awaitable[T]],
        *,
        idempotency_key: str | None = None,
        idempotency_prefix: Data = RESULT_PREFIX,
    ) -> T:
        """Runs `function` as a serializable transaction, and returns its result. After a conflict it runs again.

        With an `idempotency_key`, the result is stored for 30 minutes in a row under `idempotency_prefix`, and a
        repetition returns it. It must then be a Python literal.
        """
        transact = Transact(self._keyspace, idempotency_key, idempotency_prefix)
        await run_async(transact.run(lambda: AsyncTransaction(self), function))
        result: T = transact.outcome()
        return result

    def lock(
        self, name: Data, *, ttl: Duration = 10, wait: Duration | None = None, prefix: Data = LOCK_PREFIX
    ) -> "AsyncLock":
        """Returns a lock for `async with`, whose row is `prefix` and `name`. After `wait`, raises `ConditionFailed`."""
        return AsyncLock(self, name, ttl, wait, prefix)

    async def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        initial: bool = False,
        token: str | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Yields each change once, from the first iteration or from `token`. `initial` yields existing rows first."""
        with closing(Watch(self._keyspace, {"key": key, **bounds_of(prefix, start, end)}, initial, token)) as watch:
            while True:
                for event in await run_async(watch.next_events()):
                    yield event


class AsyncSnapshot(SnapshotState, AsyncReader):
    """The rows of a keyspace at one moment, which is `time`. It can be read inside its `async with` block."""

    async def __aenter__(self) -> "Self":
        await run_async(self._take())
        return self

    async def __aexit__(self, *_: object) -> None:
        await run_async(self._release())


class AsyncTransaction(TransactionState):
    """The argument of the function of `AsyncClient.transact`. Its reads see its own writes."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._keyspace)

    async def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return await run_async(self._get(key))

    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
    ) -> list[Row]:
        """Returns the rows of a range. A row that another client inserts among them is a conflict, too."""
        return await run_async(self._scan(bounds_of(prefix, start, end), limit))


class AsyncLock(Lease):
    """A lock that a task renews while it is held. Leaving its block raises `LockLost` if it was lost."""

    def __init__(
        self, client: AsyncClient, name: Data, ttl: Duration, wait: Duration | None, prefix: Data = LOCK_PREFIX
    ) -> None:
        super().__init__(client._keyspace, name, prefix, ttl, wait)

    async def __aenter__(self) -> "Self":
        hold = await run_async(self._acquire())
        if trio := running_trio():
            # A nursery would wrap the exceptions of the block in a group.
            self._renewer = trio.CancelScope()
            trio.lowlevel.spawn_system_task(self._keep, hold, self._renewer)
        else:
            self._renewer = asyncio.create_task(self._keep(hold, nullcontext()))
        return self

    @staticmethod
    async def _keep(hold: Hold, scope: AbstractContextManager[object]) -> None:
        with scope:
            while await run_async(hold.renew_if_due()):
                await Sleep(max(hold.seconds_to_sleep(), 0)).wait()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not (isinstance(self._renewer, asyncio.Task) and self._renewer.get_loop().is_closed()):
            self._renewer.cancel()
        await run_async(self._release(error))
