"""Measures writes and a failover of shkv, etcd and Valkey with a delay between their members, and prints a table."""

import argparse
import asyncio
import base64
import json
import random
import re
import statistics
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from servers import MEMBERS, SETTLE_S
from zones_clusters import DistantEtcd, DistantShkv, DistantValkey, endpoint

ROUND_TRIPS_MS = (2, 40)
TURN_S = 2
VALUE = b"v" * 100
# Clients that never pause would send in step with each other.
PAUSE_MAX_S = 0.01
ATTEMPT_EVERY_S = 0.02
RECOVERED_WITHIN_S = 60
COLUMNS = ("1 writer, ms", "8 writers, ms", "64 writers, writes/s", "kill, s")

Write = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
DistantCluster = DistantEtcd | DistantShkv | DistantValkey


class WriteError(OSError):
    """A write was not acknowledged."""


def new_key() -> bytes:
    return b"key%d" % random.randrange(100_000)


async def redis_set(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, waits: bool = False) -> None:
    writer.write(b"SET %s %s\r\n%s" % (new_key(), VALUE, b"WAIT 1 0\r\n" if waits else b""))
    if (reply := await reader.readline()) != b"+OK\r\n":
        raise WriteError(reply)
    if waits and (reply := await reader.readline()) not in (b":1\r\n", b":2\r\n"):
        raise WriteError(reply)


async def etcd_put(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    body = json.dumps({"key": base64.b64encode(new_key()).decode(), "value": base64.b64encode(VALUE).decode()})
    writer.write(f"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    if not length or not head.startswith(b"HTTP/1.1 200"):
        raise WriteError(head)
    await reader.readexactly(int(length[1]))


async def latencies_s(write: Write, addr: str, clients: int, pause_max_s: float) -> list[float]:
    """Returns the times of the writes that are acknowledged within a turn."""
    times: list[float] = []
    end = time.monotonic() + TURN_S

    async def client() -> None:
        reader, writer = await asyncio.open_connection(*endpoint(addr))
        with closing(writer):
            while (started := time.monotonic()) < end:
                await write(reader, writer)
                if (now := time.monotonic()) <= end:
                    times.append(now - started)
                await asyncio.sleep(random.uniform(0, pause_max_s))

    await asyncio.gather(*(client() for _ in range(clients)))
    return times


def measure_writes(write: Write, addr: str) -> list[float]:
    medians_s = [statistics.median(asyncio.run(latencies_s(write, addr, it, PAUSE_MAX_S))) for it in (1, 8)]
    return [1000 * it for it in medians_s] + [len(asyncio.run(latencies_s(write, addr, 64, 0))) / TURN_S]


async def time_to_write_s(write: Write, addrs: list[str]) -> float:
    """Returns the time until any member acknowledges a write. Attempts overlap, because etcd drops some."""
    started = time.monotonic()
    acknowledged: list[float] = []

    async def attempt(addr: str) -> None:
        with suppress(OSError, EOFError):
            reader, writer = await asyncio.open_connection(*endpoint(addr))
            with closing(writer):
                await write(reader, writer)
                acknowledged.append(time.monotonic() - started)

    attempts: list[asyncio.Task[None]] = []
    async with asyncio.timeout(RECOVERED_WITHIN_S):
        while not acknowledged:
            attempts += (asyncio.create_task(attempt(addr)) for addr in addrs)
            await asyncio.sleep(ATTEMPT_EVERY_S)
    return acknowledged[0]


def measure(cluster: DistantCluster, write: Write) -> list[float]:
    """Returns a figure for each of the columns."""
    # The clients get a process of their own, so that they do not hold up the relays.
    with cluster, ProcessPoolExecutor(1, get_context("spawn")) as clients:
        time.sleep(SETTLE_S)
        leader = cluster.leader()
        figures = clients.submit(measure_writes, write, cluster.addrs[leader]).result()
        cluster.kill(leader)
        return [*figures, asyncio.run(time_to_write_s(write, [cluster.addrs[it] for it in MEMBERS if it != leader]))]


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run zones", description=__doc__)
    parser.add_argument("folder", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--built-by", help=argparse.SUPPRESS)
    parser.add_argument("--previous", type=Path, metavar="SHKV", help="also measure the previous release")
    parser.add_argument("--rounds", type=int, default=3, help="new clusters of each system, whose median counts (3)")
    args = parser.parse_args()
    systems: dict[str, tuple[Callable[[int], DistantCluster], Write]] = {
        "shkv": (partial(DistantShkv, args.folder / "shkv"), redis_set),
        "etcd": (DistantEtcd, etcd_put),
        "Valkey, `WAIT 1`": (DistantValkey, partial(redis_set, waits=True)),
    }
    if args.previous:
        systems["previous shkv"] = (partial(DistantShkv, args.previous), redis_set)

    print(f"| round trip | system | {' | '.join(COLUMNS)} |\n|---|---|{'---:|' * len(COLUMNS)}")
    for round_trip_ms in ROUND_TRIPS_MS:
        rounds = [
            {name: measure(create(round_trip_ms), write) for name, (create, write) in systems.items()}
            for _ in range(args.rounds)
        ]
        for name in systems:
            one, eight, rate, kill = map(statistics.median, zip(*(it[name] for it in rounds), strict=True))
            print(f"| {round_trip_ms} ms | {name} | {one:.1f} | {eight:.1f} | {rate:,.0f} | {kill:.2f} |", flush=True)


if __name__ == "__main__":
    main()
