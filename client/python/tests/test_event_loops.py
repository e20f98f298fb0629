"""Several event loops, cancellation, and finalisers."""

import asyncio
import gc
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest
import trio
import uvloop
from conftest import START_S_MAX, wait_until

import shkv


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default event loop of Windows."""

    def add_reader(self, *_):
        raise NotImplementedError

    add_writer = add_reader


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop, LoopWithoutReaders])
def test_event_loops_share_a_client(loop, shkv_async_client):
    async def burst():
        return await asyncio.gather(*(shkv_async_client.add("n") for _ in range(80)))

    def run_loop(_):
        with asyncio.Runner(loop_factory=loop) as runner:
            return runner.run(burst())

    with ThreadPoolExecutor(2) as pool:
        sums = [total for totals in pool.map(run_loop, range(4)) for total in totals]
    assert sorted(sums) == list(range(1, 321))


def test_finished_event_loops_are_not_kept(shkv_async_client):
    for _ in range(10):
        asyncio.run(shkv_async_client.get("a"))
    assert sum(loop is not None for loop in shkv_async_client._keyspace.cluster.pool._gates) == 1


def finish_cleanup(client):
    client._keyspace.cluster.pool.cleanup.shutdown()


def test_lock_is_freed_after_a_cancellation_at_any_step(shkv_async_client, shkv_client):
    async def hold(name):
        async with shkv_async_client.lock(name, ttl=3600):
            await asyncio.sleep(0)

    async def cancel_after(turns):
        task = asyncio.create_task(hold(f"{turns}"))
        for _ in range(turns):
            await asyncio.sleep(0)
        while task.cancel():  # noqa: ASYNC110
            await asyncio.sleep(0)
        return task.cancelled()

    turns = 0
    while asyncio.run(cancel_after(turns)):
        turns += 1 + turns // 8
    finish_cleanup(shkv_async_client)
    assert turns > 0 and shkv_client.count() == 0


def test_lock_is_freed_when_its_scope_and_its_program_end(run_program, shkv_client):
    run_program("""
        import anyio
        async def main():
            async with adb:
                with anyio.CancelScope() as scope:
                    async with adb.lock("a", ttl=3600):
                        scope.cancel()
                        await anyio.sleep_forever()
        asyncio.run(main())
    """)
    assert shkv_client.get("lock/a") is None


def test_late_put_of_a_cancelled_lock_has_no_effect(proxy, proxied_async, shkv_client):
    delayed = []
    proxy.on_request = lambda data: data if delayed else (delayed.append(data) or b"")

    async def main():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(proxied_async.lock("a", ttl=3600).__aenter__)
            await asyncio.to_thread(wait_until, "the put is sent", lambda: delayed)
            tasks.cancel_scope.cancel()

    asyncio.run(main())
    finish_cleanup(proxied_async)
    with socket.create_connection(proxy.target) as late:
        late.sendall(delayed[0])
        assert late.recv(100).startswith(b"HTTP/1.1 201")
    assert shkv_client.get("lock/a") is None


def test_interrupted_thread_frees_its_lock(run_program, proxy, shkv_client):
    run_program("""
        db.get("warm")
        block = shkv._steps.Poll.block
        def interrupt(step):
            shkv._steps.Poll.block = block
            block(step)
            raise KeyboardInterrupt
        shkv._steps.Poll.block = interrupt
        try:
            db.lock("a", ttl=3600).__enter__()
        except KeyboardInterrupt:
            sys.exit()
        sys.exit("not interrupted")
    """)
    assert proxy.count(b"PUT") and shkv_client.get("lock/a") is None


def test_cancelled_calls_leave_no_response_and_no_permit_behind(proxy, proxied_async, shkv_client):
    shkv_client.put_many({"a": "1", "b": "2"})

    async def main():
        proxy.freeze()
        calls = asyncio.gather(*(proxied_async.get("a") for _ in range(200)), return_exceptions=True)
        await asyncio.to_thread(wait_until, "all permits are taken", lambda: len(proxy.requests) >= 64)
        calls.cancel()
        proxy.flowing.set()
        await asyncio.wait([calls])
        assert isinstance(calls.exception(), asyncio.CancelledError)
        return await asyncio.wait_for(asyncio.gather(*(proxied_async.get("b") for _ in range(200))), START_S_MAX)

    assert {row.text for row in asyncio.run(main())} == {"2"}


def test_finalisers_do_not_wait_for_the_cluster(proxy, proxied, monkeypatch):
    proxied.put_many({f"{number}": "" for number in range(1001)})
    garbage = [proxied.watch(initial=True), proxied.scan()]
    assert all([next(generator) for generator in garbage])
    garbage.append(garbage)
    waiting = set()
    block = shkv._steps.Poll.block
    monkeypatch.setattr(shkv._steps.Poll, "block", lambda step: waiting.add(threading.get_ident()) or block(step))
    del garbage
    gc.collect()
    wait_until("the snapshot is released", lambda: proxy.count(b"DELETE /v1/snapshots"))
    assert threading.get_ident() not in waiting


def test_scan_is_released_after_its_event_loop_is_closed(proxy, proxied_async, shkv_client):
    async def start():
        rows = proxied_async.scan()
        await anext(rows)
        return rows

    shkv_client.put_many({f"{number}": "" for number in range(1001)})
    loop = asyncio.new_event_loop()
    rows = loop.run_until_complete(start())
    loop.close()
    del rows
    gc.collect()
    wait_until("the snapshot is released", lambda: proxy.count(b"DELETE /v1/snapshots"))


def test_close_ends_watches_and_lets_a_write_finish(proxy, proxied):
    events = proxied.watch(key="other", initial=True)
    assert next(events).op == "ready"
    proxy.freeze()
    with ThreadPoolExecutor(2) as pool:
        watching = pool.submit(next, events)
        adding = pool.submit(proxied.add, "n")
        wait_until("the write is sent", lambda: proxy.count(b"POST"))
        proxied.close()
        assert isinstance(watching.exception(), RuntimeError)
        proxy.flowing.set()
        assert adding.result() == 1
    with pytest.raises(RuntimeError, match="closed"):
        proxied.add("n")
    assert proxy.count(b"POST") == 1


def test_client_runs_under_trio(proxy, shkv_keyspace):
    db = shkv.AsyncClient(proxy.url.replace("127.0.0.1", "localhost"), keyspace=shkv_keyspace, timeout=60)

    async def main():
        async with trio.open_nursery() as tasks:
            for _ in range(100):
                tasks.start_soon(db.add, "n")
        async with db.lock("a", ttl=6):
            events = db.watch(key="lock/a")
            assert [(await anext(events)).op for _ in range(2)] == ["ready", "put"], "the lock is renewed"
            with trio.move_on_after(0.01):
                await anext(events)
        assert await db.get("lock/a") is None
        return (await db.transact(lambda txn: txn.get("n"))).text

    assert trio.run(main) == "100"
    trio.run(db.close)


def test_interrupted_calls_leak_no_permit(run_program):
    run_program("""
        import itertools
        from shkv import _pool
        _pool.CALLS_IN_FLIGHT_MAX = 1

        def trace(frame, event, _):
            frame.f_trace_opcodes = True
            if event == "opcode" and next(opcodes) == limit:
                raise KeyboardInterrupt
            return trace if frame.f_code.co_filename.endswith(("_steps.py", "_calls.py")) else None

        for limit in itertools.count():
            opcodes = itertools.count()
            try:
                sys.settrace(trace)
                db.get("a")
                break
            except KeyboardInterrupt:
                pass
            finally:
                sys.settrace(None)
            gc.collect(1)
            db.get("a")
        assert limit > 100
    """)
