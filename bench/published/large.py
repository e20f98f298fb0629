"""Measures millions of keys in memory, and more data than memory on a slow disk, beside Valkey and Kvrocks.

Exits with 1 if a bar is missed. The part `cold` needs root, FUSE, loop devices and cgroups.
"""

import argparse
import itertools
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import figures
import large_bars as bars
import pages
import publish
from figures import KVROCKS, PREVIOUS, SHKV, VALKEY, Record
from large_clients import STRING, VALUE, Clients, Connection, Dataset, Outcome, drive, hot, load, skewed
from large_clusters import (
    Kvrocks,
    RedisCluster,
    SteadyValkey,
    limit_memory,
    master_addr,
    memory_groups,
    processor_s,
    terms,
    wait_for_rest,
)
from servers import SETTLE_S, Shkv, run
from slow_disk import SlowDisk, slow_disk
from soak import positive, report
from soak_clients import Redis

DURABILITY = {
    SHKV: "responds when two of three replicas have synced a write",
    VALKEY: "responds when the master has synced its log, once for all waiting writes; two replicas follow later",
    KVROCKS: "responds when the master has synced its log, for each command of a pipeline; two replicas follow later",
}
PROGRAMS = {VALKEY: "valkey-server", KVROCKS: "kvrocks"}
SMALL_KEYS = 100_000
PREPARED_KEYS_PER_S = 700_000
PREPARED_KEYS_MAX = 5_000_000
# The half of a value of 100 bytes that compresses.
PADDING = b'{"kind":"session","state":"signed in","identifier":'

GETS = Clients([b"GET", STRING])
SETS = Clients([b"SET", STRING, VALUE])
PIPELINED_GETS = GETS._replace(depth=16)
PIPELINED_SETS = SETS._replace(depth=16)
MGETS = Clients([b"MGET", *[STRING] * 10])
WRITER = Clients([b"MSET", *[STRING, VALUE] * 100], connections=1, every_s=0.02)
HOT_READERS = GETS._replace(choose=hot, connections=4, every_s=0.04)

# The first clients of a work are measured.
Work = list[Clients]


def with_skew(*work: Clients) -> Work:
    return [clients._replace(choose=skewed) for clients in work]


READS = {
    bars.GET: [PIPELINED_GETS],
    bars.SKEWED_GET: with_skew(PIPELINED_GETS),
    bars.ABSENT_GET: [Clients([b"GET", STRING + b"x"], depth=16, expects_nil=True)],
    "GET, 50 × 1": [GETS],
    "MGET of 10 keys, 50 × 1": [MGETS],
}
WRITES = {
    bars.MIXED_GET: [PIPELINED_GETS, WRITER],
    bars.SKEWED_MIXED_GET: with_skew(PIPELINED_GETS, WRITER),
    bars.SET: [PIPELINED_SETS],
}
SMALL = {**READS, "SET, 50 × 1": [SETS], bars.SET: [PIPELINED_SETS]}
COLD = {
    "GET, 50 × 1": [GETS],
    "GET, 50 × 1, skewed": with_skew(GETS),
    bars.SET: [PIPELINED_SETS],
    "SET, 50 × 1, skewed": with_skew(SETS),
    "SET XX, 50 × 1": [Clients([*SETS.words, b"XX"])],
    "GET beside writes, 50 × 1": [GETS, WRITER],
    "GET beside writes, 50 × 1, skewed": with_skew(GETS, WRITER),
}
# The turn of `bars.SET` is this much longer than the others, so that it includes compaction.
SET_TURNS = 2


