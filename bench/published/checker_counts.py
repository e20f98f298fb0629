"""Compares what clients were told with what took effect. Pure.

Each key has one writer, which numbers its writes in ascending order. So every effect belongs to exactly one call.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple


class Fault(StrEnum):
    # Acknowledged, but not found.
    LOST = "lost"
    DOUBLED = "doubled"
    # Found behind a later write.
    REORDERED = "reordered"
    # Failed, but found. An application that repeats it doubles it.
    UNANSWERED = "unanswered"
    # A listing without a key that existed throughout, or an event that no open subscription has received.
    MISSED = "missed"


@dataclass(frozen=True)
class Call:
    """One call of a client library, with all its internal retries. Times are seconds since the epoch."""

    began_s: float
    ended_s: float
    # How often the client's own timeout passed, or a member was killed.
    timeouts: int = 0
    # Whether the client sent the writes of one key to two members at once.
    is_split: bool = False


class Write(NamedTuple):
    number: int
    call: Call
    error: str | None = None


class Finding(NamedTuple):
    fault: Fault
    write: Write
    # A timeout of the client explains it, or a pipeline that the client has split.
    is_excused: bool


def overtaken(sequence: Sequence[int]) -> Iterator[int]:
    """Yields the numbers whose first copy follows a higher number."""
    highest = -1
    for number in dict.fromkeys(sequence):
        if number < highest:
            yield number
        highest = max(highest, number)


def check(writes: Sequence[Write], found: Sequence[Sequence[int]], pop_timeouts: int = 0) -> Iterator[Finding]:
    """Yields the faults of one key.

    `found` has a write's number once for each effect, in sequences that should ascend: the final state, and for a queue
    also the jobs that each consumer has received. Each of their `pop_timeouts` explains the loss of one job.
    """
    copies = Counter(number for sequence in found for number in sequence)
    if unknown := copies.keys() - {write.number for write in writes}:
        raise ValueError(f"found numbers that were never written: {sorted(unknown)[:10]}")

    # A second copy of a job can reach another consumer late, which is no further fault.
    late = {it for sequence in found for it in overtaken(sequence) if len(found) == 1 or copies[it] == 1}

    for write in writes:
        effects = copies[write.number]
        timeouts = write.call.timeouts
        if effects == 0 and write.error is None:
            yield Finding(Fault.LOST, write, is_excused=pop_timeouts > 0)
            pop_timeouts -= 1
        if effects > 1:
            yield Finding(Fault.DOUBLED, write, is_excused=effects <= 1 + timeouts)
        if write.number in late:
            yield Finding(Fault.REORDERED, write, is_excused=timeouts > 0 or write.call.is_split)
        if effects > 0 and write.error is not None:
            yield Finding(Fault.UNANSWERED, write, is_excused=timeouts > 0)
