"""RQ, with its scheduler. Results are stored in streams."""
import time
from datetime import timedelta

from journal import URL, is_delayed, produce, record
from redis import Redis
from rq import Queue


def job(number):
    record("done", number)
    return number


if __name__ == "__main__":
    queue, jobs = Queue(connection=Redis.from_url(URL)), {}

    def submit(number):
        if is_delayed(number):
            jobs[number] = queue.enqueue_in(timedelta(seconds=1), "rq_app.job", number)
        else:
            jobs[number] = queue.enqueue("rq_app.job", number)

    produce(submit)
    for number, submitted in jobs.items():
        while submitted.get_status() != "finished":
            time.sleep(0.1)
        assert submitted.return_value() == number
