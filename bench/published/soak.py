"""Times a backup, a reshard, a new member, a drain and a rolling restart, first idle and then beside writing clients.

Then verifies the cluster and its restored backup. Exits with 1, and keeps the logs, if a bar is missed.
"""

import argparse
import json
import math
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import charts
import figures
import pages
import publish
import soak_bars
from figures import Record
from servers import call_etcd
from soak_clients import SESSION_TTL_S, EtcdPuts, Leaderboard, Queue, Sessions, State
from soak_cluster import MOMENT_EVERY_S, ROW_BYTES, FollowedBackup, SoakCluster, disk_mib

# The idle reshard is the last idle job, and adds a shard. The one under load removes it, so that the new member, the
# drain and the restart meet the same shards both times.
SHARDS = 4
SAMPLES = 360
# The clients' rates during a shorter job are measured over this time, because they count whole batches.
RATE_WINDOW_S_MIN = 1
# The load and the verification get a minute, and the time for the rows at this speed.
COPIED_BYTES_PER_S_MIN = 2e6
STEP_ERRORS = (OSError, RuntimeError, subprocess.TimeoutExpired)

# Returns the time of its end, if that is earlier than its return.
Step = Callable[[], float | None]


def report(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S', time.gmtime())} {message}", file=sys.stderr, flush=True)


class Soak:
    def __init__(self, arguments: argparse.Namespace, cluster: SoakCluster, backup_folder: Path) -> None:
        self.cluster = cluster
        self.backup_folder = backup_folder
        self.load_s: float = 60 * arguments.minutes
        self.job_s_max: float = 60 * arguments.job_minutes
        self.rate: float | None = arguments.rate
        rows_bytes = round(arguments.megabytes * 1e6)
        self.copy_s_max = 60 + rows_bytes / COPIED_BYTES_PER_S_MIN
        self.clients = [Sessions(cluster), Queue(cluster), Leaderboard(cluster), EtcdPuts(cluster)]
        self.backup: FollowedBackup | None = None
        self.sums: list[int] = []
        self.states: dict[str, State] = {}
        self.record: Record = {"rows_bytes": rows_bytes, "moment_every_s": MOMENT_EVERY_S, "failures": []}

    def close(self) -> None:
        if self.backup:
            self.backup.close()

    def fail(self, name: str, reason: object) -> None:
        report(f"{name}: FAILED: {reason}")
        self.record["failures"].append(name)

    def step(self, name: str, step: Step, limit_s: float) -> Record:
        """Runs a step until it ends, fails or exceeds the limit."""
        began = time.monotonic()
        self.cluster.deadline = began + limit_s
        try:
            took_s = max(0, (step() or time.monotonic()) - began)
        except STEP_ERRORS as error:
            self.fail(name, error)
            return {"took_s": round(time.monotonic() - began, 2), "has_ended": False}
        finally:
            self.check_members()
        report(f"{name}: {took_s:.1f} s")
        return {"took_s": round(took_s, 2), "has_ended": True}

    def check_members(self) -> None:
        """Records and restarts the members that have ended by themselves."""
        for member, process in list(self.cluster.processes.items()):
            if process.poll() is not None:
                self.fail(f"member {member}", f"it has ended with code {process.returncode}")
                self.cluster.start(member)

    def prepare(self) -> None:
        self.cluster.reshard(SHARDS)
        call_etcd(self.cluster.etcd[0], "kv/range", {"key": "AQ=="})  # creates the keyspace
        self.sums = self.cluster.load(self.record["rows_bytes"] // ROW_BYTES)
        self.cluster.wait_until_well()

    def start_backup(self) -> float:
        self.backup = FollowedBackup(self.cluster, self.backup_folder)
        return self.backup.wait_for(1)

    def member_jobs(self) -> dict[str, Step]:
        cluster = self.cluster
        return {"new member": cluster.add_member, "drain": cluster.drain, "rolling restart": cluster.restart_all}

    def run_idle(self) -> None:
        self.record["idle"] = {"backup": self.step("idle backup", self.start_backup, self.job_s_max)}
        self.close()
        self.backup = None
        shutil.rmtree(self.backup_folder, ignore_errors=True)
        jobs = self.member_jobs()
        jobs["reshard"] = partial(self.cluster.reshard, SHARDS + 1)
        for name, job in jobs.items():
            self.record["idle"][name] = self.step(f"idle {name}", job, self.job_s_max)

    def meter(self) -> Callable[[], dict[str, float]]:
        """Returns a function that returns each client's acknowledged writes per second since now."""
        began = time.monotonic()
        before = {it: it.acknowledged for it in self.clients}
        return lambda: {it.name: (it.acknowledged - before[it]) / (time.monotonic() - began) for it in self.clients}

    def shares(self, rates: dict[str, float]) -> dict[str, float]:
        return {it.name: round(rates[it.name] / it.rate, 3) for it in self.clients}

    def calibrate(self) -> None:
        """Sets each client to half of the rate that it reaches while all write without pauses, and sessions expire."""
        time.sleep(SESSION_TTL_S)
        meter = self.meter()
        time.sleep(min(60, max(10, self.load_s / 30)))
        rates = meter()
        for client in self.clients:
            if not rates[client.name]:
                raise RuntimeError(f"no write of {client.name} was acknowledged: {dict(client.errors)}")
            client.rate = rates[client.name] / 2
            client.latencies_s.clear()

    def sample(self, began: float, stop: threading.Event) -> list[Record]:
        samples = []
        meter = self.meter()
        while not stop.wait(max(1, self.load_s / SAMPLES)):
            rates = meter()
            meter = self.meter()
            now = time.monotonic()
            times = {it.name: [it.latencies_s.popleft() for _ in range(len(it.latencies_s))] for it in self.clients}
            backup_lag_s = now - self.backup.progressed_at if self.backup else 0
            metrics = self.cluster.metrics("expired_seconds", "entries_behind")
            member_mib = max(disk_mib(self.cluster.folder / str(it)) for it in range(self.cluster.newest + 1))
            sample = {
                "at_s": round(now - began, 1),
                "rates": {name: round(rate) for name, rate in rates.items()},
                "latency_ms": {name: round(1000 * max(it), 1) for name, it in times.items() if it},
                "memory_mib": {"largest member": self.cluster.memory_mib()},
                "disk_mib": {"largest member": member_mib, "backup": disk_mib(self.backup_folder)},
                "lag_s": {"backup": round(backup_lag_s, 1), "expiry": metrics.get("expired_seconds")},
                "lag_entries": {"slowest replica": metrics.get("entries_behind")},
            }
            samples.append(sample)
        return samples

    def run_jobs(self, began: float) -> None:
        jobs: dict[str, Step] = {"backup": self.start_backup, "reshard": partial(self.cluster.reshard, SHARDS)}
        self.record["loaded"] = {}
        for name, job in (jobs | self.member_jobs()).items():
            time.sleep(self.load_s / 60)
            at_s = time.monotonic() - began
            meter = self.meter()
            result = self.step(name, job, self.job_s_max)
            time.sleep(max(0, RATE_WINDOW_S_MIN - result["took_s"]))
            shares = self.shares(meter())
            report(f"  shares of the clients' rates: {shares}")
            self.record["loaded"][name] = {"at_s": round(at_s, 1), "shares": shares, **result}

        # The last third shows whether sizes level off. Late jobs postpone it.
        time.sleep(max(0, began + self.load_s * 2 / 3 - time.monotonic()))
        self.record["steady_at_s"] = round(time.monotonic() - began, 1)
        meter = self.meter()
        time.sleep(self.load_s / 3)
        self.record["steady_shares"] = self.shares(meter())
        self.record["load_s"] = round(time.monotonic() - began)

    def run_loaded(self) -> None:
        stop = threading.Event()
        for client in self.clients:
            client.rate = self.rate or math.inf
        with ThreadPoolExecutor(len(self.clients) + 1) as threads:
            try:
                writers = [threads.submit(it.run, stop) for it in self.clients]
                if not self.rate:
                    self.calibrate()
                self.record["is_calibrated"] = not self.rate
                self.record["rates"] = {it.name: round(it.rate) for it in self.clients}
                report(f"writes per second: {self.record['rates']}")
                began = time.monotonic()
                cpu_s = time.process_time()
                sampler = threads.submit(self.sample, began, stop)
                self.run_jobs(began)
            finally:
                stop.set()
        for writer in writers:
            writer.result()
        self.record["samples"] = sampler.result()
        self.record["errors"] = {it.name: dict(it.errors) for it in self.clients}
        cores = (time.process_time() - cpu_s) / (time.monotonic() - began)
        report(f"the clients have used {cores:.2f} cores; their errors: {self.record['errors']}")

    def verify(self, field: str, expired_at: float = 0) -> dict[str, State]:
        """Records in `field` what the cluster has lost, and returns what it has of each client."""
        wrong = {"rows": self.cluster.count_wrong_rows(self.sums)}
        time.sleep(max(0, expired_at - time.monotonic()))
        states = {it.name: it.read(self.cluster) for it in self.clients}
        self.record[field] = wrong | {it.name: it.count_wrong(states[it.name]) for it in self.clients}
        return states

    def verify_cluster(self) -> None:
        self.states = self.verify("wrong_in_cluster", time.monotonic() + SESSION_TTL_S + 1)
        self.record["unknown_outcomes"] = {
            it.name: it.unknown_replies + it.count_unanswered(self.states[it.name]) for it in self.clients
        }

    def verify_backup(self) -> None:
        self.cluster.call("restore", self.backup_folder)
        restored = self.verify("wrong_in_backup")
        if self.states:
            differences = {name: it.items() ^ restored[name].items() for name, it in self.states.items()}
            self.record["differences"] = {name: len(dict(it)) for name, it in differences.items()}

    def run(self) -> Record:
        with self.cluster, closing(self):
            if not self.step("load", self.prepare, self.copy_s_max)["has_ended"]:
                raise RuntimeError("the rows could not be loaded")
            self.run_idle()
            self.run_loaded()
            if not self.backup:
                raise RuntimeError("the backup could not be started")
            # The next moment may have been taken before the last write.
            last_moment = partial(self.backup.wait_for, self.backup.moments + 2)
            self.step("verification", self.verify_cluster, self.copy_s_max)
            has_backup = self.step("last moment", last_moment, self.job_s_max + 2 * MOMENT_EVERY_S)["has_ended"]
        if has_backup:
            self.cluster = SoakCluster(self.cluster.binary, self.cluster.logs.with_name("restored"))
            with self.cluster:
                self.step("restore and verification", self.verify_backup, 2 * self.copy_s_max)
        return self.record


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def main() -> None:
    parser = publish.argument_parser("bench/run soak", __doc__)
    parser.add_argument("--minutes", type=positive, default=30, help="how long the clients write (30)")
    parser.add_argument("--megabytes", type=positive, default=2000, help="the size of all loaded rows (2000)")
    parser.add_argument("--rate", type=positive, help="writes per second of each client (half of its highest rate)")
    parser.add_argument("--job-minutes", type=positive, default=10, help="timeout of a job (10)")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped, too

    binary = arguments.folder / "shkv"
    logs = Path(tempfile.mkdtemp(prefix="shkv-soak-logs-"))
    try:
        publish.begin_run(binary, arguments.built_by)
        with tempfile.TemporaryDirectory(prefix="shkv-soak-backup-") as folder:
            cluster = SoakCluster(binary, logs / "cluster")
            report(f"the members run in {cluster.folder}, on {','.join(cluster.native)}")
            record = Soak(arguments, cluster, Path(folder) / "backup").run()
    except (*STEP_ERRORS, KeyboardInterrupt) as error:
        sys.exit(f"bench/run: {str(error) or 'interrupted'}; the logs are in {logs}")

    print(pages.soak_tables(record), flush=True)
    if not arguments.print:
        figures.write("soak", **record)
        publish.publish()
    if missed := [bar.name for bar in soak_bars.check(record) if not bar.is_met]:
        (logs / "soak.json").write_text(json.dumps(record))
        charts.draw_soak(record).savefig(logs / "soak.png")
        sys.exit(f"bench/run: missed: {'; '.join(missed)}\nThe logs, the figures and their chart are in {logs}")
    shutil.rmtree(logs)


if __name__ == "__main__":
    main()
