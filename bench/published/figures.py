"""The records of the published runs, which are the lines of bench/figures.jsonl.

A run starts with a record of the section `machine`, which describes the build, machine and method of the records that
follow it. All records of another section belong to one run.
"""

import json
import statistics
from itertools import pairwise
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
FILE = ROOT / "bench/figures.jsonl"

SHKV = "shkv"
SPLIT_SHKV = "shkv with 8 shards"
PREVIOUS = "previous release"
VALKEY = "Valkey"
EVERYSEC_VALKEY = "Valkey with everysec"
DURABLE_VALKEY = "Valkey with WAITAOF"
ETCD = "etcd"
KVROCKS = "Kvrocks"

KILLED = "killed process"
FROZEN = "lost machine"

Record = dict[str, Any]
# The results of each system, in the order of the rounds.
Rounds = dict[str, list[float]]

_runs: list[list[Record]] = []
for _record in map(json.loads, FILE.read_text().splitlines()):
    if _record["section"] == "machine":
        _runs.append([])
    _runs[-1].append(_record)


def begin_run(**fields: object) -> None:
    _runs.append([{"section": "machine", **fields}])


def write(section: str, **fields: object) -> None:
    """Adds a record to the current run, and drops its section from earlier runs. Only `save` changes the file."""
    for run in _runs[:-1]:
        run[:] = [record for record in run if record["section"] != section]
    _runs[-1].append({"section": section, **fields})


def save() -> None:
    FILE.write_text("".join(f"{json.dumps(record)}\n" for run in _runs if len(run) > 1 for record in run))


def read(section: str) -> list[Record]:
    return [record for run in _runs for record in run if record["section"] == section]


def machine_of(section: str) -> Record:
    return next(run[0] for run in _runs if any(record["section"] == section for record in run))


def ratios(rounds: Rounds, system: str, peer: str) -> list[float]:
    """Returns the ratio of each round, ascending."""
    return sorted(own / other for own, other in zip(rounds[system], rounds[peer], strict=True))


def ratio(rounds: Rounds, system: str, peer: str) -> float:
    """Returns the ratio of the two medians that a table shows."""
    return statistics.median(rounds[system]) / statistics.median(rounds[peer])


def pause_s(kill: Record) -> float:
    """Returns the longest time between two acknowledged writes around a kill."""
    times: list[float] = kill["acknowledged_s"]
    return max(later - earlier for earlier, later in pairwise(times))


def median_kill(record: Record) -> Record:
    kills: list[Record] = sorted(record["kills"], key=pause_s)
    return kills[len(kills) // 2]
