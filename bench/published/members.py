"""Measures how throughput grows with the number of members, each with the same CPU quota, and prints tables.

Each load gets a new cluster of each size, warms it up with writes, and has the same requests in flight at all sizes.
Needs Docker on this machine, and enough cores for all quotas and the clients.
"""

import argparse
import json
import os
import random
import shutil
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from subprocess import TimeoutExpired

from charts import COLOURS, Line, draw_members
from figures import ETCD, SHKV, VALKEY
from members_clusters import (
    COPIES,
    SLOTS,
    Containers,
    Image,
    Placement,
    ShkvContainers,
    ValkeyContainers,
    image_of,
    process_time_s,
)
from servers import SETTLE_S, port_of, run

IN_FLIGHT = 288
PIPELINES = 36
PIPELINE_DEPTH = 32
VALUE_BYTES = 100
# valkey-benchmark connects only to the masters that it finds at its start, so the warm-up restarts it.
WARMUP_STEP_S = 15
VALKEY_WARMUP_MAX_S = 10
ATTEMPTS_MAX = 3
CLIENT_TIMEOUT_S = 600
ONE_PER_MEMBER = 0
COLUMNS = ("members", "per second", "lowest–highest", "shards", "leaders", "clients, cores", "members, % of quota")


@dataclass(frozen=True)
class Load:
    """The titles of a load's rows, and its line in the chart."""

    line: Line
    writes: str
    reads: str | None


LOADS = {
    "native": Load(Line("native client", COLOURS[SHKV], "--"), "native put", "native get"),
    "sentinel": Load(Line("by Sentinel", COLOURS[ETCD], "-"), "`SET` by Sentinel", "`GET` by Sentinel"),
    "pipelined": Load(Line("pipelines at all members", COLOURS[ETCD], ":"), "pipelined `SET` at all members", None),
    "cluster": Load(Line("cluster clients", COLOURS[SHKV], "-"), "`SET`, cluster clients", "`GET`, cluster clients"),
    "valkey": Load(Line("Valkey Cluster", COLOURS[VALKEY], "-"), "`SET`, Valkey Cluster", "`GET`, Valkey Cluster"),
}

# Applies a load for some seconds, and returns the operations per second.
Work = Callable[[int], float]
# The operations per second of each row, by the number of members.
Rates = dict[str, dict[int, float]]


@dataclass(frozen=True)
class Clients:
    write: Work
    read: Work
    # Writes the keys that `read` asks for.
    fill: Callable[[], object]


@dataclass(frozen=True)
class Turn:
    rate: float
    client_cores: float
    member_cores: list[float]


class SlotsMovedError(RuntimeError):
    """A rate is invalid, because valkey-benchmark counts each `MOVED` as a completed request."""


def native_clients(cluster: ShkvContainers, bench: Path, keys: int) -> Clients:
    def rate(mode: str, seconds: int) -> float:
        shape = ["--conns", 1, "--depth", IN_FLIGHT, "--keys", keys, "--value-bytes", VALUE_BYTES]
        command = [bench, mode, "--addr", ",".join(cluster.native), *shape, "--warmup-secs", 0.5, "--secs", seconds]
        result = json.loads(run(*command, "--output", "json", timeout_s=seconds + CLIENT_TIMEOUT_S).splitlines()[-1])
        if result["errors"]:
            raise RuntimeError(f"{result['errors']} native {mode}s have failed")
        return float(result["ops_per_sec"])

    # shkv-bench loads missing keys before it reads.
    return Clients(write=partial(rate, "put"), read=partial(rate, "get"), fill=partial(rate, "get", 1))


def redis_rate(addr: str, *options: object) -> float:
    command = ["valkey-benchmark", "-p", port_of(addr), "-d", VALUE_BYTES, "--seed", random.getrandbits(31), "--csv"]
    return float(run(*command, *options, timeout_s=CLIENT_TIMEOUT_S).splitlines()[-1].split('"')[3])


def fill_in_order(cluster: ShkvContainers, keys: int) -> None:
    redis_rate(cluster.primary(), "-t", "set", "-r", keys, "-n", keys, "--sequential", "-c", 8, "-P", PIPELINE_DEPTH)


def sentinel_clients(cluster: ShkvContainers, keys: int) -> Clients:
    def rate(test: str, seconds: int) -> float:
        return redis_rate(cluster.primary(), "-t", test, "-r", keys, "-c", IN_FLIGHT, "--duration", seconds)

    return Clients(write=partial(rate, "set"), read=partial(rate, "get"), fill=partial(fill_in_order, cluster, keys))


