"""BullMQ with 12,000 jobs, which are added in bulk, and then drained, run or cleaned. The argument is the URL."""

import asyncio
import sys
from collections import Counter

from bullmq import Queue, Worker

JOBS = 12_000
RUN_JOBS = 1_000


async def add(queue, count, options):
    jobs = await queue.addBulk([{"name": "job", "data": {"n": n}, "opts": options} for n in range(count)])
    assert len({job.id for job in jobs}) == count


async def run_jobs(queue, connection):
    done = Counter()

    async def process(job, _token):
        done[job.data["n"]] += 1

    await add(queue, RUN_JOBS, {})
    errors = []
    worker = Worker(queue.name, process, {**connection, "concurrency": 16})
    worker.on("error", lambda error, *_: errors.append(error))
    while await queue.getCompletedCount() < RUN_JOBS and not errors:
        await asyncio.sleep(0.1)
    await worker.close()
    assert not errors, errors
    assert done == Counter(range(RUN_JOBS)), "each job is done once"
    assert len(await queue.clean(0, 0, "completed")) == RUN_JOBS


async def main(url):
    # The default timeout of redis-py is too short for a transaction of 12,000 scripts in a debug build.
    connection = {"connection": f"{url}?socket_timeout=120"}
    queue = Queue("load", connection)
    await add(queue, JOBS, {})
    assert await queue.getWaitingCount() == JOBS
    await queue.drain()
    assert await queue.getWaitingCount() == 0

    for _ in range(4):
        await add(queue, JOBS // 4, {"delay": 3_600_000})
    assert await queue.getDelayedCount() == JOBS
    assert len(await queue.clean(0, 0, "delayed")) == JOBS

    await run_jobs(queue, connection)
    assert not any((await queue.getJobCounts()).values())
    assert await queue.client.keys("bull:load:[0-9]*") == []
    await queue.close()


asyncio.run(main(sys.argv[1]))
