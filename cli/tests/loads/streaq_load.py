"""streaQ, which keeps its logic in a library of functions, with delayed and dependent tasks. The argument is the URL."""

import sys

import anyio
from streaq import Worker

worker = Worker(redis_url=sys.argv[1], handle_signals=False)


@worker.task
async def square(number):
    return number * number


async def main():
    async with anyio.create_task_group() as group:
        await group.start(worker.run_async)
        tasks = [square.enqueue(number) for number in range(200)]
        await worker.enqueue_many(tasks)
        tasks.append(await square.enqueue(200).start(delay=1))
        tasks.append(await square.enqueue(201).start(after=tasks[-1].id))
        for number, task in enumerate(tasks):
            assert (await task.result(60)).result == number * number
        group.cancel_scope.cancel()


anyio.run(main)
