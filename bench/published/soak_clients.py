"""The clients of a soak. Each writes batches on one connection, and remembers which writes were acknowledged.

Batches and plain sockets keep Python's share of the processors small.
"""

import base64
import http.client
import json
import random
import socket
import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from servers import call_etcd, port_of
from soak_cluster import SoakCluster, text

PIPELINE = 50
TIMEOUT_S = 10
RECONNECT_AFTER_S = 0.05
# A client that is further behind its schedule drops the writes that were due.
CATCH_UP_S = 0.5
SESSION_TTL_S = 10
KEPT_SESSION_TTL_S = 30 * 86_400
QUEUE_LENGTH = 10_000
PLAYERS = 100_000
ETCD_KEYS = 10_000
ETCD_PUTS = 10
COMPACT_EVERY_S = 30
PAGE_ITEMS = 10_000

# What a cluster has of one client's writes.
State = dict[bytes, bytes]


class ErrorReply(bytes):
    """The text of a Redis error."""


# Stands for the missing reply on a connection that the member has closed before the client's timeout.
CLOSED = ErrorReply(b"UNKNOWN closed")


class Redis:
    def __init__(self, addr: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", int(port_of(addr))), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def reply(self) -> Any:
        line = self.input.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the connection was closed")
        kind = line[:1]
        rest = line[1:-2]
        if kind == b"$":
            return None if rest == b"-1" else self.bulk(int(rest))
        if kind == b"*":
            return [self.reply() for _ in range(int(rest))]
        return ErrorReply(rest) if kind == b"-" else rest

    def bulk(self, length: int) -> bytes:
        data = self.input.read(length + 2)
        if len(data) < length + 2:
            raise ConnectionError("the connection was closed")
        return data[:-2]

    def call(self, commands: list[bytes]) -> Iterator[Any]:
        """Sends inline commands, and returns their replies as they arrive."""
        self.socket.sendall(b"\r\n".join(commands) + b"\r\n")
        return (self.reply() for _ in commands)


def read_collection(cluster: SoakCluster, command: bytes) -> list[bytes]:
    """Reads all pages with a command that has placeholders for the first and the last index."""
    items: list[bytes] = []
    first = 0
    with closing(Redis(cluster.addrs[0])) as redis:
        while page := next(redis.call([command % (first, first + PAGE_ITEMS - 1)])):
            if isinstance(page, ErrorReply):
                raise ConnectionError(page.decode())
            items += page
            first += PAGE_ITEMS
    return items


class Client:
    """Only the thread of `run` changes a client, except that others set `rate` and pop `latencies_s`."""

    name: str
    batch = PIPELINE

    def __init__(self, addrs: list[str], member: int) -> None:
        self.addrs = deque(addrs)
        self.addrs.rotate(-member)
        self.rate = float("inf")
        self.acknowledged = 0
        self.errors: Counter[str] = Counter()
        self.unknown_replies = 0
        self.latencies_s: deque[float] = deque(maxlen=100_000)

    def write_batch(self) -> None:
        raise NotImplementedError

    def read(self, cluster: SoakCluster) -> State:
        raise NotImplementedError

    def count_wrong(self, state: State) -> int:
        """Counts the items of `state` that are missing, or contradict the replies that this client has received."""
        raise NotImplementedError

    def count_unanswered(self, state: State) -> int:
        """Counts the writes that took effect although their connection, or their call of etcd, failed early."""
        raise NotImplementedError

    def fail_over(self, error: Exception) -> None:
        self.errors[type(error).__name__] += 1
        self.addrs.rotate(-1)
        time.sleep(RECONNECT_AFTER_S)

    def run(self, stop: threading.Event) -> None:
        due = time.monotonic()
        while not stop.wait(max(0, due - time.monotonic())):
            began = time.monotonic()
            self.write_batch()
            ended = time.monotonic()
            self.latencies_s.append(ended - began)
            due = max(due + self.batch / self.rate, ended - CATCH_UP_S)


class RedisClient(Client):
    connection: Redis | None = None

    def call(self, commands: list[bytes]) -> list[Any]:
        """Returns a reply for each command, also if the connection fails. No command is repeated."""
        replies: list[Any] = []
        missing = ErrorReply(b"TRYAGAIN")
        try:
            self.connection = self.connection or Redis(self.addrs[0])
            replies.extend(self.connection.call(commands))
        except OSError as error:
            if self.connection:
                missing = ErrorReply(b"UNKNOWN") if isinstance(error, TimeoutError) else CLOSED
                self.connection.close()
            self.connection = None
            self.fail_over(error)
        self.unknown_replies += sum(isinstance(it, ErrorReply) and it.startswith(b"UNKNOWN") for it in replies)
        replies += [missing] * (len(commands) - len(replies))
        errors = [reply.split()[0].decode() for reply in replies if isinstance(reply, ErrorReply)]
        self.errors.update(errors)
        self.acknowledged += len(replies) - len(errors)
        return replies


class Sessions(RedisClient):
    """Creates keys that expire. The first of each batch outlives the run, so that it can be verified."""

    name = "sessions"

    def __init__(self, cluster: SoakCluster) -> None:
        super().__init__(cluster.addrs, 0)
        self.kept: State = {}
        self.unanswered: set[bytes] = set()

    def write_batch(self) -> None:
        rows = [(b"session/%016x" % random.getrandbits(64), text(200)) for _ in range(PIPELINE)]
        ttls = [KEPT_SESSION_TTL_S] + [SESSION_TTL_S] * (PIPELINE - 1)
        replies = self.call([b"SET %b %b EX %d" % (*row, ttl) for row, ttl in zip(rows, ttls, strict=True)])
        if replies[0] == b"OK":
            self.kept.update(rows[:1])
        elif replies[0] is CLOSED:
            self.unanswered.add(rows[0][0])

    def read(self, cluster: SoakCluster) -> State:
        return {key: value for key, value in (line.split() for line in cluster.scan("session/"))}

    def count_wrong(self, state: State) -> int:
        return len(self.kept.items() - state.items())

    def count_unanswered(self, state: State) -> int:
        return len(self.unanswered & state.keys())


class Queue(RedisClient):
    """Pushes numbered jobs to one list, and pops them once it has `QUEUE_LENGTH`."""

    name = "queue"

    def __init__(self, cluster: SoakCluster) -> None:
        super().__init__(cluster.addrs, 1)
        self.pushes = 0
        self.waiting: OrderedDict[bytes, None] = OrderedDict()
        # Jobs whose push or pop has an unknown outcome.
        self.uncertain: set[bytes] = set()
        self.unexpected_pops = 0
        self.unanswered_pushes: set[bytes] = set()
        self.unanswered_pops: set[bytes] = set()

    def write_batch(self) -> None:
        pops = PIPELINE // 2 if len(self.waiting) >= QUEUE_LENGTH else 0
        jobs = [b"%d:%b" % (self.pushes + it, text(100)) for it in range(PIPELINE - pops)]
        self.pushes += len(jobs)
        replies = self.call([b"RPUSH queue " + job for job in jobs] + [b"LPOP queue"] * pops)
        for job, reply in zip(jobs, replies, strict=False):
            if not isinstance(reply, ErrorReply):
                self.waiting[job] = None
            elif reply.startswith(b"UNKNOWN"):
                self.uncertain.add(job)
            if reply is CLOSED:
                self.unanswered_pushes.add(job)
        for reply in replies[len(jobs) :]:
            if reply is CLOSED:
                self.unanswered_pops.add(next(iter(self.waiting)))
            if isinstance(reply, ErrorReply):
                if reply.startswith(b"UNKNOWN"):
                    self.uncertain.add(self.waiting.popitem(last=False)[0])
            elif reply in self.waiting:
                del self.waiting[reply]
            elif reply in self.uncertain:
                self.uncertain.remove(reply)
            elif reply is not None:
                self.unexpected_pops += 1

    def read(self, cluster: SoakCluster) -> State:
        return {b"%d" % at: job for at, job in enumerate(read_collection(cluster, b"LRANGE queue %d %d"))}

    def count_wrong(self, state: State) -> int:
        jobs = set(state.values())
        missing = len(self.waiting.keys() - jobs)
        surplus = len(state) - len(jobs & (self.waiting.keys() | self.uncertain))
        return missing + surplus + self.unexpected_pops

    def count_unanswered(self, state: State) -> int:
        never_seen = self.uncertain - set(state.values())
        return len(self.unanswered_pushes - never_seen) + len(self.unanswered_pops & never_seen)


class WriteCounts:
    """The number of writes of each key, which reveals the loss of one that a later write has replaced."""

    def __init__(self) -> None:
        self.acknowledged: Counter[bytes] = Counter()
        self.unknown: Counter[bytes] = Counter()
        # The part of `unknown` that `count_unanswered` checks.
        self.unanswered: Counter[bytes] = Counter()

    def count_wrong(self, found: dict[bytes, int]) -> int:
        keys = found.keys() | self.acknowledged.keys()
        return sum(not 0 <= found.get(key, 0) - self.acknowledged[key] <= self.unknown[key] for key in keys)

    def count_unanswered(self, found: dict[bytes, int]) -> int:
        explained = self.acknowledged + self.unknown - self.unanswered
        return ((Counter(found) - explained) & self.unanswered).total()


class Leaderboard(RedisClient):
    """Adds 1 to the scores of random members of one sorted set."""

    name = "leaderboard"

    def __init__(self, cluster: SoakCluster) -> None:
        super().__init__(cluster.addrs, 2)
        self.counts = WriteCounts()

    def write_batch(self) -> None:
        players = [b"player%d" % it for it in random.choices(range(PLAYERS), k=PIPELINE)]
        for player, reply in zip(players, self.call([b"ZINCRBY board 1 " + it for it in players]), strict=True):
            if not isinstance(reply, ErrorReply):
                self.counts.acknowledged[player] += 1
            elif reply.startswith(b"UNKNOWN"):
                self.counts.unknown[player] += 1
            if reply is CLOSED:
                self.counts.unanswered[player] += 1

    def read(self, cluster: SoakCluster) -> State:
        items = read_collection(cluster, b"ZRANGE board %d %d WITHSCORES")
        return dict(zip(items[::2], items[1::2], strict=True))

    def count_wrong(self, state: State) -> int:
        return self.counts.count_wrong({player: int(score) for player, score in state.items()})

    def count_unanswered(self, state: State) -> int:
        return self.counts.count_unanswered({player: int(score) for player, score in state.items()})


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


class EtcdPuts(Client):
    """Overwrites keys through the JSON gateway, and compacts their history as Kubernetes does."""

    name = "etcd"
    batch = ETCD_PUTS

    def __init__(self, cluster: SoakCluster) -> None:
        super().__init__(cluster.etcd, 0)
        self.connection = http.client.HTTPConnection(self.addrs[0], timeout=TIMEOUT_S)
        self.counts = WriteCounts()
        self.compacted_at = time.monotonic()
        self.compact_revision: str | None = None

    def call(self, path: str, request: object) -> Any:
        """Returns the response, or None if the outcome is unknown."""
        try:
            self.connection.request("POST", f"/v3/kv/{path}", json.dumps(request).encode())
            response = self.connection.getresponse()
            body = response.read()
            if response.status == http.client.OK:
                return json.loads(body)
            self.errors[f"HTTP {response.status}"] += 1
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            self.fail_over(error)
            self.connection = http.client.HTTPConnection(self.addrs[0], timeout=TIMEOUT_S)
        return None

    def write_batch(self) -> None:
        keys = [b"pod/%d" % it for it in random.sample(range(ETCD_KEYS), ETCD_PUTS)]
        puts = [{"request_put": {"key": encoded(key), "value": encoded(text(1000))}} for key in keys]
        timeouts = self.errors[TimeoutError.__name__]
        response = self.call("txn", {"success": puts})
        if response is None:
            self.counts.unknown.update(keys)
            if self.errors[TimeoutError.__name__] == timeouts:
                self.counts.unanswered.update(keys)
            return
        self.counts.acknowledged.update(keys)
        self.acknowledged += len(keys)
        if time.monotonic() > self.compacted_at + COMPACT_EVERY_S:
            if self.compact_revision:
                self.call("compaction", {"revision": self.compact_revision})
            self.compacted_at = time.monotonic()
            self.compact_revision = response["header"]["revision"]

    def read(self, cluster: SoakCluster) -> State:
        request = {"key": encoded(b"pod/"), "range_end": encoded(b"pod0")}
        rows = call_etcd(cluster.etcd[0], "kv/range", request).get("kvs", [])
        return {base64.b64decode(it["key"]): f"{it['version']} {it['value']}".encode() for it in rows}

    def count_wrong(self, state: State) -> int:
        return self.counts.count_wrong({key: int(value.split()[0]) for key, value in state.items()})

    def count_unanswered(self, state: State) -> int:
        return self.counts.count_unanswered({key: int(value.split()[0]) for key, value in state.items()})
