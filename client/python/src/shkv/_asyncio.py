"""The client for asyncio. `_blocking.py` has the same methods."""

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from itertools import count
from types import TracebackType
from typing import Self

import httpx

from shkv._calls import Call, Cluster, Reply, T, transport_options
from shkv._errors import Unavailable
from shkv._keyspace import Keyspace, Lines, Scan, Watch, bounds_of, condition_of
from shkv._lease import Lease
from shkv._rows import Data, Duration, Event, Row
from shkv._transaction import TransactionState


class AsyncClient:
    """Like `Client`, for asyncio. Tasks may share a client. A write that is cancelled may have been applied."""

    def __init__(
        self,
        urls: str | Sequence[str] = "http://127.0.0.1:8080",
        *,
        keyspace: str = "default",
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: Duration = 10,
    ) -> None:
        self._keyspace = Keyspace(Cluster(urls, token, timeout), keyspace)
        self._http = httpx.AsyncClient(**transport_options(ca))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections."""
        await self._http.aclose()

    async def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return await self._run(self._keyspace.get(key))

    async def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of these keys as of one moment, in the same order."""
        return await self._run(self._keyspace.get_many(keys))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        if_value: Data | None = None,
        idempotency_key: str | None = None,
    ) -> int:
        """Writes a row, and returns its version. `if_version=0` means that the row must be missing."""
        condition = condition_of(if_absent, if_version, if_value)
        return await self._run(self._keyspace.put(key, value, ttl, condition, idempotency_key))

    async def delete(
        self,
        key: Data,
        *,
        if_version: int | None = None,
        if_value: Data | None = None,
        idempotency_key: str | None = None,
    ) -> bool:
        """Deletes a row, and returns whether it existed."""
        return await self._run(self._keyspace.delete(key, condition_of(False, if_version, if_value), idempotency_key))

    async def add(
        self, key: Data, by: int = 1, *, ttl: Duration | None = None, idempotency_key: str | None = None
    ) -> int:
        """Adds to a counter, and returns the sum. A missing row counts as 0. `ttl` applies if the row has none."""
        return await self._run(self._keyspace.add(key, by, ttl, idempotency_key))

    async def append(self, key: Data, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends to a value, and returns its new length in bytes."""
        return await self._run(self._keyspace.append(key, value, idempotency_key))

    async def expire(self, key: Data, ttl: Duration | None) -> bool:
        """Sets the time to live of a row, or removes it with None. Returns whether the row exists."""
        return await self._run(self._keyspace.expire(key, ttl))

    async def count(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> int:
        """Returns the number of rows in a range. `end` is exclusive."""
        return await self._run(self._keyspace.count(bounds_of(prefix, start, end)))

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
        scan = Scan(self._keyspace, bounds_of(prefix, start, end), reverse, limit)
        try:
            while not scan.is_complete:
                for row in await self._run(scan.next_page()):
                    yield row
        finally:
            if not self._http.is_closed:
                await self._run(scan.close())

    async def transact(self, function: Callable[["AsyncTransaction"], Awaitable[T]]) -> T:
        """Runs `function` as a serializable transaction, and returns its result. After a conflict it runs again."""
        deadline = self._keyspace.cluster.deadline()
        for attempt in count(1):
            txn = AsyncTransaction(self)
            try:
                result = await function(txn)
            except Exception as error:
                if isinstance(error, Unavailable) or not await self._run(txn._has_stale_reads(deadline)):
                    raise
                continue
            if await self._run(txn._commit(attempt, deadline)):
                break
        return result

    def lock(self, name: str, *, ttl: Duration = 10, wait: float | None = None) -> "AsyncLock":
        """Returns a lock for `async with`. It waits for at most `wait` seconds, then raises `ConditionFailed`."""
        return AsyncLock(self, name, ttl, wait)

    def watch(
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
        return self._events(Watch(self._keyspace, {"key": key, **bounds_of(prefix, start, end)}, initial, token))

    async def _events(self, watch: Watch) -> AsyncGenerator[Event, None]:
        while not watch.is_over():
            request = watch.request()
            end: httpx.Response | httpx.RequestError
            try:
                async with aclosing(await self._http.send(request, stream=True)) as end:
                    if not end.is_success:
                        await end.aread()
                    lines = Lines()
                    async for chunk in end.aiter_bytes():
                        if not end.is_success:
                            break
                        for line in lines.add(chunk):
                            for event in watch.events_of(line):
                                yield event
                        if watch.needs_shorter_timeout(request):
                            break
            except httpx.RequestError as error:
                end = error
            await asyncio.sleep(watch.pause_after(request, end))

    async def _run(self, call: Call[T]) -> T:
        reply: Reply = None
        while True:
            try:
                step = call.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            reply = None
            if not isinstance(step, httpx.Request):
                await asyncio.sleep(step)
                continue
            try:
                reply = await self._http.send(step)
            except httpx.RequestError as error:
                reply = error


class AsyncTransaction(TransactionState):
    """The argument of the function of `AsyncClient.transact`. Its reads see its own writes."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._keyspace)
        self._client = client

    async def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return await self._client._run(self._get(key))

    async def scan(
        self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
    ) -> list[Row]:
        """Returns the rows of a range. A row that another client inserts into the range is a conflict, too."""
        return await self._client._run(self._scan(bounds_of(prefix, start, end)))


class AsyncLock(Lease):
    """A lock that a task renews while it is held. Leaving its block raises `LockLost` if it was lost."""

    def __init__(self, client: AsyncClient, name: str, ttl: Duration, wait: float | None) -> None:
        super().__init__(client._keyspace, name, ttl, wait)
        self._client = client

    async def __aenter__(self) -> Self:
        self._begin()
        while not await self._client._run(self._try_acquire()):
            async with aclosing(self._client._events(self._watch())) as events:
                async for event in events:
                    if self._is_free_after(event):
                        break
        self._renewer = asyncio.create_task(self._keep())
        return self

    async def _keep(self) -> None:
        await asyncio.sleep(self._seconds_until_renewal())
        while await self._client._run(self._renew()):  # noqa: ASYNC110
            await asyncio.sleep(self._seconds_until_renewal())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._renewer.cancel()
        await self._client._run(self._release(is_failing=error is not None))
