"""The ways in which a call waits, and the two drivers of calls.

A call is a generator that never blocks: it yields a `Step`, and receives its result. So the blocking and the asyncio
client share all logic. An exception during a step, also a cancellation, is thrown into the call, whose `finally`
clauses must not yield.
"""

import asyncio
import contextlib
import itertools
import os
import queue
import selectors
import socket
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

T = TypeVar("T")
SocketAddresses: TypeAlias = Sequence[tuple[Any, ...]]

# How long an event loop that cannot wait for sockets occupies a thread at a time.
THREAD_WAIT_S_MAX = 0.05


class Step(Protocol):
    def block(self) -> Any: ...

    async def wait(self) -> Any: ...


Call: TypeAlias = Generator[Step, Any, T]


def running_trio() -> Any:
    """Returns the module trio if it runs the current task, and otherwise None."""
    trio = sys.modules.get("trio")
    try:
        return trio if trio and trio.lowlevel.current_task() else None
    except (RuntimeError, AttributeError):  # AttributeError: another thread is still importing it
        return None


async def within(seconds: float, work: Awaitable[T]) -> T:
    """Raises `TimeoutError` after `seconds`."""
    if trio := running_trio():
        with trio.move_on_after(max(seconds, 0)):
            return await work
    elif sys.version_info >= (3, 11):
        async with asyncio.timeout(seconds):
            return await work
    else:
        with contextlib.suppress(asyncio.TimeoutError):
            return await asyncio.wait_for(work, seconds)
    raise TimeoutError("timed out")


def run(call: Call[T]) -> T:
    """Runs a call in this thread."""
    try:
        step = next(call)
        while True:
            try:
                outcome = step.block()
            except BaseException as error:
                step = call.throw(error)
            else:
                step = call.send(outcome)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        call.close()  # a signal handler may have raised between two steps


async def run_async(call: Call[T]) -> T:
    """Runs a call in the current event loop."""
    try:
        step = next(call)
        while True:
            try:
                outcome = await step.wait()
            except BaseException as error:
                step = call.throw(error)
            else:
                step = call.send(outcome)
    except StopIteration as end:
        result: T = end.value
        return result


@dataclass(slots=True)
class Sleep:
    seconds: float

    def block(self) -> None:
        time.sleep(self.seconds)

    async def wait(self) -> None:
        await (running_trio() or asyncio).sleep(self.seconds)


@dataclass(slots=True)
class Poll:
    """Waits until a socket may be ready. The socket is not bound to the event loop afterwards."""

    descriptor: int
    is_write: bool
    seconds: float

    def block(self) -> None:
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self.descriptor, selectors.EVENT_WRITE if self.is_write else selectors.EVENT_READ)
            selector.select(self.seconds)

    async def wait(self) -> None:
        if trio := running_trio():
            with trio.move_on_after(self.seconds):
                await (trio.lowlevel.wait_writable if self.is_write else trio.lowlevel.wait_readable)(self.descriptor)
            return
        loop = asyncio.get_running_loop()
        woken = loop.create_future()
        pid = os.getpid()

        def wake() -> None:
            if not woken.done():
                woken.set_result(None)

        try:
            (loop.add_writer if self.is_write else loop.add_reader)(self.descriptor, wake)
        except NotImplementedError:  # the default event loop of Windows
            self.seconds = min(self.seconds, THREAD_WAIT_S_MAX)
            await asyncio.to_thread(self.block)
            return
        timer = loop.call_later(self.seconds, wake)
        try:
            await woken
        finally:
            timer.cancel()
            if pid == os.getpid():  # a child shares the epoll instance of its parent
                (loop.remove_writer if self.is_write else loop.remove_reader)(self.descriptor)


@dataclass(slots=True)
class Resolve:
    """Looks up a host. The system's resolver has no timeout, so it runs in another thread."""

    host: str
    port: int
    seconds: float

    def block(self) -> SocketAddresses:
        with contextlib.suppress(socket.gaierror):
            return self._look_up(socket.AI_NUMERICHOST)
        results: queue.SimpleQueue[SocketAddresses | OSError] = queue.SimpleQueue()

        def look_up() -> None:
            try:
                results.put(self._look_up())
            except OSError as error:
                results.put(error)

        try:
            threading.Thread(target=look_up, name="shkv resolver", daemon=True).start()
        except RuntimeError:  # the interpreter is exiting
            look_up()
        try:
            result = results.get(timeout=max(self.seconds, 0))
        except queue.Empty:
            raise TimeoutError("the host name was not resolved in time") from None
        if isinstance(result, OSError):
            raise result
        return result

    async def wait(self) -> SocketAddresses:
        with contextlib.suppress(socket.gaierror):
            return self._look_up(socket.AI_NUMERICHOST)
        resolver = trio.socket if (trio := running_trio()) else asyncio.get_running_loop()
        return await within(self.seconds, resolver.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM))

    def _look_up(self, flags: int = 0) -> SocketAddresses:
        return socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM, flags=flags)


class ThreadPermits:
    """Unlike a `threading.Semaphore`, it cannot deadlock if a finaliser or a signal handler uses the client.

    A signal handler can also raise between any two bytecodes. So a permit is an object that returns itself when its
    last reference is gone, and it is taken and returned within single calls of C functions.
    """

    def __init__(self, count: int) -> None:
        self._free: queue.SimpleQueue[object] = queue.SimpleQueue()
        for _ in range(count):
            self._free.put(None)
        # A weak reference calls back only while it exists.
        self._references: set[object] = set()

    def take(self, seconds: float) -> Callable[[], None]:
        """Returns the function that returns the permit. Raises `queue.Empty` after `seconds`."""
        holder = [Permit()]
        # These are lazy. Together they wait, forget the reference of the permit's last use, and create the next one.
        taken = map(self._references.discard, map(self._free.get, [True], [seconds]))
        references = map(weakref.ref, holder, [self._free.put])
        list(itertools.chain(taken, map(self._references.add, references)))
        return holder.clear


class Permit:
    """Exists while a thread is inside a gate."""


class Gate:
    """A semaphore. It has separate permits for threads and for the tasks of one event loop."""

    def __init__(self, permits: int) -> None:
        self.for_tasks = asyncio.Semaphore(permits)
        self.for_threads = ThreadPermits(permits)
        self._permits = permits
        self._by_trio_run: weakref.WeakKeyDictionary[object, Any] = weakref.WeakKeyDictionary()

    def for_trio(self, trio: Any) -> Any:
        return self._by_trio_run.setdefault(trio.lowlevel.current_trio_token(), trio.Semaphore(self._permits))


@dataclass(slots=True)
class Enter:
    """Takes a permit of a gate. Its result is the function that returns the permit, or None after `seconds`."""

    gate: Gate
    seconds: float
    # Whether all that have entered earlier leave within `seconds`. Tasks enter in order, so they then need no timer.
    is_bounded: bool = False

    def block(self) -> Any:
        try:
            return self.gate.for_threads.take(max(self.seconds, 0))
        except queue.Empty:
            return None

    async def wait(self) -> Any:
        trio = running_trio()
        permits: Any = self.gate.for_trio(trio) if trio else self.gate.for_tasks
        if self.is_bounded or (permits.value > 0 if trio else not permits.locked()):
            await permits.acquire()
            return permits.release
        try:
            await within(self.seconds, permits.acquire())
        except TimeoutError:
            return None
        return permits.release
