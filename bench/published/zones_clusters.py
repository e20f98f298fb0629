"""The clusters of `servers`, with a delay on all connections between their members."""

import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from queue import Queue
from typing import Self

from servers import MEMBERS, Etcd, Shkv, Valkey, free_addrs, port_of

CHUNK_BYTES = 1 << 18
CHUNKS_MAX = 1024
# Sentinel's default is 30 s. This is the election timeout of etcd.
DOWN_AFTER_MS = 1000


def endpoint(addr: str) -> tuple[str, int]:
    return "127.0.0.1", int(port_of(addr))


def forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Passes on the bytes of one direction, and its end, after a delay."""
    chunks: Queue[tuple[float, bytes]] = Queue(CHUNKS_MAX)

    def receive() -> None:
        with suppress(OSError):
            while chunk := source.recv(CHUNK_BYTES):
                chunks.put((time.monotonic() + delay_s, chunk))
        chunks.put((time.monotonic() + delay_s, b""))

    threading.Thread(target=receive, daemon=True).start()
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            due, chunk = chunks.get()
            time.sleep(max(0, due - time.monotonic()))
            if not chunk:
                return target.shutdown(socket.SHUT_RDWR)
            target.sendall(chunk)


def delayed(addrs: list[str], round_trip_ms: int) -> list[str]:
    """Returns addresses that lead to `addrs` with a delay, until this process ends."""

    def accept(listener: socket.socket, addr: str) -> None:
        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(endpoint(addr))
            except OSError:
                client.close()
                continue
            for ends in ((client, server), (server, client)):
                threading.Thread(target=forward, args=(*ends, round_trip_ms / 2000), daemon=True).start()

    relays = free_addrs()
    for relay, addr in zip(relays, addrs, strict=True):
        threading.Thread(target=accept, args=(socket.create_server(endpoint(relay)), addr), daemon=True).start()
    return relays


class DistantShkv(Shkv):
    def __init__(self, binary: Path, round_trip_ms: int) -> None:
        super().__init__(binary, "redis")
        self.relays = delayed(self.nodes, round_trip_ms)

    def command(self, member: int) -> Sequence[object]:
        return [*super().command(member), "--advertise", self.relays[member], "--domain", member]


class DistantEtcd(Etcd):
    def __init__(self, round_trip_ms: int) -> None:
        super().__init__()
        self.listeners = self.peers
        self.peers = [f"http://{relay}" for relay in delayed(self.listeners, round_trip_ms)]

    def command(self, member: int) -> Sequence[object]:
        words = list(super().command(member))
        words[words.index("--listen-peer-urls") + 1] = self.listeners[member]
        return words


class DistantValkey(Valkey):
    """The processes after those of the members are their Sentinels."""

    def __init__(self, round_trip_ms: int) -> None:
        super().__init__()
        self.relays = delayed(self.addrs, round_trip_ms)
        self.sentinels = free_addrs()
        self.sentinel_relays = delayed(self.sentinels, round_trip_ms)

    def command(self, member: int) -> Sequence[object]:
        master = f"127.0.0.1 {port_of(self.relays[0])}"
        if member in MEMBERS:
            words = [*super().command(member), "--replica-announce-port", port_of(self.relays[member])]
            if member > 0:
                words[words.index("--replicaof") + 1] = master
            return words
        at = member - len(MEMBERS)
        config = self.folder / str(member) / "sentinel.conf"
        config.write_text(
            f"bind 127.0.0.1\nport {port_of(self.sentinels[at])}\n"
            f"sentinel announce-port {port_of(self.sentinel_relays[at])}\n"
            f"sentinel monitor m {master} 2\nsentinel down-after-milliseconds m {DOWN_AFTER_MS}\n"
            f"sentinel failover-timeout m {3 * DOWN_AFTER_MS}\n"
        )
        return ["valkey-server", config, "--sentinel"]

    def __enter__(self) -> Self:
        super().__enter__()
        # Only now, because a Sentinel looks for new replicas every ten seconds.
        for member in MEMBERS:
            self.start(len(MEMBERS) + member)
        return self

    def leader(self) -> int:
        return 0
