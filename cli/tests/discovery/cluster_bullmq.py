"""Runs jobs of BullMQ in a queue with a hash tag. The argument is the port of a listener for Redis Cluster."""

import asyncio
import sys

from bullmq import Queue, Worker
from redis.asyncio.cluster import RedisCluster

JOBS = 30


def options():
    return {"prefix": "{jobs}", "connection": RedisCluster("127.0.0.1", int(sys.argv[1]), decode_responses=True)}


async def main():
    done = asyncio.Queue()

    async def process(job, _token):
        await done.put(job.data["number"])

    queue = Queue("mail", options())
    worker = Worker("mail", process, options())
    for number in range(JOBS):
        await queue.add("send", {"number": number})
    assert sorted([await done.get() for _ in range(JOBS)]) == list(range(JOBS))
    await worker.close()
    await queue.close()


asyncio.run(main())
