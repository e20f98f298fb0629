"""Clusters of any size on loopback, whose members are containers with equal CPU quotas."""

import json
import os
import subprocess
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from figures import ROOT
from servers import READY_WITHIN_S, SETTLE_S, Cluster, free_addrs, port_of, run

SLOTS = 16_384
# A master and two replicas.
COPIES = 3
# It is also database 0 of Redis clients.
KEYSPACE = "default"
# Where docker/build puts any binary.
PROGRAM = "/shkv"


@dataclass(frozen=True)
class Image:
    name: str
    binary: Path


@dataclass(frozen=True)
class Placement:
    shards: int
    # The members that lead at least one shard.
    leaders: int


@contextmanager
def image_of(binary: Path) -> Iterator[Image]:
    """Builds an image of a local binary and its libraries, and removes it at the end."""
    name = f"shkv-bench:{uuid.uuid4().hex}"
    try:
        run(ROOT / "docker/build", name, binary)
        yield Image(name, binary.resolve())
    finally:
        subprocess.run(["docker", "image", "rm", "--force", name], capture_output=True, check=False)


def call_redis(addr: str, *command: object) -> Any:
    cli = ["valkey-cli", "-p", port_of(addr), "-2", "-e", "--json"]
    output = run(*cli, *command, timeout_s=READY_WITHIN_S)
    # valkey-cli prints these replies as they are.
    return output if "INFO" in command else json.loads(output)


def process_time_s(pid: str) -> float:
    """Returns the user and system time of a process and of its ended children, such as Valkey's log rewrites."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


class Containers(Cluster):
    """A container for each member, with `quota` in cores. `addrs` are the members' listeners for Redis clients."""

    def __init__(self, image: Image, size: int, quota: float) -> None:
        super().__init__(size)
        self.image = image
        self.quota = quota
        self.names = [f"{self.folder.name}-{member}" for member in self.members]
        self.addrs = free_addrs(size)

    def arguments(self, member: int) -> Sequence[object]:
        raise NotImplementedError

    def placement(self) -> Placement:
        raise NotImplementedError

    def docker_options(self) -> Sequence[object]:
        # Health checks would be charged to the quota.
        return ["--pull", "never", "--network", "host", "--no-healthcheck", "--cpus", self.quota]

    def command(self, member: int) -> Sequence[object]:
        return ["docker", "start", "--attach", self.names[member]]

    def start(self, member: int) -> None:
        # A `docker run` in the background could create its container after the removal.
        options = ["--name", self.names[member], *self.docker_options()]
        run("docker", "create", *options, self.image.name, *self.arguments(member))
        super().start(member)

    def pids(self) -> list[list[str]]:
        """Returns the servers of each member, without their children, which can end at any time."""
        tables = (run("docker", "top", name, "-o", "pid,ppid").splitlines()[1:] for name in self.names)
        members = (dict(line.split() for line in table) for table in tables)
        return [[pid for pid, parent in parents.items() if parent not in parents] for parents in members]

    def masters(self) -> list[tuple[int, int, int]]:
        """Returns the first slot, the last slot and the master's port of each range, in a Redis Cluster."""
        ranges = call_redis(self.addrs[0], "CLUSTER", "SLOTS")
        return sorted((first, last, master[1]) for first, last, master, *_ in ranges)

    def __exit__(self, *_: object) -> None:
        # In a session of its own, a second Ctrl-C does not reach the removal.
        command = ["docker", "rm", "--force", "--volumes", *self.names]
        subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True).wait()
        super().__exit__()


