"""Many calls at once. bench/burst.py measures their cost."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import wait_until

import shkv
from shkv._pool import CALLS_IN_FLIGHT_MAX


@pytest.fixture
def clock(monkeypatch):
    """Lets a test move the clock of the deadlines of calls. Nothing else moves it."""

    class Clock:
        seconds = time.monotonic()

    for module in shkv._calls, shkv._cluster:
        monkeypatch.setattr(module, "now", lambda: Clock.seconds)
    return Clock


@pytest.mark.full
def test_ten_thousand_gathered_calls_succeed(shkv_async_client, monkeypatch):
    connections = []
    connect = shkv._cluster.connect
    monkeypatch.setattr(shkv._cluster, "connect", lambda *arguments: connections.append(1) or connect(*arguments))
    monkeypatch.setattr(shkv._pool, "IDLE_S_MAX", 3600)

    async def main():
        await shkv_async_client.put_many({f"{number}": f"{number}" for number in range(10_000)})
        return await asyncio.gather(*(shkv_async_client.get(f"{number}") for number in range(10_000)))

    assert [int(row.text) for row in asyncio.run(main())] == list(range(10_000))
    assert len(connections) <= CALLS_IN_FLIGHT_MAX


def test_threads_wait_for_a_permit(proxy, proxied, monkeypatch):
    monkeypatch.setattr(shkv._pool, "CALLS_IN_FLIGHT_MAX", 2)
    monkeypatch.setattr(shkv._pool, "IDLE_S_MAX", 3600)
    with ThreadPoolExecutor(20) as pool:
        assert sorted(pool.map(proxied.add, ["n"] * 100)) == list(range(1, 101))
    assert proxy.connections <= 2


def test_waiting_behind_served_calls_is_no_timeout(proxied_async, clock):
    async def get():
        await proxied_async.get("a")
        clock.seconds += 0.5

    async def main():
        await asyncio.gather(*(get() for _ in range(1000)))

    started_at = clock.seconds
    asyncio.run(main())
    assert clock.seconds - started_at > 8 * proxied_async._keyspace.cluster.timeout


def test_queued_calls_time_out_together(proxy, shkv_keyspace):
    async def main():
        async with shkv.AsyncClient(proxy.url, keyspace=shkv_keyspace, timeout=0.5) as db:
            return await asyncio.gather(*(db.add("n") for _ in range(2000)), return_exceptions=True)

    proxy.on_request = lambda data: b""
    outcomes = [type(error) for error in asyncio.run(main())]
    assert set(outcomes) <= {shkv.Unavailable, shkv.UnknownOutcome}
    # A call that was never sent is certainly not applied.
    assert outcomes.count(shkv.Unavailable) >= 1000


def test_lock_is_renewed_and_released_beside_a_burst(proxy, proxied_async, shkv_client, monkeypatch):
    monkeypatch.setattr(shkv._lease, "RENEWALS_PER_TTL", 3000)
    proxy.on_request = lambda data: b"" if data.startswith(b"GET") else data

    async def main():
        async with proxied_async.lock("a", ttl=300):
            calls = [asyncio.create_task(proxied_async.get("a")) for _ in range(200)]
            await asyncio.to_thread(wait_until, "all permits are taken", lambda: proxy.count(b"GET") >= 64)
            version = shkv_client.get("lock/a").version
            await asyncio.to_thread(wait_until, "it is renewed", lambda: shkv_client.get("lock/a").version > version)
        assert not any(call.done() for call in calls)

    asyncio.run(main())
    assert shkv_client.get("lock/a") is None


def test_waiters_for_a_lock_cost_a_few_requests_each(proxy, proxied_async):
    tokens = []

    async def hold():
        async with proxied_async.lock("a", ttl=300) as lock:
            tokens.append(lock.fencing_token)

    async def main():
        await asyncio.gather(*(hold() for _ in range(100)))

    asyncio.run(main())
    assert len(tokens) == 100 and tokens == sorted(set(tokens))
    assert len(proxy.requests) < 10 * 100
