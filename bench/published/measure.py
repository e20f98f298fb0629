"""Measures shkv beside Valkey and etcd, and publishes the figures."""

import json
import os
import random
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import sha1
from itertools import count, islice
from pathlib import Path
from typing import Any

import figures
import pages
import publish
from failover import SIGNALS, kill_leader
from figures import DURABLE_VALKEY, ETCD, EVERYSEC_VALKEY, PREVIOUS, ROOT, SHKV, SPLIT_SHKV, VALKEY, Rounds
from servers import SETTLE_S, Etcd, Shkv, Valkey, call_etcd, port_of, run

# The rate of each system in one turn.
Turn = dict[str, float]

# A turn spans several flushes. Taking turns lets all systems meet the same phases of a machine whose speed varies.
TURN_S = int(os.environ.get("SHKV_BENCH_SECS", "5"))
ROUNDS = 3
ROUND_TURNS = 2
KILLS = 5
ROW_COUNTS = (100_000, 1_000_000, 10_000_000, 30_000_000)
# Long enough for puts to fill the memtables.
GROWTH_WARMUP_S = 10
LOADS = (0.1, 0.3, 0.5, 0.7, 0.85, 0.95)

# The workload, the clients, and the requests that each has in flight.
NATIVE_WORK = (("put", 64, 1), ("get", 64, 1), ("put", 16, 16), ("get", 16, 16))
REDIS_ROWS = ("-r", 100_000, "-d", 100)
REDIS_WORK = {
    "SET, one client": "-t set -c 1",
    "SET": "-t set",
    "GET": "-t get",
    "SET, pipelines of 16": "-t set -P 16",
    "GET, pipelines of 16": "-t get -P 16",
    "MSET of 10 keys": "-t mset",
    "ZADD, one large key": "-t zadd",
}
LIMITER = """local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'at')
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local tokens = math.min(100, (tonumber(bucket[1]) or 100) + (now - (tonumber(bucket[2]) or now)) / 100)
redis.call('HSET', KEYS[1], 'tokens', math.max(tokens - 1, 0), 'at', now)
redis.call('PEXPIRE', KEYS[1], 600000)
return tokens >= 1"""
QUEUE = """local id = redis.call('INCR', KEYS[1])
redis.call('HSET', 'job:' .. id, 'state', 'waiting', 'data', ARGV[1])
if redis.call('LPUSH', KEYS[2], id) > 1000 then redis.call('DEL', 'job:' .. redis.call('RPOP', KEYS[2])) end
return redis.call('XADD', KEYS[3], 'MAXLEN', '~', 1000, '*', 'added', id)"""
# The commands that a client sends at once, in the syntax of valkey-benchmark. They count as one operation.
DURABLE_WORK = {
    "SET": "SET s:__rand_int__ __data__",
    "pipelines of 16 SET": " ; ".join(["SET s:__rand_int__ __data__"] * 16),
    "INCR": "INCR n:__rand_int__",
    "HINCRBY": "HINCRBY h:__rand_int__ visits 1",
    "MULTI with two writes": "MULTI ; INCR n:__rand_int__ ; SET s:__rand_int__ __data__ ; EXEC",
    "LPUSH and RPOP, one list": "LPUSH list __data__ ; RPOP list",
    "XADD, one stream": "XADD stream MAXLEN ~ 10000 * field __data__",
    "ZADD, one large key": "ZADD scores __rand_int__ m:__rand_int__",
    "script: rate limiter": f"EVALSHA {sha1(LIMITER.encode()).hexdigest()} 1 limit:__rand_int__",
    "script: job queue": f"EVALSHA {sha1(QUEUE.encode()).hexdigest()} 3 job-id waiting events __data__",
}
FILL_SCORES = DURABLE_WORK["ZADD, one large key"].split()
SPLIT_WORK = ("SET, pipelines of 16", "GET, pipelines of 16", "MSET of 10 keys")
ETCD_WORK = {"puts_per_s": "conditional puts", "gets_per_s": "linearizable gets", "listed_per_s": "listed keys"}


def rounds_of(turns: list[Turn]) -> Rounds:
    """Divides the turns into successive rounds, and returns the mean rates."""
    length = len(turns) // ROUNDS
    parts = [turns[first : first + length] for first in range(0, len(turns), length)]
    return {system: [round(statistics.mean(it[system] for it in part), 1) for part in parts] for system in turns[0]}