def pipelined_clients(cluster: ShkvContainers, keys: int) -> Clients:
    size = len(cluster.members)

    def rate(test: str, seconds: int) -> float:
        def rate_at(member: int) -> float:
            shape = ["-c", len(range(member, PIPELINES, size)), "-P", PIPELINE_DEPTH]
            return redis_rate(cluster.addrs[member], "-t", test, "-r", keys, *shape, "--duration", seconds)

        with ThreadPoolExecutor(size) as threads:
            return sum(threads.map(rate_at, cluster.members))

    return Clients(write=partial(rate, "set"), read=partial(rate, "get"), fill=partial(fill_in_order, cluster, keys))


def cluster_clients(cluster: Containers, keys: int) -> Clients:
    # Each request also gets the tag of a random slot, so `-r` counts the keys of one slot.
    slot_keys = max(1, round(keys / SLOTS))
    benchmark = partial(redis_rate, cluster.addrs[0], "--cluster", "-r", slot_keys, "-c", IN_FLIGHT)

    def rate(test: str, seconds: int) -> float:
        masters = cluster.masters()
        result = benchmark("-t", test, "--duration", seconds)
        if cluster.masters() != masters:
            raise SlotsMovedError("slots have moved during a turn; raise --warmup")
        return result

    # Each pipeline fills one slot, but a random one. Three pipelines for each slot reach about 95 % of the keys.
    fill = partial(benchmark, "-t", "set", "-n", 3 * SLOTS * slot_keys, "-P", slot_keys, "--sequential")
    return Clients(write=partial(rate, "set"), read=partial(rate, "get"), fill=fill)


@contextmanager
def started(load: str, image: Image, size: int, args: argparse.Namespace) -> Iterator[tuple[Containers, Clients]]:
    """Starts the cluster that a load needs."""
    if load == "valkey":
        with ValkeyContainers(image, size, args.quota) as valkey:
            valkey.form()
            yield valkey, cluster_clients(valkey, args.keys)
        return
    with ShkvContainers(image, size, args.quota, redis_cluster=load == "cluster") as shkv:
        time.sleep(SETTLE_S)
        if args.shards is not None:
            shkv.spread(size if args.shards == ONE_PER_MEMBER else args.shards)
        clients = {
            "native": native_clients(shkv, args.folder / "shkv-bench", args.keys),
            "sentinel": sentinel_clients(shkv, args.keys),
            "pipelined": pipelined_clients(shkv, args.keys),
            "cluster": cluster_clients(shkv, args.keys),
        }
        yield shkv, clients[load]


def warm_up(work: Work, seconds: int) -> None:
    """Applies a load. Failures are only reported: valkey-benchmark exits where other clients would reconnect."""
    end = time.monotonic() + seconds
    failures = 0
    while (left_s := round(end - time.monotonic())) > 0:
        try:
            work(min(left_s, WARMUP_STEP_S))
        except SlotsMovedError:
            pass
        except RuntimeError as error:
            failures += 1
            if failures > ATTEMPTS_MAX:
                raise
            print(f"during the warm-up: {error}", file=sys.stderr)
            time.sleep(1)


def take_turn(work: Work, seconds: int, pids: list[list[str]]) -> Turn:
    def processor_times_s() -> list[float]:
        own = os.times()
        return [own.children_user + own.children_system, *(sum(map(process_time_s, member)) for member in pids)]

    start = time.monotonic()
    before = processor_times_s()
    rate = work(seconds)
    elapsed_s = time.monotonic() - start
    clients, *members = ((new - old) / elapsed_s for old, new in zip(before, processor_times_s(), strict=True))
    return Turn(rate=rate, client_cores=clients, member_cores=members)


def take_valid_turn(work: Work, seconds: int, pids: list[list[str]]) -> Turn:
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return take_turn(work, seconds, pids)
        except RuntimeError as error:
            print(f"repeating a turn: {error}", file=sys.stderr)
    return take_turn(work, seconds, pids)


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def print_head(*columns: str) -> None:
    print_row("load", *columns)
    print(f"|---|{'---:|' * len(columns)}", flush=True)


def placement_cells(before: Placement, after: Placement) -> list[str]:
    pairs = ((before.shards, after.shards), (before.leaders, after.leaders))
    return [str(new) if old == new else f"{old} → {new}" for old, new in pairs]


def measure_row(title: str, cluster: Containers, work: Work, args: argparse.Namespace) -> float:
    """Takes the turns, prints their row, and returns the median rate."""
    before = cluster.placement()
    pids = cluster.pids()
    turns = [take_valid_turn(work, args.secs, pids) for _ in range(args.turns)]
    rates = [turn.rate for turn in turns]
    median = statistics.median(rates)
    shares = [statistics.mean(turn.member_cores[it] for turn in turns) / cluster.quota for it in cluster.members]
    print_row(
        title,
        len(cluster.members),
        f"{median:,.0f}",
        f"{min(rates):,.0f}–{max(rates):,.0f}",
        *placement_cells(before, cluster.placement()),
        f"{statistics.mean(turn.client_cores for turn in turns):.2f}",
        " ".join(f"{100 * share:.0f}" for share in sorted(shares, reverse=True)),
    )
    return median


