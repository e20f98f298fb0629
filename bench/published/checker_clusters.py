"""The clusters of the checker, with their planned operations."""

import shutil
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Self

from members_clusters import call_redis
from servers import MEMBERS, READY_WITHIN_S, Cluster, Shkv, Valkey, free_addrs, port_of, run
from soak_clients import Redis

MASTER = "mymaster"
EVENT_FLAGS = "K$"


class Target(Cluster):
    """A cluster that the checker can operate. `seeds` has the addresses for the clients of each listener."""

    seeds: dict[str, list[str]]

    def copy_logs(self, folder: Path) -> None:
        for log in self.folder.glob("*.log"):
            shutil.copy(log, folder)

    def stop(self, member: int) -> None:
        self.processes[member].terminate()
        self.processes[member].wait(READY_WITHIN_S)
        del self.processes[member]

    def restart(self, member: int) -> None:
        self.stop(member)
        self.start(member)
        self.wait_until(self.is_ready)

    def drain(self) -> None:
        """Moves the work of a member that has clients to another one, and stops it."""
        raise NotImplementedError

    def reshard(self) -> None:
        raise NotImplementedError

    def used_member(self) -> int:
        """Returns a member that has clients."""
        return 0

    def grow(self) -> None:
        """Adds a master to a Redis Cluster."""
        raise NotImplementedError

    def wait_for_masters(self) -> None:
        """Waits until the slots of a Redis Cluster have stopped moving after a restart."""


class ShkvTarget(Shkv, Target):
    """Three members, and addresses for a fourth. `listener` is the one that the clients use."""

    def __init__(self, binary: Path, listener: str) -> None:
        super().__init__(binary, "redis")
        self.listener = listener
        names = ("listen", "node-listen", "http", "redis", listener)
        self.listeners = {name: free_addrs(len(MEMBERS) + 1) for name in names}
        self.seeds = {name: addrs[: len(MEMBERS)] for name, addrs in self.listeners.items()}
        self.native = self.seeds["listen"]
        self.addrs = self.seeds["redis"]

    def command(self, member: int) -> Sequence[object]:
        identity = ["--name", member, "--data", self.folder / str(member), "--join", ",".join(self.native)]
        listeners = [f"--{name}={addrs[member]}" for name, addrs in self.listeners.items()]
        return [self.binary, "serve", *(["--bootstrap"] if member in MEMBERS else []), *identity, *listeners]

    def call(self, *words: object) -> None:
        run(self.binary, *words, "--addr", ",".join(self.native), timeout_s=READY_WITHIN_S)

    def used_member(self) -> int:
        if self.listener == "etcd":
            return 0  # gRPC stays at the first address
        if self.listener == "redis-cluster":
            # All clients use the oldest member.
            with closing(Redis(self.seeds["redis-cluster"][0])) as redis:
                oldest = next(redis.call([b"CLUSTER NODES"])).split()[1].partition(b"@")[0]
            return self.seeds["redis-cluster"].index(oldest.decode())
        with closing(Redis(self.seeds["sentinel"][0])) as sentinel:
            named = next(sentinel.call([f"SENTINEL GET-MASTER-ADDR-BY-NAME {MASTER}".encode()]))
        return self.addrs.index(b":".join(named).decode())

    def drain(self) -> None:
        member = self.used_member()
        self.start(len(MEMBERS))
        self.wait_until(lambda: sum(node["up"] for node in self.ask("nodes")) > len(MEMBERS))
        self.call("drain", member)
        self.call("rm", member)
        self.stop(member)

    def reshard(self) -> None:
        for shards in (5, 2):
            self.call("keyspace", "reshard", "default", "--shards", shards)

    def grow(self) -> None:
        self.start(len(MEMBERS))
        self.wait_for_masters()

    def wait_for_masters(self) -> None:
        def has_all() -> bool:
            with closing(Redis(self.seeds["redis-cluster"][0])) as redis:
                return f"cluster_size:{len(self.processes)}".encode() in next(redis.call([b"CLUSTER INFO"]))

        if self.listener == "redis-cluster":
            self.wait_until(has_all)


def reply_text(addr: str, command: str) -> str:
    """Returns Valkey's reply, or nothing if the command fails."""
    try:
        return str(call_redis(addr, *command.split()))
    except RuntimeError:
        return ""


