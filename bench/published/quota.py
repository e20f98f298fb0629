"""CPU quotas for running processes, with cgroups of either version."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from servers import Cluster

PERIOD_US = 100_000
IS_V1 = Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists()
ROOT = Path("/sys/fs/cgroup/cpu" if IS_V1 else "/sys/fs/cgroup")


def own_group() -> Path:
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    path = next(path for _, controllers, path in entries if ("cpu" if IS_V1 else "") in controllers.split(","))
    group = ROOT / path.lstrip("/")
    # A container can have its own group mounted as the root.
    return group if group.exists() else ROOT


def remove(group: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (own_group() / "cgroup.procs").write_text(pid)
    group.rmdir()


@contextmanager
def cpu_quota(cluster: Cluster, cores: float) -> Iterator[None]:
    """Limits each process of a cluster to `cores` inside of the block."""
    with ExitStack() as groups:
        for process in cluster.processes.values():
            group = ROOT / f"shkv-bench-{os.getpid()}-{process.pid}"
            try:
                group.mkdir()
                groups.callback(remove, group)
                (group / ("cpu.cfs_quota_us" if IS_V1 else "cpu.max")).write_text(str(round(cores * PERIOD_US)))
                (group / "cgroup.procs").write_text(str(process.pid))
            except OSError as error:
                raise RuntimeError(f"cannot set a CPU quota: {error}; it needs root and writable cgroups") from error
        yield
