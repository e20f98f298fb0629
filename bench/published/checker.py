"""Runs real clients through planned operations, a kill and a burst, each in a new cluster, and counts wrong effects.

Exits with 1, and keeps the logs, if there is one that no timeout of the client, and no kill during its call, explains.
"""

import argparse
import itertools
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TypeVar

import pages
from checker_clients import CLIENTS, ERRORS, KEY_PREFIX, Client, Item, Kind, Mode, routes, timeouts
from checker_clusters import EVENT_FLAGS, ShkvTarget, Target, ValkeyCluster, ValkeySentinel
from checker_counts import Call, Fault, Finding, Write, check
from checker_observers import LISTED_KEYS, LISTED_PREFIX, Listener
from quota import cpu_quota

PIPELINE_WRITES = 20
# A plain pipeline spans this many keys, and so slots. Redis Cluster limits a transaction to one slot.
PIPELINE_KEYS = 4
CONSUMERS = 4
PAUSE_S_MAX = 0.02
# The time for which the clients run between two steps of an event.
STEADY_S = 1
WAIT_S_MAX = 120
BURST_CORES = 0.15
BURST_CLIENTS = 4
# The threads of each of these clients. A pool of redis-py has at most 100 connections.
BURST_THREADS = 50
# Longer than a thread needs for a pipeline. If it is preempted inside of redis-py's locks, all others queue there.
THREAD_SWITCH_S = 0.5
EXAMPLES = 3
VALKEY = "valkey"
VALKEYS: dict[str, Callable[[], Target]] = {"sentinel": ValkeySentinel, "redis-cluster": ValkeyCluster}
COLUMNS = ("acknowledged", *Fault, "excused", "errors", "timeouts", "longest pause, ms")
CLUSTER = "redis-cluster"

T = TypeVar("T")

# When members were killed. No client can know the outcome of a call that was in flight then.
kills_s: list[float] = []


def clock(time_s: float) -> str:
    """Formats a time like the members' logs, in UTC."""
    return datetime.fromtimestamp(time_s, UTC).time().isoformat("milliseconds")


def report(message: str) -> None:
    print(clock(time.time()), message, flush=True)


def describe(reply: object) -> str | None:
    return f"{type(reply).__name__}: {reply}"[:160] if isinstance(reply, Exception) else None


def timed(function: Callable[[], T]) -> tuple[Call, T | Exception]:
    timeouts.count = 0
    routes.is_split = False
    began_s = time.time()
    result: T | Exception
    try:
        result = function()
    except ERRORS as error:
        result = error
    return Call(began_s, time.time(), timeouts.count + sum(it >= began_s for it in kills_s), routes.is_split), result


