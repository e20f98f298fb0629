"""The clusters of `bench/run large`, and their memory limits."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from servers import MEMBERS, Cluster, Shkv, Valkey, free_addrs, port_of
from soak_clients import Redis

V1_ROOT = Path("/sys/fs/cgroup/memory")
IS_V1 = (V1_ROOT / "memory.limit_in_bytes").exists()


class Kvrocks(Cluster):
    """A master that syncs each write, and two asynchronous replicas."""

    def __init__(self, memory_mib: int | None = None) -> None:
        super().__init__()
        self.addrs = free_addrs()
        self.memory_mib = memory_mib

    def command(self, member: int) -> Sequence[object]:
        place = ["--bind", "127.0.0.1", "--port", port_of(self.addrs[member]), "--dir", self.folder / str(member)]
        settings: list[object] = ["--rocksdb.write_options.sync", "yes", "--log-dir", "stdout"]
        if self.memory_mib:  # its defaults do not follow the limit
            settings += ["--rocksdb.block_cache_size", self.memory_mib // 8]
            settings += ["--rocksdb.write_buffer_size", min(64, self.memory_mib // 16)]
        master = ["--slaveof", f"127.0.0.1 {port_of(self.addrs[0])}"] if member else []
        return ["kvrocks", *place, *settings, *master]

    def is_ready(self) -> bool:
        with closing(Redis(self.addrs[0])) as master:
            return b"connected_slaves:%d" % (len(MEMBERS) - 1) in next(master.call([b"INFO replication"]))


class SteadyValkey(Valkey):
    """Does not rewrite its log, which would take processor time from the turns of all systems."""

    def command(self, member: int) -> Sequence[object]:
        return [*super().command(member), "--auto-aof-rewrite-percentage", 0]


RedisCluster = Shkv | Valkey | Kvrocks


def master_addr(cluster: RedisCluster) -> str:
    if not isinstance(cluster, Shkv):
        return cluster.addrs[0]
    cluster.wait_until(lambda: all(shard["leader"] for shard in cluster.ask("shards")))
    return cluster.addrs[cluster.leader()]


def terms(cluster: RedisCluster) -> dict[int, int]:
    """Returns the highest term of each shard."""
    nodes = cluster.ask("nodes") if isinstance(cluster, Shkv) else []
    return dict(sorted((it["shard"], it["term"]) for node in nodes for it in node["replicas"] or []))


def processor_s(cluster: Cluster) -> float:
    """Returns the processor time of all processes."""
    stats = (Path(f"/proc/{it.pid}/stat").read_text().rpartition(")")[2].split() for it in cluster.processes.values())
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def wait_for_rest(cluster: Cluster, within_s: int) -> bool:
    """Returns whether flushes, compaction and replication have ended in time."""
    # shkv starts to compact after 5 s without writes.
    rest_s = 6 if isinstance(cluster, Shkv) else 1
    idle_s = 0
    for _ in range(within_s):
        before = processor_s(cluster)
        time.sleep(1)
        idle_s = idle_s + 1 if processor_s(cluster) - before < 0.15 else 0
        if idle_s == rest_s:
            return True
    return False


def parent_group() -> Path:
    if not IS_V1:
        return V1_ROOT.parent  # in version 2, a group with processes cannot limit groups below it
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = V1_ROOT / next(path for _, controllers, path in entries if controllers == "memory").lstrip("/")
    return own if own.exists() else V1_ROOT


@contextmanager
def memory_groups(cluster: Cluster) -> Iterator[list[Path]]:
    """Makes each member start in a cgroup of its own, without swap."""
    groups = [parent_group() / f"shkv-bench-{os.getpid()}-{member}" for member in cluster.members]
    with ExitStack() as undo:
        for member, group in enumerate(groups):
            group.mkdir()
            undo.callback(group.rmdir)
            if (swap := group / ("memory.swappiness" if IS_V1 else "memory.swap.max")).exists():
                swap.write_text("0")
            cluster.launchers[member] = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', group / "cgroup.procs"]
        yield groups


def limit_memory(groups: list[Path], mib: int | None) -> None:
    """Sets or lifts the limit of each group, which includes its page cache."""
    name, unlimited = ("memory.limit_in_bytes", "-1") if IS_V1 else ("memory.max", "max")
    for group in groups:
        (group / name).write_text(f"{mib}M" if mib else unlimited)
