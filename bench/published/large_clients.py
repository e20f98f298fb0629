"""The keys and the clients of `bench/run large`.

valkey-benchmark has no skewed keys, and ends at the first error. To be as cheap, these clients format a pipeline in one
step, and count replies without parsing them. So no value contains a character that starts a reply.
"""

import base64
import random
import select
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import NamedTuple

from soak_clients import ErrorReply, Redis

STRING = b"s:%012d"
NUMBER = b"%012d"
VALUE = b"%b"
VALUES = 10_007
HOT_KEYS = 100
# A prime that scatters the frequent keys over all blocks.
SCATTER = 2_654_435_761
LOAD_CONNECTIONS = 3
LOAD_BATCH_KEYS = 1_000
REPLY_WITHIN_S = 30


def uniform(keys: int, count: int) -> list[int]:
    return random.choices(range(keys), k=count)


def skewed(keys: int, count: int) -> list[int]:
    """Follows Zipf's law with the exponent 1."""
    return [int(keys ** random.random()) * SCATTER % keys for _ in range(count)]


def hot(keys: int, count: int) -> list[int]:
    return [rank * SCATTER % keys for rank in uniform(HOT_KEYS, count)]


class Dataset:
    """Strings whose values are random but for `padding`. Mixed keys add expiring strings, hashes and counters."""

    def __init__(self, keys: int, value_bytes: int, padding: bytes = b"", is_mixed: bool = False) -> None:
        self.tenth = keys // 10 if is_mixed else 0
        self.strings = keys - 4 * self.tenth
        texts = (base64.b64encode(random.randbytes(value_bytes), b"._") for _ in range(VALUES))
        self.values = [(padding + text)[:value_bytes] for text in texts]

    def template(self, words: Sequence[bytes]) -> bytes:
        """Encodes a command with placeholders: a number for each key, and either a value for each, or none."""
        lengths = (len(self.values[0] if it == VALUE else it.replace(NUMBER, NUMBER % 0)) for it in words)
        return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % it for it in zip(lengths, words, strict=True))

    def fill(self, template: bytes, numbers: Sequence[int]) -> bytes:
        if VALUE not in template:
            return template % tuple(numbers)
        return template % tuple([it for number in numbers for it in (number, self.values[number % VALUES])])

    def batches(self, words: Sequence[bytes], numbers: Sequence[int]) -> Iterator[tuple[bytes, int]]:
        """Yields pipelines that write these keys, each with its number of commands."""
        templates: dict[int, bytes] = {}
        is_one = words[0] == b"MSET"
        for first in range(0, len(numbers), LOAD_BATCH_KEYS):
            part = numbers[first : first + LOAD_BATCH_KEYS]
            size = len(part)
            if size not in templates:
                all_words = [words[0], *list(words[1:]) * size]
                templates[size] = self.template(all_words) if is_one else self.template(words) * size
            yield self.fill(templates[size], part), 1 if is_one else size

    def all_keys(self) -> Iterator[tuple[bytes, int]]:
        yield from self.batches([b"MSET", b"c:" + NUMBER, b"1"], range(self.tenth))
        yield from self.batches([b"HSET", b"h:" + NUMBER, b"visits", b"1", b"profile", VALUE], range(self.tenth))
        yield from self.batches([b"MSET", STRING, VALUE], range(self.strings))
        yield from self.batches([b"SET", b"t:" + NUMBER, VALUE, b"EX", b"86400"], range(2 * self.tenth))

    def overwrites(self) -> Iterator[tuple[bytes, int]]:
        return self.batches([b"MSET", STRING, VALUE], uniform(self.strings, self.strings // 3))


def load(addr: str, batches: Iterator[tuple[bytes, int]], in_transactions: bool) -> None:
    """Sends the batches on several connections. `in_transactions` is for a server that would sync each command."""

    def send(client: Redis, batch: tuple[bytes, int]) -> None:
        commands, count = batch
        client.socket.settimeout(REPLY_WITHIN_S)
        client.socket.sendall(b"MULTI\r\n%bEXEC\r\n" % commands if in_transactions else commands)
        for _ in range(count + 2 * in_transactions):
            if isinstance(reply := client.reply(), ErrorReply):
                raise ConnectionError(f"the load has failed: {reply.decode()}")

    with ExitStack() as resources, ThreadPoolExecutor(LOAD_CONNECTIONS) as threads:
        clients = [resources.enter_context(closing(Redis(addr))) for _ in range(LOAD_CONNECTIONS)]
        sending = [threads.submit(lambda: None) for _ in clients]
        for number, batch in enumerate(batches):
            at = number % len(clients)
            sending[at].result()
            sending[at] = threads.submit(send, clients[at], batch)
        for it in sending:
            it.result()


class Clients(NamedTuple):
    """Connections that each keep one pipeline of a command in flight."""

    words: Sequence[bytes]
    depth: int = 1
    choose: Callable[[int, int], list[int]] = uniform
    connections: int = 50
    # The interval between the pipelines of a connection; 0 for no pause.
    every_s: float = 0
    expects_nil: bool = False


@dataclass
class Outcome:
    done: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    # With an interval, they count from the time at which a pipeline was due.
    latencies_s: list[float] = field(default_factory=list)

    def p99_ms(self) -> float:
        latencies_s = sorted(self.latencies_s) or [REPLY_WITHIN_S]
        return round(1000 * latencies_s[len(latencies_s) * 99 // 100], 1)


class Connection:
    def __init__(self, redis: Redis, data: Dataset, clients: Clients, outcome: Outcome) -> None:
        next(redis.call([b"PING"]))  # so that it has been accepted
        self.socket = redis.socket
        self.socket.settimeout(None)  # a timeout would add a system call to each one
        self.data = data
        self.clients = clients
        self.outcome = outcome
        self.template = data.template(clients.words) * clients.depth
        self.keys = self.template.count(NUMBER)
        self.items = len(clients.words) - 1 if clients.words[0] == b"MGET" else 1
        self.received = b""
        # The length of the replies to a pipeline without errors and missing keys, once it is known.
        self.usual_bytes = 0
        self.due = 0.0
        self.prepared: list[bytes] = []

    def pipeline(self) -> bytes:
        return self.data.fill(self.template, self.clients.choose(self.data.strings, self.keys))

    def prepare(self, keys: float) -> None:
        """Formats pipelines before the turn, so that the client does not limit the fastest server."""
        self.prepared = [self.pipeline() for _ in range(int(keys / self.keys))]

    def send(self) -> None:
        self.socket.sendall(self.prepared.pop() if self.prepared else self.pipeline())

    def receive(self) -> bool:
        """Returns whether the pipeline has all its replies."""
        part = self.socket.recv(1 << 16)
        if not part:
            raise ConnectionError
        self.received += part
        if len(self.received) == self.usual_bytes and b"-" not in self.received:
            self.outcome.done += self.clients.depth
        elif not self.count_if_complete(self.received):
            return False
        self.received = b""
        now = time.monotonic()
        self.outcome.latencies_s.append(now - self.due)
        self.due = self.due + self.clients.every_s if self.clients.every_s else now
        return True

    def count_if_complete(self, replies: bytes) -> bool:
        if not replies.endswith(b"\n"):
            return False
        errors = []
        nils = 0
        if b"-" in replies and (nils := replies.count(b"$-")) < replies.count(b"-"):
            lines = replies.splitlines(keepends=True)
            errors = [line[1:].split()[0].decode() for line in lines if line.startswith(b"-")]
            replies = b"".join(line for line in lines if not line.startswith(b"-"))
        # Each line ends an item, except for the heads of strings and arrays.
        heads = replies.count(b"$") - nils + (replies.count(b"*") if self.items > 1 else 0)
        if replies.count(b"\n") - heads < (self.clients.depth - len(errors)) * self.items:
            return False
        self.outcome.done += self.clients.depth - len(errors)
        if nils and not self.clients.expects_nil:
            errors += ["missing key"] * nils
        if errors:
            self.outcome.errors.update(errors)
        elif not nils:
            self.usual_bytes = len(replies)
        return True


def drive(connections: list[Connection], turn_s: float) -> None:
    """Sends pipelines for a turn, and awaits the last replies."""
    began = time.monotonic()
    end = began + turn_s
    idle = list(connections)
    in_flight: dict[int, Connection] = {}
    with select.epoll() as poll:

        def fail(connection: Connection) -> None:
            connection.outcome.errors["no reply"] += connection.clients.depth
            poll.unregister(connection.socket)
            del in_flight[connection.socket.fileno()]

        def proceed(connection: Connection) -> None:
            now = time.monotonic()
            if now >= end or connection.due >= end:
                # Pipelines that were due, but never sent, have waited at least until now.
                while connection.clients.every_s and connection.due < end:
                    connection.outcome.latencies_s.append(now - connection.due)
                    connection.due += connection.clients.every_s
            elif connection.due > now:
                idle.append(connection)
            else:
                in_flight[connection.socket.fileno()] = connection
                try:
                    connection.send()
                except OSError:
                    fail(connection)

        for it in connections:
            it.due = began
            poll.register(it.socket, select.EPOLLIN)
        while (idle or in_flight) and (now := time.monotonic()) < end + REPLY_WITHIN_S:
            for file, _ in poll.poll(max(0, min((it.due - now for it in idle), default=1))):
                try:
                    if file in in_flight and in_flight[file].receive():
                        proceed(in_flight.pop(file))
                except OSError:
                    fail(in_flight[file])
            for _ in range(len(idle)):
                proceed(idle.pop(0))
        for it in list(in_flight.values()):
            fail(it)
