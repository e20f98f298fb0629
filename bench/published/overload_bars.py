"""Checks the records of `bench/run overload` against its bars. Pure."""

import statistics
from collections.abc import Iterator

from figures import SHKV, Record
from soak_bars import Bar, zero_bar

PEAK_SHARE_MIN = 0.8
ZERO_BARS = {"elections": "elections", "unknown": "`UNKNOWN`, or no reply", "failed_probes": "failed probes"}


def rates(record: Record) -> dict[int, float]:
    """Returns the median rate for each number of connections."""
    turns = record["turns"]
    counts = sorted({it["connections"] for it in turns})
    return {count: statistics.median(it["per_s"] for it in turns if it["connections"] == count) for count in counts}


def check(records: list[Record]) -> Iterator[Bar]:
    own = [record for record in records if record["system"] == SHKV]
    for record in own:
        curve = rates(record)
        most = max(curve)
        share = curve[most] / (max(curve.values()) or 1)
        name = f"{record['work']} with {most:,} connections"
        yield Bar(name, f"{share:.2f} of the peak", str(PEAK_SHARE_MIN), share >= PEAK_SHARE_MIN)
    for field, name in ZERO_BARS.items():
        yield zero_bar(name, {record["work"]: sum(turn[field] for turn in record["turns"]) for record in own})