class ShkvContainers(Containers):
    """`shkv serve` with default settings, and with `--redis-cluster`, or else with `--redis` and `--sentinel`."""

    def __init__(self, image: Image, size: int, quota: float, *, redis_cluster: bool) -> None:
        super().__init__(image, size, quota)
        self.redis_cluster = redis_cluster
        self.native = free_addrs(size)
        self.nodes = free_addrs(size)
        self.sentinels = free_addrs(size)

    def arguments(self, member: int) -> Sequence[object]:
        identity = ["--name", member, "--data", "/data", "--join", ",".join(self.native)]
        listeners = ["--listen", self.native[member], "--node-listen", self.nodes[member], "--http", "127.0.0.1:0"]
        if self.redis_cluster:
            listeners += ["--redis-cluster", self.addrs[member]]
        else:
            listeners += ["--redis", self.addrs[member], "--sentinel", self.sentinels[member]]
        return ["serve", "--bootstrap", *identity, *listeners]

    def call(self, *words: object) -> str:
        options = ["--addr", ",".join(self.native), "--output", "json"]
        return run(self.image.binary, *words, *options, timeout_s=READY_WITHIN_S)

    def is_ready(self) -> bool:
        try:
            self.call("status", "--check")
            return len(json.loads(self.call("nodes"))["nodes"]) == len(self.members)
        except RuntimeError:
            return False

    def spread(self, shards: int) -> None:
        """Sets the number of shards, and spreads their leaders, as an operator would."""
        self.call("keyspace", "reshard", KEYSPACE, "--shards", shards)
        self.call("cluster", "leaders", "spread")
        time.sleep(SETTLE_S)

    def placement(self) -> Placement:
        keyspaces = json.loads(self.call("status"))["keyspaces"]
        keyspace = next(it["id"] for it in keyspaces if it["name"] == KEYSPACE)
        leaders = [it["leader"] for it in json.loads(self.call("shards"))["shards"] if it["keyspace"] == keyspace]
        return Placement(shards=len(leaders), leaders=len(set(leaders) - {None}))

    def primary(self) -> str:
        """Returns the address that Sentinel names."""
        addr = ":".join(call_redis(self.sentinels[0], "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") or [])
        if addr not in self.addrs:
            raise RuntimeError(f"Sentinel names {addr!r}, which is not a member")
        return addr


class ValkeyContainers(Containers):
    """Valkey Cluster with `appendfsync always`. Unlike shkv, a master does not wait for its replicas.

    Each member runs a master, and replicas of the next two members' masters, within one quota. So, as in shkv, each key
    is on three members, and every member can lead. Process `n` runs on member `n % size`; the masters come first.
    """

    def __init__(self, image: Image, size: int, quota: float) -> None:
        super().__init__(image, size, quota)
        self.servers = self.addrs + free_addrs((COPIES - 1) * size)
        self.buses = free_addrs(COPIES * size)

    def docker_options(self) -> Sequence[object]:
        # A build of conda-forge looks for its libraries relative to the binary, which has moved.
        return [*super().docker_options(), "--env", f"LD_LIBRARY_PATH={self.image.binary.parents[1] / 'lib'}"]

    def arguments(self, member: int) -> Sequence[object]:
        ports = ["--port", port_of(self.servers[member]), "--cluster-port", port_of(self.buses[member])]
        files = ["--dir", "/data", "--appenddirname", member, "--dbfilename", f"{member}.rdb"]
        syncs = ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", 0]
        cluster = ["--cluster-enabled", "yes", "--cluster-config-file", f"{member}.conf"]
        return ["--bind", "127.0.0.1", *ports, *files, *syncs, *cluster, "--cluster-allow-replica-migration", "no"]

    def all_report(self, addrs: list[str], command: str, text: str) -> bool:
        try:
            return all(text in str(call_redis(addr, *command.split())) for addr in addrs)
        except RuntimeError:
            return False

    def is_ready(self) -> bool:
        return self.all_report(self.addrs, "PING", "PONG")

    def form(self) -> None:
        """Starts the replicas and creates the cluster. `valkey-cli --cluster` would not know of the containers."""
        size = len(self.members)
        replicas = range(size, len(self.servers))
        for replica in replicas:
            run("docker", "exec", "--detach", self.names[replica % size], PROGRAM, *self.arguments(replica))
        self.wait_until(lambda: self.all_report(self.servers, "PING", "PONG"))

        for member, addr in enumerate(self.addrs):
            call_redis(addr, "CLUSTER", "ADDSLOTSRANGE", SLOTS * member // size, SLOTS * (member + 1) // size - 1)
        for epoch, addr in enumerate(self.servers, 1):
            call_redis(addr, "CLUSTER", "SET-CONFIG-EPOCH", epoch)
        for addr in self.servers[1:]:
            call_redis(addr, "CLUSTER", "MEET", "127.0.0.1", port_of(self.servers[0]), port_of(self.buses[0]))
        self.wait_until(lambda: self.all_report(self.servers, "CLUSTER INFO", "cluster_state:ok"))

        for replica in replicas:
            distance, member = divmod(replica, size)
            master = call_redis(self.addrs[(member + distance) % size], "CLUSTER", "MYID")
            call_redis(self.servers[replica], "CLUSTER", "REPLICATE", master)
        self.wait_until(lambda: self.all_report(self.servers[size:], "INFO replication", "master_link_status:up"))

    def placement(self) -> Placement:
        masters = {self.servers.index(f"127.0.0.1:{port}") for _, _, port in self.masters()}
        return Placement(shards=len(masters), leaders=len({it % len(self.members) for it in masters}))