def in_turn(measure: Callable[[str], float], addrs: Callable[[], dict[str, str]]) -> Turn:
    """Measures the systems in random order, because each may still be flushing while the next one is measured."""
    systems = addrs()
    return {system: measure(systems[system]) for system in random.sample(list(systems), len(systems))}


def redis_rate(options: str, addr: str) -> float:
    command = ["valkey-benchmark", "-p", port_of(addr), *REDIS_ROWS, "--duration", TURN_S, "--csv"]
    command += ["--seed", random.getrandbits(31)]  # its own seeds recur, and a ZADD that recurs changes nothing
    return float(run(*command, *options.split()).splitlines()[-1].split('"')[3])


def fill_redis(addr: str) -> None:
    """Writes the rows that GET reads."""
    run("valkey-benchmark", "-p", port_of(addr), *REDIS_ROWS, "-t", "set", "-P", 64, "-n", 500_000)


def job_rate(addr: str) -> float:
    return float(run(sys.executable, ROOT / "bench/jobs.py", f"redis://{addr}", TURN_S))


class Benchmark:
    def __init__(self, folder: Path, others: list[Path], round_turns: int) -> None:
        self.bench = folder / "shkv-bench"
        self.binaries = {SHKV: folder / "shkv"}
        self.binaries |= {PREVIOUS if len(others) == 1 else f"binary {it}": it for it in others}
        self.turns = ROUNDS * round_turns

    def compare_all(self, section: str, peer: str, turns: Iterable[dict[str, Turn]]) -> dict[str, Rounds]:
        """Takes the turns of all rounds, each with the rates of some kinds of work, and records them."""
        taken = list(islice(turns, self.turns))
        if len(taken) < self.turns:
            raise RuntimeError(f"the measurement of {section} has ended early")
        results = {work: rounds_of([it[work] for it in taken]) for work in taken[0]}
        for work, rounds in results.items():
            print(f"{section}, {work}: {figures.ratio(rounds, SHKV, peer):.2f}", file=sys.stderr)
            figures.write(section, work=work, peer=peer, turns=self.turns, rounds=rounds)
        return results

    def compare(self, section: str, work: str, peer: str, one_turn: Callable[[], Turn]) -> Rounds:
        return self.compare_all(section, peer, ({work: one_turn()} for _ in count()))[work]

    @contextmanager
    def clusters(self, front: str | None = None) -> Iterator[dict[str, Shkv]]:
        with ExitStack() as stack:
            clusters = {name: stack.enter_context(Shkv(binary, front)) for name, binary in self.binaries.items()}
            time.sleep(SETTLE_S)
            yield clusters

    def load(self, cluster: Shkv, work: tuple[str, int, int], *options: object, warmup_s: float = 0.3) -> Any:
        mode, clients, depth = work
        shape = ["--conns", clients, "--clients", clients, "--depth", depth, "--warmup-secs", warmup_s]
        command = [self.bench, mode, "--addr", ",".join(cluster.native), *shape, "--output", "json"]
        length = [] if "--secs" in options else ["--secs", TURN_S]
        result = json.loads(run(*command, *length, *options).splitlines()[-1])
        measured = [result, *(peer["measured"] for peer in result.get("peers", []))]
        if any(it["errors"] for it in measured):
            raise RuntimeError(f"requests have failed: {command}")
        return measured

    def machine(self, section: str, built_by: str | None) -> None:
        def version(*command: object) -> str:
            return str(re.findall(r"\d+\.\d+\.\d+", run(*command, "--version"))[0])

        versions = {name: version(binary) for name, binary in self.binaries.items()}
        if section in ("native", "redis", "shards", "durable"):
            versions[VALKEY] = version("valkey-server")
        if section in ("etcd", "failover"):
            versions[ETCD] = version("etcd")
        method = {"turn_s": TURN_S, "round_turns": self.turns // ROUNDS}
        publish.begin_run(self.binaries[SHKV], built_by, versions=versions, **method)

    def native(self) -> None:
        with Valkey() as valkey, Valkey("everysec") as everysec, self.clusters() as clusters:
            url = f"valkey://{valkey.addrs[0]}"
            peers = ("--peer", url, "--peer", f"valkey://{everysec.addrs[0]}")

            def one_turn(work: tuple[str, int, int]) -> Turn:
                rates: Turn = {}
                for name in random.sample(list(clusters), len(clusters)):  # as in `in_turn`
                    # Each binary takes turns with the peers, so that all are measured under the same conditions.
                    measured = self.load(clusters[name], work, *peers)
                    systems = (name, VALKEY, EVERYSEC_VALKEY) if name == SHKV else (name,)
                    rates |= {system: it["ops_per_sec"] for system, it in zip(systems, measured, strict=False)}
                return rates

            for work in NATIVE_WORK:
                rounds = self.compare("native", "{}, {} × {}".format(*work), VALKEY, partial(one_turn, work))
                if work == NATIVE_WORK[0]:
                    self.latencies(clusters[SHKV], url, max(rounds[SHKV]))

    def latencies(self, cluster: Shkv, url: str, rate_max: float) -> None:
        for load in LOADS:
            rate = round(load * rate_max)
            peers = ["--peer", url, "--peer", f"{url}?waitaof=1"]
            measured = self.load(cluster, NATIVE_WORK[0], "--rate", rate, *peers)
            for system, it in zip((SHKV, VALKEY, DURABLE_VALKEY), measured, strict=True):
                fields = {name: it[name] for name in ("ops_per_sec", "p50_us", "p99_us")}
                figures.write("latency", system=system, rate=rate, **fields)

    @contextmanager
    def redis_servers(self) -> Iterator[Callable[[], dict[str, str]]]:
        """Starts all systems, and yields a function that returns the address of each one's primary."""
        with Valkey() as valkey, Valkey("everysec") as everysec, self.clusters("redis") as clusters:
            peers = {VALKEY: valkey.addrs[0], EVERYSEC_VALKEY: everysec.addrs[0]}
            yield lambda: peers | {name: it.addrs[it.leader()] for name, it in clusters.items()}

    def redis(self) -> None:
        with self.redis_servers() as addrs:
            for addr in addrs().values():
                fill_redis(addr)
            for work, options in REDIS_WORK.items():
                self.compare("redis", work, VALKEY, partial(in_turn, partial(redis_rate, options), addrs))
        with self.redis_servers() as addrs:
            self.compare("redis", "jobs of one BullMQ worker", VALKEY, partial(in_turn, job_rate, addrs))

    def shards(self) -> None:
        binary = self.binaries[SHKV]
        with Valkey() as valkey, Shkv(binary, "redis") as whole, Shkv(binary, "redis") as split:
            run(binary, "keyspace", "reshard", "default", "--shards", 8, "--addr", ",".join(split.native))
            time.sleep(SETTLE_S)

            def addrs() -> dict[str, str]:
                own = {SHKV: whole.addrs[whole.leader()], SPLIT_SHKV: split.addrs[split.leader()]}
                return own | {VALKEY: valkey.addrs[0]}

            for addr in addrs().values():
                fill_redis(addr)
            for work in SPLIT_WORK:
                self.compare("shards", work, VALKEY, partial(in_turn, partial(redis_rate, REDIS_WORK[work]), addrs))

    def durable(self) -> None:
        with Valkey() as valkey, self.clusters("redis") as clusters:
            peer = valkey.addrs[0]

            def addrs() -> dict[str, str]:
                return {name: it.addrs[it.leader()] for name, it in clusters.items()} | {DURABLE_VALKEY: peer}

            def durable_rate(commands: str, addr: str) -> float:
                sent = f"{commands} ; WAITAOF 1 1 0" if addr == peer else commands
                return redis_rate(f"-- {sent}", addr) / len(sent.split(";"))  # it counts each command

            for addr in addrs().values():
                for script in (LIMITER, QUEUE):
                    run("valkey-cli", "-e", "-p", port_of(addr), "SCRIPT", "LOAD", script)
                run("valkey-benchmark", "-p", port_of(addr), *REDIS_ROWS, "-P", 64, "-n", 200_000, *FILL_SCORES)
            for work, commands in DURABLE_WORK.items():
                self.compare("durable", work, DURABLE_VALKEY, partial(in_turn, partial(durable_rate, commands), addrs))

    def etcd(self) -> None:
        with Etcd() as etcd, self.clusters("etcd") as clusters:
            addrs = {name: it.addrs for name, it in clusters.items()} | {ETCD: etcd.addrs}
            peers = [word for it in addrs.values() for word in ("--peer", "etcd://" + ",".join(it))]
            keys = ["--keys", 200_000, "--values", "json", "--value-bytes", 1_000]
            command = [self.bench, "kubernetes", *keys, "--secs", TURN_S, "--rounds", self.turns, *peers]

            def turns(output: Iterable[str]) -> Iterator[dict[str, Turn]]:
                lines = (line | {"listed_per_s": 100_000 / line["list_s"]} for line in map(json.loads, output))
                while len(turn := dict(zip(addrs, lines, strict=False))) == len(addrs):
                    yield {work: {name: it[field] for name, it in turn.items()} for field, work in ETCD_WORK.items()}

            with subprocess.Popen([str(word) for word in command], stdout=subprocess.PIPE, text=True) as process:
                try:
                    self.compare_all("etcd", ETCD, turns(process.stdout or ()))
                    if process.poll():
                        raise RuntimeError(f"requests have failed: {command}")
                finally:
                    process.kill()

    def failover(self) -> None:
        starts: dict[str, Callable[[], Shkv | Etcd]] = {SHKV: partial(Shkv, self.binaries[SHKV], "etcd"), ETCD: Etcd}
        for system, start in starts.items():
            with start() as cluster:
                call_etcd(cluster.addrs[0], "kv/put", {"key": "AQ=="})  # creates the keyspace
                time.sleep(SETTLE_S)
                for fault in SIGNALS:
                    kills = [kill_leader(cluster, fault, it) for it in range(KILLS)]
                    figures.write("failover", system=system, fault=fault, kills=kills)

    def growth(self) -> None:
        with Shkv(self.binaries[SHKV], options=["--cache-bytes", "64MiB"]) as cluster:
            for loaded, rows in zip((0, *ROW_COUNTS), ROW_COUNTS, strict=False):
                line = '"$1" rows --keys "$2" | tail -n "+$3" | "$4" load - --addr "$5"'
                arguments = [self.bench, rows, loaded + 1, cluster.binary, cluster.native[0]]
                run("bash", "-o", "pipefail", "-c", line, "load", *arguments)
                disk_bytes = cluster.disk_bytes()
                options = ["--keys", rows, "--secs", 2 * TURN_S]
                self.load(cluster, ("get", 1, 256), "--keys", rows)
                read_before = cluster.read_bytes()
                gets = self.load(cluster, ("get", 1, 256), *options, warmup_s=0)[0]
                get_bytes = round((cluster.read_bytes() - read_before) / (gets["ops_per_sec"] * 2 * TURN_S))
                puts = self.load(cluster, ("put", 1, 256), *options, warmup_s=GROWTH_WARMUP_S)[0]
                options += ["--ttl-secs", 86_400]
                sessions = self.load(cluster, ("put", 1, 256), *options, warmup_s=GROWTH_WARMUP_S)[0]
                rates = {"gets_per_s": gets["ops_per_sec"], "puts_per_s": puts["ops_per_sec"]}
                rates["sessions_per_s"] = sessions["ops_per_sec"]
                sizes = {"disk_bytes": disk_bytes, "memory_bytes": cluster.memory_bytes(), "get_bytes": get_bytes}
                figures.write("growth", rows=rows, put_p99_us=puts["p99_us"], **rates, **sizes)
                print(f"growth: {rows:,} rows", file=sys.stderr)


def main() -> None:
    sections = ["durable", "redis", "native", "shards", "etcd", "failover", "growth"]
    parser = publish.argument_parser("bench/run", __doc__)
    parser.add_argument("--previous", type=Path, action="append", default=[], help="the previous release's binary")
    parser.add_argument("--only", choices=sections, action="append", help="measure only this section")
    parser.add_argument("--turns", type=int, default=ROUND_TURNS, help="the turns in each round")
    arguments = parser.parse_args()
    if arguments.turns < 1:
        parser.error(f"--turns is {arguments.turns}; the minimum is 1")
    benchmark = Benchmark(arguments.folder, arguments.previous, arguments.turns)
    selected = arguments.only or sections
    began = time.monotonic()
    try:
        for number, section in enumerate(selected, 1):
            minutes = (time.monotonic() - began) / 60
            print(f"== {section} ({number} of {len(selected)}, after {minutes:.0f} minutes)", file=sys.stderr)
            benchmark.machine(section, arguments.built_by)
            getattr(benchmark, section)()
            print(pages.PARTS[section](), end="\n\n", flush=True)
            if not arguments.print:
                publish.publish()
    except (FileNotFoundError, RuntimeError) as error:
        sys.exit(f"bench/run: {error}")


if __name__ == "__main__":
    main()
