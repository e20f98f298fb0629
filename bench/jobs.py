"""Prints the jobs per second of one BullMQ worker that runs one job at a time. The arguments are the URL and the seconds."""

import asyncio
import sys
import time

from bullmq import Queue, Worker

JOBS_PER_SECOND_MAX = 3_000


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
    await queue.close()
    print((len(times) - 1) / (times[-1] - times[0]))


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
