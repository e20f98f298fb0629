"""The cluster of a soak, with its rows and its jobs. Every wait ends at the deadline of the current step."""

import http.client
import json
import os
import random
import re
import shutil
import subprocess
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from servers import MEMBERS, Shkv, free_addrs, run

ROW_BYTES = 1000
MOMENT_EVERY_S = 10
MOMENTS_KEPT = 3
POLL_S = 0.25
# The controller moves replicas in steps. It has finished when it starts no move for this long.
BALANCED_AFTER_S = 3

_random = random.Random(0)
_words = [_random.randbytes(_random.randint(2, 5)).hex().encode() for _ in range(2000)]
_text = b"-".join(_random.choices(_words, k=200_000))


def text(length: int) -> bytes:
    """Returns random words without whitespace."""
    first = random.getrandbits(20)
    return _text[first : first + length]


def disk_mib(folder: Path) -> int:
    blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # deleted meanwhile
                blocks += os.stat(f"{parent}/{name}").st_blocks
    return blocks * 512 >> 20


class SoakCluster(Shkv):
    """Members with listeners for Redis and etcd. Their logs, and those of commands, are copied to `logs` at the end."""

    def __init__(self, binary: Path, logs: Path) -> None:
        super().__init__(binary, "redis")
        self.etcd = free_addrs()
        self.logs = logs
        self.deadline = 0.0
        self.newest = MEMBERS[-1]

    def __exit__(self, *_: object) -> None:
        try:
            self.logs.mkdir()
            for log in self.folder.glob("*.log"):
                shutil.copy(log, self.logs)
        finally:
            super().__exit__()

    def command(self, member: int) -> Sequence[object]:
        if member in MEMBERS:
            return [*super().command(member), "--etcd", self.etcd[member]]
        identity = ["--name", member, "--data", self.folder / str(member), "--join", ",".join(self.native)]
        native, node, web = free_addrs()
        return [self.binary, "serve", *identity, "--listen", native, "--node-listen", node, "--http", web]

    def left_s(self) -> float:
        left_s = self.deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("it has not ended in time")
        return left_s

    def poll(self, condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(min(POLL_S, self.left_s()))

    def words(self, *arguments: object) -> list[str]:
        return [str(word) for word in (self.binary, *arguments, "--addr", ",".join(self.native))]

    def call(self, *arguments: object) -> str:
        return run(*self.words(*arguments), timeout_s=self.left_s())

    def spawn(self, *arguments: object) -> subprocess.Popen[bytes]:
        with (self.folder / f"{arguments[0]}.log").open("ab") as log:
            return subprocess.Popen(self.words(*arguments), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    @contextmanager
    def piped(self, *arguments: object) -> Iterator[Any]:
        """Yields the process of a command that must succeed, and kills it at the deadline."""
        left_s = self.left_s()
        with self.spawn(*arguments) as process:
            timer = threading.Timer(left_s, process.kill)
            timer.start()
            try:
                yield process
                process.communicate()
            finally:
                timer.cancel()
                process.kill()
        if process.returncode != 0:
            self.left_s()
            raise RuntimeError(f"shkv {arguments[0]} has failed with code {process.returncode}; see its log")

    def load(self, rows: int) -> list[int]:
        """Writes numbered rows, and returns the checksum of each."""
        sums = []
        with self.piped("load", "-") as process:
            for number in range(rows):
                key = b"row/%010d" % number
                line = b"%b\t%b\n" % (key, text(ROW_BYTES - len(key)))
                sums.append(zlib.crc32(line))
                process.stdin.write(line)
        return sums

    def scan(self, prefix: str) -> Iterator[bytes]:
        with self.piped("range", "--prefix", prefix, "--timeout", "1m") as process:
            yield from (line for line in process.stdout if line.endswith(b"\n"))

    def count_wrong_rows(self, sums: list[int]) -> int:
        """Counts the rows of `load` that are missing or changed."""
        return len(sums) - sum(zlib.crc32(line) == sums[int(line[4:14])] for line in self.scan("row/"))

    def wait_until_well(self) -> None:
        self.call("status", "--wait", "1d")

    def reshard(self, shards: int) -> None:
        try:
            self.call("keyspace", "reshard", "default", "--shards", shards)
        except subprocess.TimeoutExpired:
            # Otherwise it would also delay the following jobs.
            run(*self.words("keyspace", "reshard", "default", "--stop"), timeout_s=30)
            raise

    def add_member(self) -> float:
        """Starts a member, and returns the time at which it had its share of the replicas."""
        self.newest += 1
        self.start(self.newest)
        last_replicas: set[int] = set()
        changed_at = time.monotonic()
        was_moving = True
        while was_moving or time.monotonic() < changed_at + BALANCED_AFTER_S:
            time.sleep(POLL_S)
            status = json.loads(self.call("status", "--output", "json"))
            nodes = {it["id"] for it in status["nodes"] if it["name"] == str(self.newest)}
            replicas = {shard["id"] for shard in status["shards"] for it in shard["replicas"] if it["node"] in nodes}
            if was_moving or replicas != last_replicas:
                changed_at = time.monotonic()
            was_moving = bool(status["moves"]) or not replicas
            last_replicas = replicas
        return changed_at

    def drain(self) -> None:
        """Moves all replicas off the newest member, and removes it."""
        self.call("drain", self.newest, "--wait", "1d")
        self.call("rm", self.newest, "--wait", "1d")
        self.kill(self.newest)
        shutil.rmtree(self.folder / str(self.newest))

    def restart_all(self) -> None:
        for member in MEMBERS:
            self.wait_until_well()
            try:
                self.processes[member].terminate()
                self.processes[member].wait(self.left_s())
            finally:
                self.kill(member)
                self.start(member)
        self.wait_until_well()

    def memory_mib(self) -> int:
        """Returns the resident memory of the largest member."""
        pages = 0
        for process in list(self.processes.values()):
            with suppress(FileNotFoundError, ProcessLookupError):  # it is restarting
                pages = max(pages, int(Path(f"/proc/{process.pid}/statm").read_text().split()[1]))
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20

    def metrics(self, *names: str) -> dict[str, float]:
        """Returns the maximum of metrics over the nodes, or nothing if no member answers."""
        for addr in self.etcd:
            connection = http.client.HTTPConnection(addr, timeout=1)
            with suppress(OSError, http.client.HTTPException), closing(connection):
                connection.request("GET", "/metrics")
                page = connection.getresponse().read().decode()
                found = {it: re.findall(rf"\nshkv_node_{it}{{.*}} (\S+)", page) for it in names}
                return {name: max(map(float, values)) for name, values in found.items() if values}
        return {}


class FollowedBackup:
    """A `shkv backup --follow`."""

    def __init__(self, cluster: SoakCluster, folder: Path) -> None:
        self.cluster = cluster
        self.moments = 0
        self.progressed_at = time.monotonic()
        options = ["--follow", "--every", f"{MOMENT_EVERY_S}s", "--keep", MOMENTS_KEPT]
        self.process = cluster.spawn("backup", folder, *options)
        threading.Thread(target=self.count_moments, daemon=True).start()

    def count_moments(self) -> None:
        for line in self.process.stdout or ():
            if b"can be restored" in line:
                self.progressed_at = time.monotonic()
                self.moments += 1

    def wait_for(self, moments: int) -> float:
        """Returns the time of the newest moment, once there are so many. Ends the backup if that takes too long."""
        try:
            self.cluster.poll(lambda: self.moments >= moments or self.process.poll() is not None)
        except TimeoutError:
            self.close()  # it could fill the disk
            raise
        if self.moments < moments:
            raise RuntimeError(f"the backup has ended with code {self.process.returncode}; see its log")
        return self.progressed_at

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
