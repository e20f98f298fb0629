"""Dramatiq. Its broker is one script, which uses keys that it does not declare."""
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from journal import URL, is_delayed, produce, record

dramatiq.set_broker(RedisBroker(url=URL))


@dramatiq.actor
def job(number):
    record("done", number)


if __name__ == "__main__":
    produce(lambda number: job.send_with_options(args=(number,), delay=1000 if is_delayed(number) else None))
