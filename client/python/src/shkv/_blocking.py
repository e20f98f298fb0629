"""The blocking client. `_asyncio.py` has the same methods."""

import inspect
import os
import threading
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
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


class Client:
    """The rows of one keyspace. Threads may share a client.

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
        self._keyspace = Keyspace(Cluster(urls, token, timeout), keyspace)
        self._http = httpx.Client(**transport_options(ca))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections."""
        self._http.close()

    def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return self._run(self._keyspace.get(key))

    def get_many(self, keys: Iterable[Data]) -> list[Row | None]:
        """Returns the rows of these keys as of one moment, in the same order."""
        return self._run(self._keyspace.get_many(keys))

    def put(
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
        return self._run(self._keyspace.put(key, value, ttl, condition, idempotency_key))

    def delete(
        self,
        key: Data,
        *,
        if_version: int | None = None,
        if_value: Data | None = None,
        idempotency_key: str | None = None,
    ) -> bool:
        """Deletes a row, and returns whether it existed."""
        return self._run(self._keyspace.delete(key, condition_of(False, if_version, if_value), idempotency_key))

    def add(self, key: Data, by: int = 1, *, ttl: Duration | None = None, idempotency_key: str | None = None) -> int:
        """Adds to a counter, and returns the sum. A missing row counts as 0. `ttl` applies if the row has none."""
        return self._run(self._keyspace.add(key, by, ttl, idempotency_key))

    def append(self, key: Data, value: Data, *, idempotency_key: str | None = None) -> int:
        """Appends to a value, and returns its new length in bytes."""
        return self._run(self._keyspace.append(key, value, idempotency_key))

    def expire(self, key: Data, ttl: Duration | None) -> bool:
        """Sets the time to live of a row, or removes it with None. Returns whether the row exists."""
        return self._run(self._keyspace.expire(key, ttl))

    def count(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> int:
        """Returns the number of rows in a range. `end` is exclusive."""
        return self._run(self._keyspace.count(bounds_of(prefix, start, end)))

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
        scan = Scan(self._keyspace, bounds_of(prefix, start, end), reverse, limit)
        try:
            while not scan.is_complete:
                yield from self._run(scan.next_page())
        finally:
            if not self._http.is_closed:
                self._run(scan.close())

    def transact(self, function: Callable[["Transaction"], T]) -> T:
        """Runs `function` as a serializable transaction, and returns its result. After a conflict it runs again."""
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError("a call of this function would not run its body; for a coroutine, use AsyncClient")
        deadline = self._keyspace.cluster.deadline()
        for attempt in count(1):
            txn = Transaction(self)
            try:
                result = function(txn)
            except Exception as error:
                if isinstance(error, Unavailable) or not self._run(txn._has_stale_reads(deadline)):
                    raise
                continue
            if self._run(txn._commit(attempt, deadline)):
                break
        return result

    def lock(self, name: str, *, ttl: Duration = 10, wait: float | None = None) -> "Lock":
        """Returns a lock for `with`. Entering it waits for at most `wait` seconds, then raises `ConditionFailed`."""
        return Lock(self, name, ttl, wait)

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
        return self._events(Watch(self._keyspace, {"key": key, **bounds_of(prefix, start, end)}, initial, token))

    def _events(self, watch: Watch) -> Generator[Event, None, None]:
        while not watch.is_over():
            request = watch.request()
            end: httpx.Response | httpx.RequestError
            try:
                with closing(self._http.send(request, stream=True)) as end:
                    if not end.is_success:
                        end.read()
                    lines = Lines()
                    for chunk in end.iter_bytes() if end.is_success else ():
                        for line in lines.add(chunk):
                            yield from watch.events_of(line)
                        if watch.needs_shorter_timeout(request):
                            break
            except httpx.RequestError as error:
                end = error
            time.sleep(watch.pause_after(request, end))

    def _run(self, call: Call[T]) -> T:
        reply: Reply = None
        while True:
            try:
                step = call.send(reply)
            except StopIteration as end:
                result: T = end.value
                return result
            reply = None
            if not isinstance(step, httpx.Request):
                time.sleep(step)
                continue
            try:
                reply = self._http.send(step)
            except httpx.RequestError as error:
                reply = error


class Transaction(TransactionState):
    """The argument of the function of `Client.transact`. Its reads see its own writes."""

    def __init__(self, client: Client) -> None:
        super().__init__(client._keyspace)
        self._client = client

    def get(self, key: Data) -> Row | None:
        """Returns a row, or None if it is missing."""
        return self._client._run(self._get(key))

    def scan(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> list[Row]:
        """Returns the rows of a range. A row that another client inserts into the range is a conflict, too."""
        return self._client._run(self._scan(bounds_of(prefix, start, end)))


class Lock(Lease):
    """A lock that a thread renews while it is held. Leaving the `with` block raises `LockLost` if it was lost."""

    def __init__(self, client: Client, name: str, ttl: Duration, wait: float | None) -> None:
        super().__init__(client._keyspace, name, ttl, wait)
        self._client = client

    def __enter__(self) -> Self:
        self._begin()
        while not self._client._run(self._try_acquire()):
            with closing(self._client._events(self._watch())) as events:
                any(map(self._is_free_after, events))
        self._is_leaving = threading.Event()
        self._renewer = threading.Thread(target=self._keep, name=f"shkv lock {self.name}", daemon=True)
        self._renewer.start()
        return self

    def _keep(self) -> None:
        while not self._is_leaving.wait(self._seconds_until_renewal()) and self._client._run(self._renew()):
            pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._is_leaving.set()
        self._renewer.join()
        self._client._run(self._release(is_failing=error is not None))
