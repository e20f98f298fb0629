"""Checks the records of `bench/run large` against its bars. A bar without its records is left out. Pure."""

import statistics
from collections.abc import Iterator

from figures import KVROCKS, PREVIOUS, SHKV, VALKEY, Record
from soak_bars import Bar

GET = "GET, 50 × 16"
SKEWED_GET = "GET, 50 × 16, skewed"
ABSENT_GET = "GET of absent keys, 50 × 16"
OVERWRITTEN_GET = "GET after overwrites, 50 × 16"
MIXED_GET = "GET beside writes, 50 × 16"
SKEWED_MIXED_GET = "GET beside writes, 50 × 16, skewed"
SET = "SET, 50 × 16"
CACHED_SET = "SET, 50 × 16, without the limit"

KVROCKS_TIME_MAX = {GET: 0.6, MIXED_GET: 0.8, ABSENT_GET: 1}
VALKEY_RATE_MIN = dict.fromkeys((GET, SKEWED_GET, ABSENT_GET, OVERWRITTEN_GET), 0.4)
PREVIOUS_RATE_MIN = 0.95
CACHED_RATE_MIN = 0.5
HOT_P99_MS_MAX = 50
RESTART_S_MAX = 10


def median(record: Record, work: str, field: str) -> float:
    return float(statistics.median(turn[field] for turn in record["works"][work]))


def ratio(own: Record, peer: Record, work: str, field: str) -> float:
    """Returns the ratio of the two medians that the table shows."""
    return median(own, work, field) / (median(peer, work, field) or 1)


def at_least(name: str, value: float, limit: float) -> Bar:
    return Bar(name, f"{value:.2f}", f"at least {limit}", value >= limit)


def at_most(name: str, value: float, limit: float) -> Bar:
    return Bar(name, f"{round(value, 2):,}", f"at most {limit}", value <= limit)


def check(records: list[Record]) -> Iterator[Bar]:
    """Checks the records of one part."""
    systems = {record["system"]: record for record in records}
    if not (own := systems.get(SHKV)):
        return
    turns = [turn for turns in own["works"].values() for turn in turns]
    yield at_most("errors", sum(sum(turn["errors"].values()) for turn in turns), 0)
    if "restart_s" in own:
        yield at_most("elections", own["elections"], 0)
        yield at_most("p99 of hot keys in the worst turn, ms", max(it.get("hot_ms", 0) for it in turns), HOT_P99_MS_MAX)
        share = median(own, SET, "per_s") / (median(own, CACHED_SET, "per_s") or 1)
        yield at_least("SET ÷ SET without the limit", share, CACHED_RATE_MIN)
        yield at_most("cold restart, s", own["restart_s"], RESTART_S_MAX)
        return
    if peer := systems.get(KVROCKS):
        for work, limit in KVROCKS_TIME_MAX.items():
            yield at_most(f"{work}: processor time ÷ Kvrocks", ratio(own, peer, work, "us"), limit)
    for system, limits in ((VALKEY, VALKEY_RATE_MIN), (PREVIOUS, dict.fromkeys(own["works"], PREVIOUS_RATE_MIN))):
        if peer := systems.get(system):
            for work, limit in limits.items():
                yield at_least(f"{work}: rate ÷ {system}", ratio(own, peer, work, "per_s"), limit)
