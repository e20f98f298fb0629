#!/usr/bin/env python3
"""Compares the processor time of 10,000 gathered calls with that of ten at a time, and fails above 1.3 times.

Usage: burst.py URL. It uses the rows under `burst/` of the keyspace `default`.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

import shkv

CALLS = 10_000
ROUNDS = 3
RATIO_MAX = 1.3

Operation = Callable[[shkv.AsyncClient, str], Awaitable[object]]
OPERATIONS: dict[str, Operation] = {"put": lambda db, key: db.put(key, "x"), "get": lambda db, key: db.get(key)}


async def microseconds_per_call(url: str, operation: Operation, tasks: int) -> float:
    async def work(first: int) -> None:
        for number in range(first, CALLS, tasks):
            await operation(db, f"burst/{number}")

    async with shkv.AsyncClient(url) as db:
        started = time.process_time()
        await asyncio.gather(*map(work, range(tasks)))
        return (time.process_time() - started) / CALLS * 1e6


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    ratios = []
    for name, operation in OPERATIONS.items():
        costs: dict[int, list[float]] = {10: [], CALLS: []}
        for _ in range(ROUNDS):
            for tasks, samples in costs.items():
                samples.append(asyncio.run(microseconds_per_call(sys.argv[1], operation, tasks)))
        few, all_at_once = map(statistics.median, costs.values())
        ratios.append(all_at_once / few)
        print(f"{name}: {few:.0f} us ten at a time, {all_at_once:.0f} us gathered, {ratios[-1]:.2f} times")
    sys.exit(max(ratios) > RATIO_MAX)


if __name__ == "__main__":
    main()