class Subject:
    """A running cluster, and its results."""

    def __init__(self, system: str, cluster: RedisCluster, data: Dataset, disk: SlowDisk | None = None) -> None:
        self.system = system
        self.cluster = cluster
        self.data = data
        self.disk = disk
        self.record: Record = {"system": system, "works": {}}

    def load(self) -> None:
        began = time.monotonic()
        load(master_addr(self.cluster), self.data.all_keys(), self.system == KVROCKS)
        report(f"{self.system}: loaded in {time.monotonic() - began:.0f} s")

    def rest(self, within_s: int) -> None:
        if not wait_for_rest(self.cluster, within_s):
            report(f"{self.system}: not at rest after {within_s} s")

    def read_files(self) -> None:
        """Brings the rows into the page cache."""
        for path in [*self.cluster.folder.rglob("rows.*"), *self.cluster.folder.rglob("*.sst")]:
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass

    def turn(self, work: Work, turn_s: float) -> Record:
        addr = master_addr(self.cluster)
        outcomes = [Outcome() for _ in work]
        with ExitStack() as resources:
            connections = [
                Connection(resources.enter_context(closing(Redis(addr))), self.data, clients, outcome)
                for clients, outcome in zip(work, outcomes, strict=True)
                for _ in range(clients.connections)
            ]
            if len(work) == 1 and work[0].depth > 1 and VALUE not in work[0].words:
                for connection in connections:
                    connection.prepare(min(turn_s * PREPARED_KEYS_PER_S, PREPARED_KEYS_MAX) / len(connections))
            reads = self.disk.reads() if self.disk else 0
            used_s = processor_s(self.cluster)
            began = time.monotonic()
            drive(connections, turn_s)
            took_s = time.monotonic() - began
            used_s = processor_s(self.cluster) - used_s
        done = outcomes[0].done
        turn: Record = {"per_s": round(done / took_s), "us": round(1e6 * used_s / max(done, 1), 1)}
        turn["errors"] = dict(sum((it.errors for it in outcomes), Counter[str]()))
        for clients, outcome in zip(work, outcomes, strict=True):
            if clients == HOT_READERS:
                turn["hot_ms"] = outcome.p99_ms()
            elif clients.words == WRITER.words:
                turn["written_per_s"] = round(outcome.done * WRITER.words.count(STRING) / took_s)
        if self.disk:
            turn["disk_reads"] = round((self.disk.reads() - reads) / max(done, 1), 2)
        return turn

    def measure(self, name: str, work: Work, turn_s: float) -> None:
        turn = self.turn(work, turn_s)
        report(f"{self.system}, {name}: {turn}")
        self.record["works"].setdefault(name, []).append(turn)

    def serves(self) -> bool:
        with closing(Redis(self.cluster.addrs[0])) as client:
            return list(client.call([b"SET restarted 1", b"GET " + STRING % 0])) == [b"OK", self.data.values[0]]


