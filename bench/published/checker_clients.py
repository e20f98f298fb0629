"""The client libraries of the checker, with their default settings. Threads share a client."""

import asyncio
import functools
import threading
from collections.abc import Callable, Coroutine, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import aetcd
import glide
import redis
from checker_clusters import MASTER
from zones_clusters import endpoint

KEY_PREFIX = "checked:"
POP_WAIT_S = 1
# Valkey walks all keys for a pattern, and the counters add many.
SCAN_COUNT = 1_000
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException, aetcd.ClientError, glide.GlideError)
# GLIDE's default of 250 ms would often pass on a busy machine, and so excuse its faults.
GLIDE_TIMEOUT_MS = 5_000


class Kind(StrEnum):
    LIST = "list"
    # Each increment has a counter of its own. In a sum, a lost and a doubled one would cancel.
    COUNTERS = "counters"
    QUEUE = "queue"


class Mode(StrEnum):
    SINGLE = "single"
    PIPELINE = "pipeline"
    MULTI = "multi"


class Item(NamedTuple):
    key: str
    number: int


class Timeouts(threading.local):
    """The number of times that a client's own timeout has passed in the current thread."""

    count = 0


timeouts = Timeouts()


def count_timeouts_of_redis_py() -> None:
    """Observes its connections, because its retries hide timeouts from the caller.

    Counts only requests with a key. The timeout of a handshake or of a question to Sentinel explains no effect.
    """
    send = redis.Connection.send_packed_command
    read = redis.Connection.read_response

    def counted(connection: Any, method: Callable[..., object], *arguments: object, **options: object) -> object:
        try:
            return method(connection, *arguments, **options)
        except redis.TimeoutError:
            timeouts.count += connection.has_sent_key
            raise

    def counted_send(connection: Any, chunks: list[bytes], check_health: bool = True) -> None:
        has_key = any(KEY_PREFIX.encode() in chunk for chunk in chunks)
        connection.has_sent_key = has_key
        counted(connection, send, chunks, check_health)
        connection.has_sent_key = has_key  # again, because `send` may have made a handshake

    redis.Connection.send_packed_command = counted_send
    redis.Connection.read_response = functools.partialmethod(counted, read)


count_timeouts_of_redis_py()


class Routes(threading.local):
    """The members to which redis-py has assigned the keys of the current thread's pipeline."""

    def __init__(self) -> None:
        self.members: dict[object, object] = {}
        # Whether one key went to two members. No server can keep the order of its commands then.
        self.is_split = False


routes = Routes()


def observe_routes_of_redis_py() -> None:
    """It looks up the slot of each command separately, while other threads can change its table."""
    append = redis.cluster.NodeCommands.append
    write = redis.cluster.NodeCommands.write

    def observed_append(member: Any, command: Any) -> None:
        routes.is_split |= routes.members.setdefault(command.args[1], member) is not member
        append(member, command)

    def observed_write(member: Any) -> None:
        routes.members.clear()
        write(member)

    redis.cluster.NodeCommands.append = observed_append
    redis.cluster.NodeCommands.write = observed_write


observe_routes_of_redis_py()


class Client:
    """An adapter for one library. Its calls raise only `ERRORS`."""

    # The option of `shkv serve` whose addresses it gets.
    listener: str
    modes: Sequence[Mode] = tuple(Mode)
    burst_mode = Mode.PIPELINE
    burst_writes = 500

    def __init__(self, addrs: list[str]) -> None:
        raise NotImplementedError

    def write(self, kind: Kind, mode: Mode, items: Sequence[Item]) -> Sequence[object]:
        """Writes in one call, and returns a reply or an exception for each item."""
        raise NotImplementedError

    def pop(self, key: str) -> int | None:
        raise NotImplementedError

    def read(self, kind: Kind, key: str, numbers: Sequence[int]) -> list[int]:
        """Returns the number of each effect on a key, oldest first. `numbers` are those that were sent."""
        raise NotImplementedError

    def listings(self, pattern: str) -> list[list[bytes]]:
        """Returns the matching keys of a Redis Cluster, once for each way to list them."""
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError


class RedisPy(Client):
    db: Any

    def write(self, kind: Kind, mode: Mode, items: Sequence[Item]) -> Sequence[object]:
        db = self.db if mode == Mode.SINGLE else self.db.pipeline(transaction=mode == Mode.MULTI)
        if kind == Kind.COUNTERS:
            replies = [db.hincrby(f"{key}:{number}", "count", 1) for key, number in items]
        else:
            replies = [db.lpush(key, number) for key, number in items]
        return replies if mode == Mode.SINGLE else list(db.execute(raise_on_error=False))

    def pop(self, key: str) -> int | None:
        job = self.db.brpop([key], POP_WAIT_S)
        return int(job[1]) if job else None

    def read(self, kind: Kind, key: str, numbers: Sequence[int]) -> list[int]:
        if kind != Kind.COUNTERS:
            return [int(it) for it in reversed(self.db.lrange(key, 0, -1))]
        pipeline = self.db.pipeline(transaction=False)
        for number in numbers:
            pipeline.hget(f"{key}:{number}", "count")
        counts = zip(numbers, pipeline.execute(), strict=True)
        return [number for number, count in counts for _ in range(int(count or 0))]

    def close(self) -> None:
        self.db.close()