def spawn(function: Callable[[], None]) -> Future[None]:
    """Runs a function in a thread that cannot delay the exit, unlike those of an executor."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            function()
            future.set_result(None)
        except Exception as error:  # noqa: BLE001 - `join` raises it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def join(threads: Sequence[Future[None]]) -> None:
    if hanging := wait(threads, WAIT_S_MAX).not_done:
        raise RuntimeError(f"{len(hanging)} calls have not returned within {WAIT_S_MAX} s")
    for thread in threads:
        thread.result()


def keys_of(kind: Kind, mode: Mode) -> list[str]:
    count = PIPELINE_KEYS if mode == Mode.PIPELINE and kind != Kind.QUEUE else 1
    return [f"{KEY_PREFIX}{{{kind}-{mode}-{it}}}" for it in range(count)]


class Worker:
    """The history of one thread, which never repeats a failed call."""

    def __init__(self, client: Client) -> None:
        self.client = client
        # Each call with its first error.
        self.calls: list[tuple[Call, str | None]] = []

    def step(self) -> None:
        raise NotImplementedError

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(random.uniform(0, PAUSE_S_MAX)):
            self.step()

    def has_succeeded(self, since_s: float) -> bool:
        return any(call.began_s > since_s and not error for call, error in reversed(self.calls))


class Writer(Worker):
    def __init__(self, client: Client, kind: Kind, mode: Mode, keys: Sequence[str]) -> None:
        super().__init__(client)
        self.kind = kind
        self.mode = mode
        self.numbers = itertools.count()
        self.writes: dict[str, list[Write]] = {key: [] for key in keys}

    def step(self) -> None:
        # A queue gets about as many jobs as its consumers take, so a job's push is close in time to its pop.
        batch = CONSUMERS if self.kind == Kind.QUEUE else PIPELINE_WRITES
        self.write(1 if self.mode == Mode.SINGLE else batch)

    def next_keys(self) -> Sequence[str]:
        return list(self.writes)

    def write(self, count: int) -> None:
        keys = itertools.islice(itertools.cycle(self.next_keys()), count)
        items = [Item(key, next(self.numbers)) for key in keys]
        call, replies = timed(partial(self.client.write, self.kind, self.mode, items))
        errors = [describe(replies)] * count if isinstance(replies, Exception) else [describe(it) for it in replies]
        for item, error in zip(items, errors, strict=True):
            self.writes[item.key].append(Write(item.number, call, error))
        self.calls.append((call, next(filter(None, errors), None)))


class NewKeyWriter(Writer):
    """Sends each pipeline to a new key, and so to a slot of which no redirect has told its client."""

    def next_keys(self) -> Sequence[str]:
        key = f"{KEY_PREFIX}new:{len(self.writes)}"
        self.writes[key] = []
        return [key]


class Observer(Worker):
    """Calls a function that returns a description of what it has missed, or nothing."""

    def __init__(self, client: Client, observe: Callable[[], str]) -> None:
        super().__init__(client)
        self.observe = observe
        self.missed: list[tuple[Call, str]] = []

    def step(self) -> None:
        call, missed = timed(self.observe)
        if isinstance(missed, str) and missed:
            self.missed.append((call, missed))
        self.calls.append((call, describe(missed)))


def missed_keys(client: Client) -> str:
    counts = [len(LISTED_KEYS - {key.decode() for key in keys}) for keys in client.listings(f"{LISTED_PREFIX}*")]
    return f"the listings lack {counts} keys" if any(counts) else ""


class Consumer(Worker):
    def __init__(self, client: Client, key: str) -> None:
        super().__init__(client)
        self.key = key
        self.jobs: list[int] = []

    def step(self) -> None:
        call, job = timed(partial(self.client.pop, self.key))
        if isinstance(job, int):
            self.jobs.append(job)
        self.calls.append((call, describe(job)))


class Trial:
    """One client library in one event. Its clients are closed by `resources`."""

    def __init__(self, cluster: Target, library: type[Client], resources: ExitStack) -> None:
        self.cluster = cluster
        self.library = library
        self.resources = resources
        client = self.connect()
        self.writers = [Writer(client, kind, mode, keys_of(kind, mode)) for kind in Kind for mode in library.modes]
        queues = [key for writer in self.writers if writer.kind == Kind.QUEUE for key in writer.writes]
        self.consumers = [Consumer(client, key) for key in queues for _ in range(CONSUMERS)]
        self.observers: list[Observer] = []
        if library.listener == CLUSTER:
            self.writers.append(NewKeyWriter(client, Kind.LIST, Mode.PIPELINE, []))
            self.add_observers()
        self.threads: dict[Worker, Future[None]] = {}
        # The start of the event. Earlier errors come from a cluster that is still starting.
        self.began_s = 0.0

    def connect(self) -> Client:
        return self.resources.enter_context(closing(self.library(self.cluster.seeds[self.library.listener])))

    def add_observers(self) -> None:
        listener = self.resources.enter_context(closing(Listener(self.cluster.seeds[CLUSTER])))
        listener.writer.config_set("notify-keyspace-events", EVENT_FLAGS)
        listener.writer.mset_nonatomic(dict.fromkeys(LISTED_KEYS, 1))
        numbers = itertools.count()
        lister = self.connect()
        self.observers = [
            Observer(lister, partial(missed_keys, lister)),
            Observer(lister, lambda: "" if listener.hears(next(numbers)) else "an event has not arrived"),
        ]

    def await_progress(self) -> None:
        """Waits until each thread succeeds again. Otherwise a cluster that refuses everything would pass."""
        since_s = time.time()
        time.sleep(STEADY_S)
        for worker, thread in self.threads.items():
            while not worker.has_succeeded(since_s):
                if thread.done():
                    thread.result()
                if time.time() > since_s + WAIT_S_MAX:
                    raise RuntimeError(f"a client has not recovered within {WAIT_S_MAX} s: {worker.calls[-1:]}")
                time.sleep(PAUSE_S_MAX)

    def restart(self) -> None:
        for member in self.cluster.members:
            report(f"  SIGTERM to member {member}")
            self.cluster.restart(member)
            self.await_progress()
        self.cluster.wait_for_masters()

    def kill(self) -> None:
        member = self.cluster.used_member()
        report(f"  SIGKILL to member {member}")
        # Before and after it: a call can fail before the process is gone, or start while it ends.
        kills_s.append(time.time())
        self.cluster.kill(member)
        kills_s.append(time.time())
        self.await_progress()
        self.cluster.start(member)
        self.cluster.wait_for_masters()

    def burst(self) -> None:
        clients = [self.connect() for _ in range(BURST_CLIENTS)] * BURST_THREADS
        # All keys have one slot, because one Python process cannot overload three members.
        keys = (f"{KEY_PREFIX}{{burst}}{number}" for number in itertools.count())
        writers = [Writer(client, Kind.COUNTERS, client.burst_mode, [next(keys)]) for client in clients]
        self.writers += writers
        together = threading.Barrier(len(writers))

        def send(writer: Writer) -> None:
            together.wait()
            writer.write(self.library.burst_writes)

        with cpu_quota(self.cluster, BURST_CORES):
            join([spawn(partial(send, writer)) for writer in writers])

    def run(self, event: str) -> None:
        stop = threading.Event()
        workers = (*self.writers, *self.consumers, *self.observers)
        self.threads = {worker: spawn(partial(worker.run, stop)) for worker in workers}
        try:
            self.await_progress()
            self.began_s = time.time()
            report(f"  the {event} begins")
            EVENTS[event](self)
            report(f"  the {event} has ended")
            self.cluster.wait_until(self.cluster.is_ready)
            self.await_progress()
        finally:
            stop.set()
        join(list(self.threads.values()))

    def findings(self) -> Iterator[tuple[str, Finding]]:
        reader = self.connect()
        for writer in self.writers:
            for key, writes in writer.writes.items():
                consumers = [it for it in self.consumers if it.key == key]
                state = reader.read(writer.kind, key, [write.number for write in writes])
                pop_timeouts = sum(call.timeouts for it in consumers for call, _ in it.calls)
                yield from ((key, it) for it in check(writes, [state, *(it.jobs for it in consumers)], pop_timeouts))

    def count(self) -> Counter[str]:
        """Returns the value of each column, and prints the first examples of each fault and each type of error."""
        counts: Counter[str] = Counter()
        examples: list[tuple[Call, str, str]] = []
        for key, (fault, write, is_excused) in self.findings():
            counts["excused" if is_excused else fault] += 1
            if not is_excused:
                examples.append((write.call, fault.upper(), f"write {write.number} of {key}; {write.error or 'OK'}"))
        for writer in self.writers:
            counts["acknowledged"] += sum(not it.error for writes in writer.writes.values() for it in writes)
            ends_s = [
                call.ended_s for call, error in writer.calls if not error and call.ended_s > self.began_s - STEADY_S
            ]
            pause_ms = max((round(1000 * (b - a)) for a, b in itertools.pairwise(ends_s)), default=0)
            counts[COLUMNS[-1]] = max(counts[COLUMNS[-1]], pause_ms)
        for call, text in (it for observer in self.observers for it in observer.missed):
            counts[Fault.MISSED] += 1
            examples.append((call, Fault.MISSED.upper(), text))
        for worker in (*self.writers, *self.consumers):
            for call, error in worker.calls:
                counts["timeouts"] += call.timeouts
                if error and call.ended_s >= self.began_s:
                    counts["errors"] += 1
                    error_type, _, message = error.partition(": ")
                    examples.append((call, error_type, message))

        shown: dict[str, set[Call]] = {}
        for call, title, text in sorted(examples, key=lambda it: it[0].ended_s):
            calls = shown.setdefault(title, set())
            if len(calls) < EXAMPLES and call not in calls:
                calls.add(call)
                print(f"    {clock(call.began_s)} to {clock(call.ended_s)} {title}: {text}")
        return counts


EVENTS: dict[str, Callable[[Trial], None]] = {
    "restart": Trial.restart,
    "kill": Trial.kill,
    "grow": lambda trial: trial.cluster.grow(),
    "drain": lambda trial: trial.cluster.drain(),
    "reshard": lambda trial: trial.cluster.reshard(),
    "burst": Trial.burst,
}


def is_possible(server: str, listener: str, event: str) -> bool:
    if event in ("kill", "grow"):
        return listener == CLUSTER
    if server == VALKEY:
        return listener in VALKEYS and (listener, event) != ("sentinel", "reshard")
    return (listener, event) != ("etcd", "reshard")  # its keyspace keeps one shard


def run_trial(server: str, library: type[Client], event: str, logs: Path) -> Counter[str]:
    """Returns the counts, and copies the members' logs to the new folder `logs`."""
    logs.mkdir()
    cluster = VALKEYS[library.listener]() if server == VALKEY else ShkvTarget(Path(server).resolve(), library.listener)
    with cluster, ExitStack() as resources:
        resources.callback(cluster.copy_logs, logs)
        cluster.wait_for_masters()
        trial = Trial(cluster, library, resources)
        trial.run(event)
        return trial.count()