def measure_load(name: str, args: argparse.Namespace, rates: Rates) -> None:
    """Measures a load at all sizes, and adds its rows to `rates`."""
    load = LOADS[name]
    binary = program("valkey-server") if name == "valkey" else args.shkv
    warmup_s = min(args.warmup, VALKEY_WARMUP_MAX_S) if name == "valkey" else args.warmup
    with image_of(binary) as image:
        for size in args.sizes:
            with started(name, image, size, args) as (cluster, clients):
                warm_up(clients.write, warmup_s)
                rates.setdefault(load.writes, {})[size] = measure_row(load.writes, cluster, clients.write, args)
                if load.reads and not args.no_reads:
                    clients.fill()
                    rates.setdefault(load.reads, {})[size] = measure_row(load.reads, cluster, clients.read, args)


def print_summary(rates: Rates, sizes: list[int]) -> None:
    print()
    print_head(*(f"{size} members" for size in sizes), f"{sizes[-1]} ÷ {sizes[0]}")
    for title, row in rates.items():
        ratio = f"{row[sizes[-1]] / row[sizes[0]]:.2f}" if sizes[-1] in row and row[sizes[0]] else "–"
        print_row(title, *(f"{row[size]:,.0f}" if size in row else "–" for size in sizes), ratio)


def program(name: str | Path) -> Path:
    path = shutil.which(name)
    if not path:
        sys.exit(f"bench/run members: {name} is missing; see bench/run --help")
    return Path(path)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench/run members", description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, help=argparse.SUPPRESS)
    add("--built-by", help=argparse.SUPPRESS)
    add("--sizes", type=int, nargs="+", default=[3, 6, 9], metavar="N", help="numbers of members (3 6 9)")
    add("--loads", nargs="+", choices=LOADS, default=list(LOADS), metavar="LOAD", help=f"of {', '.join(LOADS)} (all)")
    add("--no-reads", action="store_true", help="measure only writes")
    add("--quota", type=float, default=0.15, metavar="CORES", help="CPU quota of each member (0.15)")
    add("--warmup", type=int, default=75, metavar="SECS", help=f"(75; for Valkey at most {VALKEY_WARMUP_MAX_S})")
    add("--turns", type=int, default=5, help="turns, whose median counts (5)")
    add("--secs", type=int, default=5, help="length of a turn (5)")
    add("--keys", type=int, default=100_000, help=f"(100000; for cluster clients rounded to a multiple of {SLOTS})")
    add("--shards", type=int, metavar="N", help="reshard and spread the leaders by hand; 0 is one shard per member")
    add("--shkv", type=Path, help="measure this binary instead, such as the previous release")
    add("--chart", action="store_true", help="write docs/pictures/members.svg")
    args = parser.parse_args()
    args.sizes = sorted(set(args.sizes))
    args.folder = args.folder.resolve()
    args.shkv = (args.shkv or args.folder / "shkv").resolve()
    if args.sizes[0] < COPIES or args.sizes[-1] > PIPELINES:
        parser.error(f"--sizes are {args.sizes}; each must be from {COPIES} to {PIPELINES}")
    for option in ("quota", "turns", "secs", "keys"):
        if getattr(args, option) <= 0:
            parser.error(f"--{option} is {getattr(args, option)}; it must be above 0")
    return args


def main() -> None:
    args = parse_arguments()
    program("docker")
    for name in args.loads:
        program("valkey-server" if name == "valkey" else args.shkv)
        program(args.folder / "shkv-bench" if name == "native" else "valkey-benchmark")
    # Containers outlive this process unless it unwinds.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))

    rates: Rates = {}
    failed: list[str] = []
    print_head(*COLUMNS)
    for name in args.loads:
        try:
            measure_load(name, args, rates)
        except (RuntimeError, OSError, TimeoutExpired) as error:
            print(f"{name}: {error}", file=sys.stderr)
            failed.append(name)
    if len(args.sizes) > 1:
        print_summary(rates, args.sizes)
    if failed:
        sys.exit(f"bench/run members: these loads have failed: {', '.join(failed)}")
    if args.chart:
        writes = {load.line: rates[load.writes] for load in LOADS.values() if load.writes in rates}
        reads = {load.line: rates[load.reads] for load in LOADS.values() if load.reads in rates}
        draw_members({"writes": writes, "reads": reads}, args.quota)


if __name__ == "__main__":
    main()
