"""Huey. A script takes the delayed jobs that are due."""
from huey import RedisHuey
from journal import URL, is_delayed, produce, record

huey = RedisHuey("jobs", url=URL)


def job(number):
    record("done", number)


job.__module__ = "huey_app"  # part of the task's name, which must be the same in the producer
job = huey.task()(job)

if __name__ == "__main__":
    produce(lambda number: job.schedule((number,), delay=1) if is_delayed(number) else job(number))