class ValkeySentinel(Valkey, Target):
    """A master and two replicas. The processes after theirs are three Sentinels."""

    def __init__(self) -> None:
        super().__init__()
        self.sentinels = free_addrs()
        self.seeds = {"sentinel": self.sentinels}

    def command(self, member: int) -> Sequence[object]:
        if member in MEMBERS:
            return super().command(member)
        port = port_of(self.sentinels[member - len(MEMBERS)])
        master = f"{MASTER} 127.0.0.1 {port_of(self.addrs[0])}"
        config = self.folder / str(member) / "sentinel.conf"
        config.write_text(f"bind 127.0.0.1\nport {port}\nsentinel monitor {master} 2\n")
        return ["valkey-server", config, "--sentinel"]

    def is_ready(self) -> bool:
        replicas = sum("master_link_status:up" in reply_text(it, "INFO replication") for it in self.addrs)
        return replicas == sum(member in self.processes for member in MEMBERS) - 1

    def __enter__(self) -> Self:
        super().__enter__()
        # Only now, because a Sentinel looks for new replicas every ten seconds.
        for member in MEMBERS:
            self.start(len(MEMBERS) + member)
        return self

    def drain(self) -> None:
        self.wait_until(lambda: all("slaves=2,sentinels=3" in reply_text(it, "INFO") for it in self.sentinels))
        call_redis(self.sentinels[0], "SENTINEL", "FAILOVER", MASTER, "COORDINATED")
        self.wait_until(lambda: all(self.addrs[0] not in reply_text(it, "INFO") for it in self.sentinels))
        self.stop(0)


class ValkeyCluster(Valkey, Target):
    """Three masters with one replica each, and addresses for a fourth master."""

    def __init__(self) -> None:
        super().__init__()
        self.members = range(2 * len(MEMBERS))
        self.addrs = free_addrs(len(self.members) + 1)
        self.buses = free_addrs(len(self.addrs))
        self.seeds = {"redis-cluster": self.addrs[:-1]}
        self.is_created = False

    def command(self, member: int) -> Sequence[object]:
        # Later options replace those of the first master.
        place = ["--port", port_of(self.addrs[member]), "--dir", self.folder / str(member)]
        bus = ["--cluster-port", port_of(self.buses[member])]
        return [*super().command(0), *place, "--cluster-enabled", "yes", *bus, "--notify-keyspace-events", EVENT_FLAGS]

    def is_ready(self) -> bool:
        addrs = [self.addrs[member] for member in self.processes]
        if not self.is_created and all(reply_text(it, "PING") for it in addrs):
            options = ["--cluster-replicas", 1, "--cluster-yes"]
            run("valkey-cli", "--cluster", "create", *addrs, *options, timeout_s=READY_WITHIN_S)
            self.is_created = True
        is_synced = not any("master_link_status:down" in reply_text(it, "INFO replication") for it in addrs)
        return is_synced and all("cluster_state:ok" in reply_text(it, "CLUSTER INFO") for it in addrs)

    def drain(self) -> None:
        follows = f"master_port:{port_of(self.addrs[0])}"
        replica = next(it for it in self.addrs if follows in reply_text(it, "INFO replication"))
        call_redis(replica, "CLUSTER", "FAILOVER")
        self.wait_until(lambda: "role:slave" in reply_text(self.addrs[0], "INFO replication"))
        self.stop(0)

    def reshard(self) -> None:
        self.move_slots_to(self.addrs[0])

    def grow(self) -> None:
        self.start(len(self.members))
        self.wait_until(lambda: bool(reply_text(self.addrs[-1], "PING")))
        call_redis(self.addrs[0], "CLUSTER", "MEET", "127.0.0.1", port_of(self.addrs[-1]), port_of(self.buses[-1]))
        known = f"cluster_known_nodes:{len(self.addrs)}"
        self.wait_until(lambda: self.is_ready() and all(known in reply_text(it, "CLUSTER INFO") for it in self.addrs))
        self.move_slots_to(self.addrs[-1])

    def move_slots_to(self, addr: str) -> None:
        target = call_redis(addr, "CLUSTER", "MYID")
        # Most of the second master's slots.
        call_redis(self.addrs[1], "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 5500, 10_900, "NODE", target)
        self.wait_until(lambda: "'success'" in reply_text(self.addrs[1], "CLUSTER GETSLOTMIGRATIONS"))
