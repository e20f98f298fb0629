"""Measures useful throughput with 20 to 2,000 connections under a CPU quota, beside Valkey. Needs root.

Exits with 1, and keeps the logs, if a bar is missed.
"""

import hashlib
import http.client
import itertools
import random
import re
import resource
import selectors
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import charts
import figures
import overload_bars
import pages
import publish
from checker_clusters import ShkvTarget
from figures import SHKV, VALKEY, Record
from quota import cpu_quota
from servers import SETTLE_S, Cluster, Valkey, run
from soak import positive, report
from soak_clients import Redis

CONNECTIONS = (20, 100, 500, 2000)
ROUNDS = 3
KEYS = 10_000
# A command has no reply if none arrives within this time after the end of its turn.
REPLY_WITHIN_S = 30
# The paths and the timeout of packaging/kubernetes.yaml. It probes less often, and tolerates single failures.
PROBE_PATHS = ("/livez", "/readyz")
PROBE_TIMEOUT_S = 5
PROBE_EVERY_S = 0.5

# Like the scripts of job queues, it derives keys from a counter. It keeps two jobs, so the data stops growing.
SCRIPT = (
    "local id = redis.call('INCR', KEYS[1]) "
    "local job = KEYS[1] .. ':job:' "
    "redis.call('HSET', job .. id, 'state', 'waiting', 'data', string.rep('x', 100)) "
    "redis.call('ZADD', KEYS[2], id, id) "
    "redis.call('DEL', job .. (id - 2)) "
    "redis.call('ZREM', KEYS[2], id - 2) "
    "redis.call('XADD', KEYS[3], 'MAXLEN', 2, '*', 'added', id) "
    "return id"
)
# Inline commands whose reply is an integer. `#` stands for a random number.
WORKS = {
    "HINCRBY": "HINCRBY user:# visits 1\r\n",
    "scripts": f"EVALSHA {hashlib.sha1(SCRIPT.encode()).hexdigest()} 3 queue:# waiting:# events:#\r\n",
}
DONE = "done"
NO_REPLY = "no reply"


def drive(links: list[socket.socket], work: str, turn_s: float) -> Counter[str]:
    """Keeps one command in flight on each connection for a turn, awaits the last replies, and counts the outcomes."""
    outcomes: Counter[str] = Counter()
    end = time.monotonic() + turn_s
    with selectors.DefaultSelector() as selector:

        def send(link: socket.socket) -> None:
            outcomes[NO_REPLY] += 1
            try:
                link.sendall(WORKS[work].replace("#", str(random.randrange(KEYS))).encode())
            except OSError:
                selector.unregister(link)

        def receive(link: socket.socket, reply: bytearray) -> None:
            try:
                received = link.recv(4096)
            except OSError:
                received = b""
            reply += received
            if not received:
                selector.unregister(link)
            elif reply.endswith(b"\n"):
                outcomes[NO_REPLY] -= 1
                outcomes[DONE if reply.startswith(b":") else reply[1:].split()[0].decode()] += 1
                reply.clear()
                if time.monotonic() < end:
                    send(link)
                else:
                    selector.unregister(link)

        for link in links:
            selector.register(link, selectors.EVENT_READ, (link, bytearray()))
            send(link)
        while selector.get_map() and (left_s := end + REPLY_WITHIN_S - time.monotonic()) > 0:
            for ready, _ in selector.select(left_s):
                receive(*ready.data)
    return +outcomes


def probe(addr: str, path: str) -> str | None:
    """Returns the reason if the probe fails."""
    try:
        with closing(http.client.HTTPConnection(addr, timeout=PROBE_TIMEOUT_S)) as connection:
            began = time.monotonic()
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status != http.client.OK:
                return f"{response.status} {response.read(200)!r}"
            return "too late" if time.monotonic() > began + PROBE_TIMEOUT_S else None
    except (OSError, http.client.HTTPException) as error:
        return repr(error)


@contextmanager
def probing(addrs: list[str]) -> Iterator[list[str]]:
    """Probes the members inside of the block. Yields a list that has all failures after it."""
    failures: list[str] = []
    stop = threading.Event()

    def repeat(addr: str, path: str) -> None:
        while not stop.wait(PROBE_EVERY_S):
            if reason := probe(addr, path):
                failures.append(f"{addr}{path}: {reason}")

    with ThreadPoolExecutor(len(addrs) * len(PROBE_PATHS)) as threads:
        probes = [threads.submit(repeat, addr, path) for addr in addrs for path in PROBE_PATHS]
        try:
            yield failures
        finally:
            stop.set()
    for it in probes:
        it.result()


