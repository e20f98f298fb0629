"""The ways in which a call waits, and the two drivers of calls.

A call is a generator that never blocks: it yields a `Step`, and receives its result. So the blocking and the asyncio
client share all logic. An exception during a step, also a cancellation, is thrown into the call, whose `finally`
clauses must not yield.
"""

import asyncio
import os
import queue
import selectors
import socket
import time
from collections.abc import Generator, Sequence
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
        await asyncio.sleep(self.seconds)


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
    """Looks up a host. Only an event loop can limit the time of the system's resolver."""

    host: str
    port: int
    seconds: float

    def block(self) -> SocketAddresses:
        return socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)

    async def wait(self) -> SocketAddresses:
        try:
            return socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        except socket.gaierror:
            async with asyncio.timeout(self.seconds):
                return await asyncio.get_running_loop().getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)


class Gate:
    """A semaphore. It has separate permits for threads and for the tasks of one event loop."""

    def __init__(self, permits: int) -> None:
        self.for_tasks = asyncio.Semaphore(permits)
        # Unlike a `threading.Semaphore`, it cannot deadlock if a finaliser or a signal handler uses the client.
        self.for_threads: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(permits):
            self.for_threads.put(None)


@dataclass(slots=True)
class Enter:
    """Takes a permit of a gate. Its result is the function that returns the permit, or None after `seconds`."""

    gate: Gate
    seconds: float
    # Whether all that have entered earlier leave within `seconds`. Tasks enter in order, so they then need no timer.
    is_bounded: bool = False

    def block(self) -> Any:
        permits = self.gate.for_threads
        try:
            permits.get(timeout=max(self.seconds, 0))
        except queue.Empty:
            return None
        return lambda: permits.put(None)

    async def wait(self) -> Any:
        permits = self.gate.for_tasks
        if self.is_bounded or not permits.locked():
            await permits.acquire()
            return permits.release
        try:
            async with asyncio.timeout(self.seconds):
                await permits.acquire()
        except TimeoutError:
            return None
        return permits.release
