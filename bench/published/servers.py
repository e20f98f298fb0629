"""Starts and stops the clusters that are compared. Each has three processes on loopback."""

import json
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

MEMBERS = range(3)
READY_WITHIN_S = 120
# The controller needs this long to place the leaders of a new keyspace.
SETTLE_S = 5

_direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# Below the range of the system's own choices, which connections could take before a server listens.
_ports = iter(range(23000, 32000))


def run(*command: object, timeout_s: float | None = None) -> str:
    """Returns the output of a command that must succeed. Its messages are shown only if it fails."""
    words = [str(word) for word in command]
    done = subprocess.run(words, check=False, capture_output=True, text=True, timeout=timeout_s)
    if done.returncode != 0:
        raise RuntimeError(f"{shlex.join(words)} has failed with code {done.returncode}:\n{done.stderr}")
    return done.stdout


def free_addrs(count: int = len(MEMBERS)) -> list[str]:
    """Returns unused addresses, by default one for each member."""
    addrs: list[str] = []
    for port in _ports:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        addrs.append(f"127.0.0.1:{port}")
        if len(addrs) == count:
            return addrs
    raise RuntimeError("no port is free")


def port_of(addr: str) -> str:
    return addr.rpartition(":")[2]


def call_etcd(addr: str, path: str, request: object, timeout_s: float = 10) -> Any:
    """Calls the JSON gateway of an etcd listener."""
    with _direct.open(f"http://{addr}/v3/{path}", json.dumps(request).encode(), timeout_s) as response:
        return json.load(response)


class Cluster:
    """Processes that run inside of a `with` block, with their files in a temporary folder."""

    def __init__(self, size: int = len(MEMBERS)) -> None:
        self.members = range(size)
        self.folder = Path(tempfile.mkdtemp(prefix="shkv-bench-"))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        # Words before the command of a member.
        self.launchers: dict[int, Sequence[object]] = {}

    def command(self, member: int) -> Sequence[object]:
        raise NotImplementedError

    def is_ready(self) -> bool:
        raise NotImplementedError

    def start(self, member: int) -> None:
        (self.folder / str(member)).mkdir(exist_ok=True)
        with (self.folder / f"{member}.log").open("ab") as log:
            command = [str(word) for word in (*self.launchers.get(member, ()), *self.command(member))]
            self.processes[member] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, member: int) -> None:
        process = self.processes.pop(member)
        process.kill()
        process.wait()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + READY_WITHIN_S
        while all(process.poll() is None for process in self.processes.values()) and time.monotonic() < deadline:
            try:
                if condition():
                    return
            except OSError:
                pass  # it does not listen yet
            time.sleep(0.2)
        logs = "".join(log.read_text(errors="replace")[-2000:] for log in self.folder.glob("*.log"))
        raise RuntimeError(f"{self.command(0)[0]} is not ready:\n{logs}")

    def __enter__(self) -> Self:
        try:
            for member in self.members:
                self.start(member)
            self.wait_until(self.is_ready)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for member in list(self.processes):
            self.kill(member)
        shutil.rmtree(self.folder)


class Shkv(Cluster):
    """Three `shkv serve`. `front` is `redis` or `etcd`, if they have that listener at `addrs`."""

    def __init__(self, binary: Path, front: str | None = None, options: Sequence[str] = ()) -> None:
        super().__init__()
        self.binary = binary
        self.options = options
        self.front = front
        self.native = free_addrs()
        self.nodes = free_addrs()
        self.addrs = free_addrs()

    def command(self, member: int) -> Sequence[object]:
        identity = ["--name", member, "--data", self.folder / str(member), "--join", ",".join(self.native)]
        listeners = ["--listen", self.native[member], "--node-listen", self.nodes[member], "--http", "127.0.0.1:0"]
        front = [f"--{self.front}", self.addrs[member]] if self.front else []
        return [self.binary, "serve", "--bootstrap", *identity, *listeners, *front, *self.options]

    def is_ready(self) -> bool:
        command = [str(self.binary), "status", "--check", "--addr", ",".join(self.native)]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def ask(self, subcommand: str) -> Any:
        return json.loads(run(self.binary, subcommand, "--addr", ",".join(self.native), "--output", "json"))[subcommand]

    def leader(self) -> int:
        """Returns the member that leads the newest shard. For Redis clients, that is the one which Sentinel names."""
        node = max(self.ask("shards"), key=lambda shard: shard["id"])["leader"]
        return next(int(it["name"]) for it in self.ask("nodes") if it["id"] == node)

    def memory_bytes(self) -> int:
        """Returns the most memory that a member has had."""
        lines = (
            line for it in self.processes.values() for line in Path(f"/proc/{it.pid}/status").read_text().split("\n")
        )
        return max(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))

    def read_bytes(self) -> int:
        """Returns the bytes that all members have read from the disk, past the page cache."""
        lines = (line for it in self.processes.values() for line in Path(f"/proc/{it.pid}/io").read_text().split("\n"))
        return sum(int(line.split()[1]) for line in lines if line.startswith("read_bytes"))

    def disk_bytes(self) -> int:
        """Returns the disk space of the largest file of rows."""
        return max(file.stat().st_blocks * 512 for file in self.folder.rglob("rows.redb"))


class Valkey(Cluster):
    """A master and two asynchronous replicas, with `sync` as their `appendfsync`."""

    def __init__(self, sync: str = "always") -> None:
        super().__init__()
        self.sync = sync
        self.addrs = free_addrs()

    def command(self, member: int) -> Sequence[object]:
        place = ["--bind", "127.0.0.1", "--port", port_of(self.addrs[member]), "--dir", self.folder / str(member)]
        files = ["--save", "", "--appendonly", "yes", "--appendfsync", self.sync, "--repl-diskless-sync-delay", 0]
        master = ["--replicaof", f"127.0.0.1 {port_of(self.addrs[0])}"] if member else []
        return ["valkey-server", *place, *files, *master]

    def is_ready(self) -> bool:
        with socket.create_connection(("127.0.0.1", int(port_of(self.addrs[0]))), timeout=5) as master:
            master.sendall(b"INFO replication\r\n")
            return master.recv(1 << 16).count(b"state=online") == len(MEMBERS) - 1


class Etcd(Cluster):
    """Three members of etcd."""

    def __init__(self) -> None:
        super().__init__()
        self.addrs = free_addrs()
        self.peers = [f"http://{addr}" for addr in free_addrs()]

    def command(self, member: int) -> Sequence[object]:
        members = ",".join(f"m{at}={peer}" for at, peer in enumerate(self.peers))
        client, peer = f"http://{self.addrs[member]}", self.peers[member]
        identity = ["--name", f"m{member}", "--data-dir", self.folder / str(member), "--initial-cluster", members]
        clients = ["--listen-client-urls", client, "--advertise-client-urls", client]
        peers = ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        return ["etcd", *identity, *clients, *peers, "--quota-backend-bytes", 8 << 30]

    def is_ready(self) -> bool:
        return all("header" in call_etcd(addr, "kv/range", {"key": "AA=="}) for addr in self.addrs)

    def leader(self) -> int:
        statuses = [call_etcd(addr, "maintenance/status", {}) for addr in self.addrs]
        return next(at for at, status in enumerate(statuses) if status["leader"] == status["header"]["member_id"])
