"""Clients behind proxies that drop responses, while members are killed."""

import contextlib
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import wait_until

import shkv

ACCOUNTS = 4


class LossyProxy:
    """Forwards connections to a member, and closes one instead of forwarding a response with some probability."""

    def __init__(self, target, loss):
        host, port = target.split(":")
        self.target = (host, int(port))
        self.loss = loss
        self.rng = random.Random(1)
        self.dropped = 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, client):
        with client, contextlib.suppress(OSError), socket.create_connection(self.target) as server:
            threading.Thread(target=self.forward, args=(client, server, False), daemon=True).start()
            self.forward(server, client, True)

    def forward(self, source, sink, is_response):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                if is_response and self.rng.random() < self.loss:
                    self.dropped += 1
                    break
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


def test_unknown_outcome_is_resolved_by_its_key(cluster, db, prefix):
    with contextlib.closing(LossyProxy(cluster.http[0], 1)) as proxy, shkv.Client(proxy.url, timeout=1) as lossy:
        with pytest.raises(shkv.UnknownOutcome) as unknown:
            lossy.add(prefix, 10)
        with pytest.raises(shkv.Unavailable):
            lossy.get(prefix)
    assert db.add(prefix, 10, idempotency_key=unknown.value.idempotency_key) == 10


def test_promises_hold_under_lost_responses_and_kills(cluster, db, prefix):
    accounts = [f"{prefix}account/{number}" for number in range(ACCOUNTS)]
    counter = f"{prefix}counter"
    db.transact(lambda txn: [txn.put(account, "100") for account in accounts])
    sums, transfers, tokens, watched = [], [], [], []
    rng = random.Random(1)

    def transfer(txn):
        source, target = rng.sample(accounts, 2)
        txn.put(source, str(int(txn.get(source).text) - 1))
        txn.put(target, str(int(txn.get(target).text) + 1))
        txn.add(f"{prefix}transfers")

    def move_money():
        transfers.append(lossy.transact(transfer))
        assert sum(int(row.text) for row in lossy.scan(prefix=f"{prefix}account/")) == 100 * ACCOUNTS

    def hold_lock():
        with lossy.lock(prefix, ttl=60) as lock:
            tokens.append(lock.fencing_token)
            row = lossy.get(f"{prefix}locked")
            lossy.put(f"{prefix}locked", str(int(row.text) + 1 if row else 1))

    def count():
        sums.append(lossy.add(counter))

    def repeat(work):
        while not stop.is_set():
            work()

    def watch():
        for event in lossy.watch(key=counter, initial=True):
            if event.value == b"end":
                return
            watched.append(int(event.value) if event.op == "put" else event.op)

    def wait_for_progress():
        before = len(sums), len(transfers), len(tokens)

        def has_progress():
            for future in running:
                if future.done():
                    future.result()
            return all(len(done) >= at + 3 for done, at in zip((sums, transfers, tokens), before, strict=True))

        wait_until("all clients make progress", has_progress)

    stop = threading.Event()
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(contextlib.closing(LossyProxy(address, 0.1))) for address in cluster.http]
        lossy = stack.enter_context(shkv.Client([proxy.url for proxy in proxies], timeout=60))
        pool = stack.enter_context(ThreadPoolExecutor(7))
        watcher = pool.submit(watch)
        running = [pool.submit(repeat, work) for work in (count, move_money, hold_lock) * 2]
        try:
            for at in range(3):
                wait_for_progress()
                cluster.kill(at)
                wait_for_progress()
                cluster.start(at)
                wait_until("the member has caught up", cluster.is_ready)
        finally:
            stop.set()
            errors = [future.exception() for future in running]
            db.put(counter, "end")
        watcher.result()
    assert not any(errors), errors
    assert sum(proxy.dropped for proxy in proxies) > 0
    assert sorted(sums) == list(range(1, len(sums) + 1))
    assert db.get(f"{prefix}transfers").text == str(len(transfers))
    assert tokens == sorted(set(tokens)) and db.get(f"{prefix}locked").text == str(len(tokens))
    # Between two resets, the watch reports each sum once and in order.
    last = None
    for event in watched:
        if isinstance(event, int):
            assert last is None or event == last + 1, watched
        last = {"reset": None, "ready": last}.get(event, event)