class Large:
    def __init__(self, arguments: argparse.Namespace) -> None:
        self.options = arguments
        self.systems = [it for it in DURABILITY if it.lower() not in arguments.without]

    def cluster(self, system: str, memory_mib: int | None = None) -> RedisCluster:
        if system in (SHKV, PREVIOUS):
            return Shkv(self.options.folder / "shkv" if system == SHKV else self.options.previous, "redis")
        return SteadyValkey() if system == VALKEY else Kvrocks(memory_mib)

    def take_turns(self, resources: ExitStack, systems: list[str], keys: int, works: dict[str, Work]) -> list[Subject]:
        """Starts and loads the systems, and measures them in rounds."""
        data = Dataset(keys, 100, PADDING, is_mixed=True)
        subjects = []
        for system in systems:
            subject = Subject(system, self.cluster(system), data)
            subjects.append(subject)
            resources.enter_context(subject.cluster)
            subject.record["keys"] = keys
            subject.load()
        for subject in subjects:
            subject.rest(self.options.rest_secs)
        for subject in subjects:
            subject.read_files()
            subject.turn([PIPELINED_GETS], 2 * self.options.secs)  # fills its caches
        for _, name, subject in itertools.product(range(self.options.rounds), works, subjects):
            subject.measure(name, works[name], self.options.secs)
        return subjects

    def small(self) -> list[Record]:
        with ExitStack() as resources:
            return [it.record for it in self.take_turns(resources, [SHKV, PREVIOUS], SMALL_KEYS, SMALL)]

    def cached(self) -> list[Record]:
        with ExitStack() as resources:
            subjects = self.take_turns(resources, self.systems, self.options.keys, READS)
            # Without rounds, or a system would compact during the turns of the others.
            for subject in subjects:
                subject.read_files()
                load(master_addr(subject.cluster), subject.data.overwrites(), in_transactions=False)
                subject.measure(bars.OVERWRITTEN_GET, [PIPELINED_GETS], self.options.secs)
                for name, work in WRITES.items():
                    subject.measure(name, work, self.options.write_secs)
                subject.record["write_s"] = self.options.write_secs
                for member in subject.cluster.members:
                    subject.cluster.kill(member)
            return [it.record for it in subjects]

    def cold(self) -> list[Record]:
        return [self.cold_system(it) for it in self.systems if it != VALKEY]

    def cold_system(self, system: str) -> Record:
        options = self.options
        data_bytes = round(options.times_memory * options.memory_mib) << 20
        data = Dataset(data_bytes // options.value_bytes, options.value_bytes)
        with ExitStack() as resources:
            disk = resources.enter_context(slow_disk(12 * data_bytes + (64 << 30)))
            cluster = self.cluster(system, options.memory_mib)
            cluster.folder.rmdir()
            cluster.folder = disk.folder / "members"
            cluster.folder.mkdir()
            groups = resources.enter_context(memory_groups(cluster))
            limit_memory(groups, options.memory_mib)  # default settings follow the limit at the start
            resources.enter_context(cluster)
            subject = Subject(system, cluster, data, disk)
            subject.record |= {it: getattr(options, it) for it in ("memory_mib", "value_bytes", "minutes")}
            subject.record["keys"] = data.strings
            self.measure_cold(subject, disk, groups)
            for bar in bars.check([subject.record]):
                report(f"{bar.name}: {bar.measured}; the bar is {bar.limit}")
            return subject.record

    def measure_cold(self, subject: Subject, disk: SlowDisk, groups: list[Path]) -> None:
        cluster = subject.cluster
        turn_s = 60 * self.options.minutes / (len(COLD) - 1 + SET_TURNS)
        limit_memory(groups, None)
        subject.load()
        subject.rest(self.options.rest_secs)
        subject.read_files()
        subject.measure(bars.CACHED_SET, COLD[bars.SET], SET_TURNS * turn_s)

        # A crash under writes leaves the most log to replay.
        for member in cluster.members:
            cluster.kill(member)
        disk.unmount()
        disk.mount()
        disk.delay_reads(self.options.read_ms)
        subject.record["read_ms"] = round(disk.read_ms(1), 2)
        report(f"a read takes {subject.record['read_ms']} ms, and {disk.read_ms(8):.2f} ms with eight in flight")
        limit_memory(groups, self.options.memory_mib)
        began = time.monotonic()
        for member in cluster.members:
            cluster.start(member)
        cluster.wait_until(subject.serves)
        subject.record["restart_s"] = round(time.monotonic() - began, 1)
        report(f"{subject.system}: restarted in {subject.record['restart_s']} s")
        cluster.wait_until(cluster.is_ready)
        subject.turn([HOT_READERS], SETTLE_S)

        first_terms = terms(cluster)
        for name, work in COLD.items():
            subject.measure(name, [*work, HOT_READERS], turn_s * (SET_TURNS if name == bars.SET else 1))
            cluster.wait_until(lambda: True)  # fails if a member has ended, as for lack of memory
        cluster.wait_until(cluster.is_ready)
        subject.record["elections"] = sum(term - first_terms.get(it, term) for it, term in terms(cluster).items())


def count(text: str) -> int:
    return int(positive(str(int(text))))


def parse_arguments() -> argparse.Namespace:
    parser = publish.argument_parser("bench/run large", __doc__)
    add = parser.add_argument
    add("--only", action="append", choices=pages.LARGE_PARTS, help="measure and replace this part; can be repeated")
    add("--without", action="append", choices=("valkey", "kvrocks"), default=[], help="leave out this peer")
    add("--previous", type=Path, metavar="SHKV", help="small: the binary of the previous release")
    add("--keys", type=count, default=5_000_000, help="cached: the number of keys (5000000)")
    add("--rounds", type=count, default=3, help="small, cached: the number of rounds (3)")
    add("--secs", type=positive, default=3, help="small, cached: the length of a turn in a round (3)")
    add("--write-secs", type=positive, default=90, help="cached: the length of each of three turns with writes (90)")
    add("--rest-secs", type=count, default=60, help="the longest wait for compaction after a load (60)")
    add("--memory-mib", type=count, default=1024, help="cold: the memory limit of each member (1024)")
    add("--times-memory", type=positive, default=4, help="cold: the size of all values, divided by that limit (4)")
    add("--value-bytes", type=count, default=1000, help="cold: the size of a value (1000)")
    add("--read-ms", type=positive, default=1, help="cold: the delay of a read from the disk (1)")
    add("--minutes", type=positive, default=10, help="cold: the length of a system's turns under the limit (10)")
    arguments = parser.parse_args()
    arguments.only = arguments.only or [it for it in pages.LARGE_PARTS if it != "small" or arguments.previous]
    if "small" in arguments.only and not arguments.previous:
        parser.error("the part `small` needs --previous")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped, too
    large = Large(arguments)
    programs = {it: PROGRAMS[it] for it in large.systems if it != SHKV} | {PREVIOUS: arguments.previous}
    missed = []
    try:
        versions = {name: re.findall(r"\d+\.\d+\.\d+", run(it, "--version"))[0] for name, it in programs.items() if it}
        publish.begin_run(arguments.folder / "shkv", arguments.built_by, versions=versions, turn_s=arguments.secs)
        for system in large.systems:
            print(f"{system} {DURABILITY[system]}.", flush=True)
        for part in dict.fromkeys(arguments.only):
            records = {"small": large.small, "cached": large.cached, "cold": large.cold}[part]()
            print(f"\n{pages.large_tables(records)}\n", flush=True)
            missed += [f"{part}: {bar.name}" for bar in bars.check(records) if not bar.is_met]
            if not arguments.print and part != "small":
                for record in records:
                    figures.write(f"large_{part}", **record)
                publish.publish()
    except (OSError, RuntimeError, subprocess.CalledProcessError, KeyboardInterrupt) as error:
        sys.exit(f"bench/run: {str(error) or 'interrupted'}")
    if missed:
        sys.exit(f"bench/run: missed: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