class RedisPySentinel(RedisPy):
    listener = "sentinel"

    def __init__(self, addrs: list[str]) -> None:
        self.db = redis.Sentinel([endpoint(it) for it in addrs]).master_for(MASTER)


class RedisPyCluster(RedisPy):
    listener = "redis-cluster"

    def __init__(self, addrs: list[str]) -> None:
        self.db = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*endpoint(it)) for it in addrs])

    def listings(self, pattern: str) -> list[list[bytes]]:
        return [self.db.keys(pattern, target_nodes=self.db.PRIMARIES), list(self.db.scan_iter(pattern, count=SCAN_COUNT))]


@functools.cache
def event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def wait_for(call: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(call, event_loop()).result()


class Glide(Client):
    """It multiplexes one connection to each member, so a thread that blocks gets a client of its own."""

    listener = "redis-cluster"

    def __init__(self, addrs: list[str]) -> None:
        glide.Logger.set_logger_config(glide.LogLevel.OFF)
        nodes = [glide.NodeAddress(*endpoint(it)) for it in addrs]
        self.config = glide.GlideClusterClientConfiguration(nodes, request_timeout=GLIDE_TIMEOUT_MS)
        self.db = self.call(glide.GlideClusterClient.create(self.config))
        self.blocking: dict[int, Any] = {}

    @staticmethod
    def call(call: Coroutine[Any, Any, Any]) -> Any:
        try:
            return wait_for(call)
        except glide.TimeoutError:
            timeouts.count += 1
            raise

    def write(self, kind: Kind, mode: Mode, items: Sequence[Item]) -> Sequence[object]:
        db = self.db if mode == Mode.SINGLE else glide.ClusterBatch(is_atomic=mode == Mode.MULTI)
        calls: list[Any]
        if kind == Kind.COUNTERS:
            calls = [db.hincrby(f"{key}:{number}", "count", 1) for key, number in items]
        else:
            calls = [db.lpush(key, [str(number)]) for key, number in items]
        if mode == Mode.SINGLE:
            return [self.call(it) for it in calls]
        return list(self.call(self.db.exec(db, raise_on_error=False)))

    def pop(self, key: str) -> int | None:
        thread = threading.get_ident()
        if thread not in self.blocking:
            self.blocking[thread] = self.call(glide.GlideClusterClient.create(self.config))
        job = self.call(self.blocking[thread].brpop([key], POP_WAIT_S))
        return int(job[1]) if job else None

    def read(self, kind: Kind, key: str, numbers: Sequence[int]) -> list[int]:
        if kind != Kind.COUNTERS:
            return [int(it) for it in reversed(self.call(self.db.lrange(key, 0, -1)))]
        batch = glide.ClusterBatch(is_atomic=False)
        for number in numbers:
            batch.hget(f"{key}:{number}", "count")
        counts = zip(numbers, self.call(self.db.exec(batch, raise_on_error=True)), strict=True)
        return [number for number, count in counts for _ in range(int(count or 0))]

    def listings(self, pattern: str) -> list[list[bytes]]:
        cursor = glide.ClusterScanCursor()
        keys = []
        while not cursor.is_finished():
            cursor, page = self.call(self.db.scan(cursor, match=pattern, count=SCAN_COUNT))
            keys += page
        return [keys]

    def close(self) -> None:
        for db in (self.db, *self.blocking.values()):
            wait_for(db.close())


class Aetcd(Client):
    """Each write puts a new key, whose version counts its effects, and whose revision orders them. Has no timeout."""

    listener = "etcd"
    modes = (Mode.SINGLE, Mode.MULTI)
    burst_mode = Mode.MULTI
    burst_writes = 128  # etcd's limit for a transaction

    def __init__(self, addrs: list[str]) -> None:
        # aetcd joins both parts to a target of gRPC, which fails over between its addresses.
        hosts, _, port = f"ipv4:{','.join(addrs)}".rpartition(":")
        self.db = aetcd.Client(hosts, int(port))
        wait_for(self.db.connect())

    def write(self, kind: Kind, mode: Mode, items: Sequence[Item]) -> Sequence[object]:
        rows = [(f"{key}/{number:09}".encode(), b"%d" % number) for key, number in items]
        if mode == Mode.SINGLE:
            return [wait_for(self.db.put(*row)) for row in rows]
        _, replies = wait_for(self.db.transaction([], [self.db.transactions.put(*row) for row in rows], []))
        return list(replies)

    def pop(self, key: str) -> int | None:
        for job in wait_for(self.db.get_prefix(f"{key}/".encode())):
            if wait_for(self.db.delete(job.key)):
                return int(job.value)
        return None

    def read(self, kind: Kind, key: str, numbers: Sequence[int]) -> list[int]:
        rows = sorted(wait_for(self.db.get_prefix(f"{key}/".encode())), key=lambda row: row.create_revision)
        return [int(row.value) for row in rows for _ in range(row.version)]

    def close(self) -> None:
        wait_for(self.db.close())


CLIENTS: dict[str, type[Client]] = {
    "sentinel": RedisPySentinel,
    "cluster": RedisPyCluster,
    "glide": Glide,
    "etcd": Aetcd,
}
