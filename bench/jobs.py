"""Prints the jobs per second of one BullMQ worker that runs one job at a time. Arguments: URL, seconds."""

import asyncio
import os
import sys
import time

from bullmq import Queue, Worker

JOBS_PER_SECOND_MAX = 1_500


async def main(url: str, seconds: int) -> None:
    options = {"connection": f"{url}?socket_timeout=120"}
    queue = Queue(f"rate{time.time_ns()}", options)
    for _ in range(seconds):
        await queue.addBulk([{"name": "job", "data": {"n": n}} for n in range(JOBS_PER_SECOND_MAX)])
    times: list[float] = []

    async def process(_job: object, _token: str) -> None:
        times.append(time.monotonic())

    worker = Worker(queue.name, process, options)
    await asyncio.sleep(seconds)
    await worker.close()
    print((len(times) - 1) / (times[-1] - times[0]), flush=True)
    os._exit(0)  # the worker leaves a connection open, whose destructor would report an error


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