def terms(cluster: ShkvTarget) -> dict[int, int]:
    """Returns the highest term of each shard."""
    return dict(sorted((it["shard"], it["term"]) for node in cluster.ask("nodes") for it in node["replicas"]))


class Overload:
    def __init__(self, cores: float, turn_s: float) -> None:
        self.cores = cores
        self.turn_s = turn_s

    def turn(self, cluster: Cluster, addr: str, work: str, connections: int) -> Record:
        with ExitStack() as resources:
            links = []
            for _ in range(connections):
                client = resources.enter_context(closing(Redis(addr)))
                next(client.call([b"PING"]))  # so that it has been accepted
                links.append(client.socket)
            next(client.call([f'SCRIPT LOAD "{SCRIPT}"'.encode()]))
            with cpu_quota(cluster, self.cores):
                # Replies come in large batches, so a fixed window would count one more or less of them by chance.
                began = time.monotonic()
                outcomes = drive(links, work, self.turn_s)
                took_s = max(self.turn_s, time.monotonic() - began)
        return {"connections": connections, "per_s": round(outcomes[DONE] / took_s), "outcomes": dict(outcomes)}

    def shkv_turn(self, cluster: ShkvTarget, work: str, connections: int) -> Record:
        before = terms(cluster)
        with probing(cluster.seeds["http"]) as failures:
            turn = self.turn(cluster, cluster.addrs[cluster.leader()], work, connections)
        if failures:
            report(f"the first failed probe: {failures[0]}")
        cluster.wait_until(cluster.is_ready)
        turn["elections"] = sum(term - before.get(shard, term) for shard, term in terms(cluster).items())
        turn["unknown"] = sum(turn["outcomes"].get(it, 0) for it in ("UNKNOWN", NO_REPLY))
        turn["failed_probes"] = len(failures)
        return turn

    def run(self, shkv: ShkvTarget, valkey: Valkey | None, rounds: int) -> list[Record]:
        turns: dict[tuple[str, str], list[Record]] = {}
        time.sleep(SETTLE_S)
        for _, work, connections in itertools.product(range(rounds), WORKS, CONNECTIONS):
            results = {SHKV: self.shkv_turn(shkv, work, connections)}
            if valkey:
                results[VALKEY] = self.turn(valkey, valkey.addrs[0], work, connections)
            for system, turn in results.items():
                report(f"{system}, {work}: {turn}")
                turns.setdefault((work, system), []).append(turn)
        return [{"work": work, "system": it, "cores": self.cores, "turns": turns[work, it]} for work, it in turns]


def main() -> None:
    parser = publish.argument_parser("bench/run overload", __doc__)
    parser.add_argument("--cores", type=positive, default=0.15, help="the quota of each member (0.15)")
    parser.add_argument("--secs", type=positive, default=4, help="the length of a turn (4)")
    parser.add_argument("--quick", action="store_true", help="one round without Valkey; implies --print")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped, too
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    binary = arguments.folder / "shkv"
    logs = Path(tempfile.mkdtemp(prefix="shkv-overload-logs-"))
    try:
        with ShkvTarget(binary, "sentinel") as shkv, ExitStack() as resources:
            resources.callback(shkv.copy_logs, logs)
            valkey = None if arguments.quick else resources.enter_context(Valkey())
            records = Overload(arguments.cores, arguments.secs).run(shkv, valkey, 1 if arguments.quick else ROUNDS)
    except (OSError, RuntimeError, KeyboardInterrupt) as error:
        sys.exit(f"bench/run: {str(error) or 'interrupted'}; the logs are in {logs}")

    print(pages.overload_tables(records), flush=True)
    if not arguments.print and not arguments.quick:
        version = re.findall(r"\d+\.\d+\.\d+", run("valkey-server", "--version"))[0]
        publish.begin_run(binary, arguments.built_by, versions={VALKEY: version}, turn_s=arguments.secs)
        for record in records:
            figures.write("overload", **record)
        publish.publish()
    if missed := [bar.name for bar in overload_bars.check(records) if not bar.is_met]:
        charts.draw_overload(records).savefig(logs / "overload.png")
        sys.exit(f"bench/run: missed: {'; '.join(missed)}\nThe logs and the chart are in {logs}")
    shutil.rmtree(logs)


if __name__ == "__main__":
    main()
