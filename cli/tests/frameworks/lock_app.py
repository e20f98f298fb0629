"""The `Lock` of redis-py. A job is two threads that increment a counter under a lock."""
from concurrent.futures import ThreadPoolExecutor

from journal import URL, produce, record
from redis import Redis

redis, threads = Redis.from_url(URL, socket_timeout=60), ThreadPoolExecutor(2)


def increment(number):
    with redis.lock(f"lock:{number}", timeout=600, sleep=0.02, blocking_timeout=30) as lock:
        count = int(redis.get(f"count:{number}") or 0)
        lock.extend(1)
        redis.set(f"count:{number}", count + 1)


def submit(number):
    list(threads.map(increment, [number, number]))
    is_right = redis.get(f"count:{number}") == b"2" and not redis.exists(f"lock:{number}")
    record("done" if is_right else "wrong", number)


produce(submit)
