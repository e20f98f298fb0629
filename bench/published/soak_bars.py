"""Checks the record of a soak against its bars. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from figures import Record

SLOWDOWN_MAX = 5
RATE_SHARE_MIN = 0.5
GROWTH_MAX = 1.1


class Bar(NamedTuple):
    name: str
    measured: str
    limit: str
    is_met: bool


def duration(job: Record) -> str:
    return f"{job['took_s']:.1f} s" if job["has_ended"] else f"unfinished after {job['took_s']:.0f} s"


def job_bar(name: str, idle: Record, loaded: Record) -> Bar:
    measured = f"{duration(idle)} idle, {duration(loaded)} under load"
    is_met = idle["has_ended"] and loaded["has_ended"] and loaded["took_s"] <= SLOWDOWN_MAX * idle["took_s"]
    return Bar(name, measured, f"{SLOWDOWN_MAX} × idle", is_met)


def rate_bar(name: str, shares: dict[str, float]) -> Bar:
    measured = ", ".join(f"{client} {share:.2f}" for client, share in shares.items())
    return Bar(name, measured, f"{RATE_SHARE_MIN} of each rate", min(shares.values()) >= RATE_SHARE_MIN)


def level_bar(name: str, sizes_mib: list[int]) -> Bar:
    """Compares the peaks of two halves, because flushes and compactions make the sizes oscillate."""
    middle = len(sizes_mib) // 2
    earlier = max(sizes_mib[:middle], default=0)
    later = max(sizes_mib[middle:], default=0)
    return Bar(name, f"{earlier:,} MiB, then {later:,} MiB", f"{GROWTH_MAX} ×", 0 < later <= GROWTH_MAX * earlier)


def zero_bar(name: str, counts: dict[str, int] | None) -> Bar:
    if counts is None:
        return Bar(name, "could not be read", "0", False)
    return Bar(name, ", ".join(f"{kind} {count:,}" for kind, count in counts.items()), "0", not any(counts.values()))


def check(record: Record) -> Iterator[Bar]:
    for name, job in record["loaded"].items():
        yield job_bar(name, record["idle"][name], job)
        yield rate_bar(f"{name}: clients", job["shares"])
    yield rate_bar("after the jobs: clients", record["steady_shares"])

    # A later moment needs at most one pass over the rows, like the first.
    gap_s = max((sample["lag_s"]["backup"] for sample in record["samples"]), default=0)
    gap_s_max = record["moment_every_s"] + SLOWDOWN_MAX * record["idle"]["backup"]["took_s"]
    yield Bar("longest wait for a backup's moment", f"{gap_s:.0f} s", f"{gap_s_max:.0f} s", gap_s <= gap_s_max)

    steady = [sample for sample in record["samples"] if sample["at_s"] >= record["steady_at_s"]]
    for name in ("memory", "disk"):
        yield level_bar(f"{name} levels off", [sample[f"{name}_mib"]["largest member"] for sample in steady])

    if "unknown_outcomes" in record:  # if the cluster could not be read, the next bar is missed
        yield zero_bar("unknown outcomes", record["unknown_outcomes"])
    yield zero_bar("wrong or missing in the cluster", record.get("wrong_in_cluster"))
    yield zero_bar("wrong or missing after the restore", record.get("wrong_in_backup"))
    yield zero_bar("differences between the two", record.get("differences"))
    yield Bar("failed steps and processes", ", ".join(record["failures"]) or "none", "none", not record["failures"])