def main() -> None:
    parser = argparse.ArgumentParser("bench/run checker", description=__doc__)
    parser.add_argument("server", metavar="SHKV", help=f"the path of the binary, or `{VALKEY}`")
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS, help="(all)")
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=EVENTS, help="(all); a burst needs root")
    arguments = parser.parse_args()
    if arguments.server != VALKEY and not Path(arguments.server).is_file():
        parser.error(f"there is no file {arguments.server}")
    pairs = itertools.product(arguments.clients, arguments.events)
    trials = [(name, event) for name, event in pairs if is_possible(arguments.server, CLIENTS[name].listener, event)]
    if not trials:
        parser.error("this server has none of these events for these clients")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped, too
    sys.setswitchinterval(THREAD_SWITCH_S)

    logs = Path(tempfile.mkdtemp(prefix="shkv-checker-logs-"))
    rows = []
    for number, (name, event) in enumerate(trials, 1):
        report(f"{name}, {event}")
        folder = logs / f"{number}-{name}-{event}"
        try:
            counts = run_trial(arguments.server, CLIENTS[name], event, folder)
        except Exception:  # noqa: BLE001 - the other trials still run
            traceback.print_exc()
            rows.append([name, event, *("?" for _ in COLUMNS)])
            continue
        rows.append([name, event, *(f"{counts[column]:,}" for column in COLUMNS)])
        if not any(counts[fault] for fault in Fault):
            shutil.rmtree(folder)

    print(pages.table(["client", "event", *COLUMNS], rows), flush=True)
    if failed := sorted(folder.name for folder in logs.iterdir()):
        sys.exit(f"bench/run: failed: {', '.join(failed)}; the logs are in {logs}")
    logs.rmdir()


if __name__ == "__main__":
    main()
