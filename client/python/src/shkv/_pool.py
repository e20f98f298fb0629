"""The connections and permits of one client in one process. The child of a fork gets a new pool."""

import asyncio
import contextlib
import os
import weakref
from collections import deque
from collections.abc import Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor

from shkv._address import Address
from shkv._clock import now
from shkv._connection import Connection
from shkv._steps import Gate

CALLS_IN_FLIGHT_MAX = 64
# Routers drop idle connections without notice, and a request on such a connection has to time out.
IDLE_S_MAX = 5.0
CLEANUP_THREADS_MAX = 4


class Gates:
    """The gates of all threads without an event loop, or those of one event loop."""

    def __init__(self) -> None:
        self.calls = Gate(CALLS_IN_FLIGHT_MAX)
        # Renewals and releases must not wait behind a burst of calls.
        self.upkeep = Gate(CALLS_IN_FLIGHT_MAX)
        self._exclusive: weakref.WeakValueDictionary[Hashable, Gate] = weakref.WeakValueDictionary()

    def exclusive(self, name: Hashable) -> Gate:
        """Returns a gate with one permit, which exists while it is used."""
        return self._exclusive.setdefault(name, Gate(1))


class Pool:
    """Threads and event loops share it without a lock, which a fork could copy while it is held.

    Invariant: a connection is either idle in the pool, or used by exactly one call of the process that opened it.
    """

    def __init__(self, addresses: Iterable[Address]) -> None:
        self.pid = os.getpid()
        # Starts its threads when they are needed. The interpreter waits for them before it exits.
        self.cleanup = ThreadPoolExecutor(CLEANUP_THREADS_MAX, "shkv cleanup")
        self._idle: dict[Address, deque[tuple[float, Connection]]] = {address: deque() for address in addresses}
        self._streams: weakref.WeakValueDictionary[int, Connection] = weakref.WeakValueDictionary()
        self._gates: dict[asyncio.AbstractEventLoop | None, Gates] = {}
        self._is_closed = False

    def gates(self) -> Gates:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        gates = self._gates.get(loop)
        if gates is None:
            for other in list(self._gates):
                if other is not None and not other.is_running():
                    self._gates.pop(other, None)
            gates = self._gates.setdefault(loop, Gates())
        return gates

    def take(self, address: Address) -> Connection | None:
        """Returns the most recently used connection that still works."""
        while True:
            try:
                idle_since, connection = self._idle[address].pop()
            except IndexError:
                return None
            if now() - idle_since < IDLE_S_MAX and connection.is_open():
                return connection
            connection.close()

    def give_back(self, connection: Connection) -> None:
        idle = self._idle[connection.address]
        if connection.pid != self.pid or len(idle) >= CALLS_IN_FLIGHT_MAX or not connection.prepare_reuse():
            connection.close()
            return
        idle.append((now(), connection))
        if self._is_closed:
            self.close_idle()

    def add_stream(self, connection: Connection) -> None:
        """Registers the connection of a watch, which `close` interrupts."""
        self._streams[id(connection)] = connection
        if self._is_closed:
            connection.interrupt()

    def close(self) -> None:
        self._is_closed = True
        self.close_idle()
        for reference in self._streams.valuerefs():
            if connection := reference():
                connection.interrupt()

    def close_idle(self) -> None:
        """Reads nothing, so a child may call it on the pool of its parent."""
        for idle in self._idle.values():
            with contextlib.suppress(IndexError):
                while True:
                    idle.pop()[1].close()
