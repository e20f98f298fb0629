"""An address hangs, or returns something else than a response of shkv."""

import contextlib
import json
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import START_S_MAX, wait_until
from proxy import response

import shkv


@pytest.fixture
def two_addresses(proxy, shkv_url, shkv_keyspace, shkv_client, monkeypatch):
    """A client that no timeout rescues within a test."""
    # A watch of a new keyspace can get a 503, after which the client would leave the proxy too early.
    next(shkv_client.watch(initial=True))
    is_ready = shkv._cluster.Cluster._is_ready

    def is_ready_on_a_slow_machine(cluster, at, seconds):
        cluster._ready_at[at] = -math.inf
        return is_ready(cluster, at, 60 if proxy.flowing.is_set() else seconds)

    monkeypatch.setattr(shkv._cluster.Cluster, "_is_ready", is_ready_on_a_slow_machine)
    monkeypatch.setattr(shkv._watch, "WATCH_SILENCE_S_MAX", 1200)
    with shkv.Client([proxy.url, shkv_url], keyspace=shkv_keyspace, timeout=1200) as client:
        yield client


def test_count_leaves_a_hung_address(connect, proxy, shkv_url):
    proxy.freeze()
    assert connect([proxy.url, shkv_url]).count() == 0


def test_slow_count_stays_at_an_address_that_is_ready(proxy, two_addresses):
    def delay_count(data):
        if data.startswith(b"GET /v1/count"):
            wait_until("the address is checked", lambda: proxy.count(b"GET /readyz"))
        return data

    proxy.on_request = delay_count
    proxy.on_response = lambda data: data.replace(b'{"count":0}', b'{"count":7}')
    assert two_addresses.count() == 7


def test_watches_and_lock_waits_leave_a_hung_address(proxy, two_addresses, shkv_client):
    def take_lock():
        with two_addresses.lock("a") as lock:
            return lock.fencing_token

    running = two_addresses.watch(key="n", initial=True)
    assert next(running).op == "ready"
    with ThreadPoolExecutor(3) as pool:
        try:
            with shkv_client.lock("a", ttl=300) as first:
                waiter = pool.submit(take_lock)
                wait_until("the waiter watches", lambda: proxy.count(b"GET /v1/watch") == 2)
                proxy.freeze()
            shkv_client.add("n")
            changes = [pool.submit(next, events) for events in (running, two_addresses.watch(key="n", initial=True))]
            assert [change.result(START_S_MAX).value for change in changes] == [b"1", b"1"]
            assert waiter.result(START_S_MAX) > first.fencing_token
        finally:
            proxy.flowing.set()


def test_watch_leaves_an_address_that_is_not_ready(proxy, two_addresses, shkv_client):
    events = two_addresses.watch(key="n", initial=True)
    assert next(events).op == "ready"
    proxy.on_response = lambda data: response(503, b"") if b'"ready":' in data else b""
    shkv_client.add("n")
    assert next(events).value == b"1"


def test_trickling_response_times_out(proxy, connect):
    never = threading.Event()

    def trickle(source, sink, is_request):
        if not is_request:
            with contextlib.suppress(OSError):
                sink.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n")
                while not never.wait(0.05):
                    sink.sendall(b" ")

    proxy.forward = trickle
    with pytest.raises(shkv.Unavailable):
        connect(proxy.url, timeout=0.5).get("a")


@pytest.mark.parametrize(
    "reply",
    [
        response(200, b"<html>Welcome</html>\n"),
        response(200, b"{}\n"),
        response(200, b"[1]\n"),
        response(502, b'{"error":{"code":1,"message":null}}'),
        b"SSH-2.0\r\n\r\n",
    ],
    ids=["page", "object", "list", "error", "not-http"],
)
def test_invalid_response_is_a_documented_outcome(reply, connect, proxy, shkv_url, monkeypatch):
    proxy.on_response = lambda data: reply
    assert connect([proxy.url, shkv_url]).add("n") == 1
    # Each call gives up after its first attempt, however long that takes.
    monkeypatch.setattr(shkv._calls, "backoff", lambda failures: 3600)
    db = connect(proxy.url)
    writes = db.put, db.append, lambda key, value: db.put_many({key: value}), lambda key, _: db.delete_prefix(key)
    for write in writes:
        with pytest.raises(shkv.UnknownOutcome):
            write("a", "1")
    for read in lambda: db.get("n"), db.count, lambda: list(db.scan()), db.keyspaces:
        with pytest.raises(shkv.Unavailable):
            read()
    with pytest.raises(shkv.Unavailable):
        list(connect(proxy.url, timeout=0.1).watch(initial=True))


def error(status, code, message, **fields):
    return response(status, json.dumps({"error": {"code": code, "message": message, **fields}}).encode())


def test_missing_route_is_not_a_missing_row(proxy, proxied):
    proxy.on_response = lambda data: error(404, "not_found", "other words", reason="no_route")
    with pytest.raises(shkv.Refused) as refused:
        proxied.get("a")
    assert (refused.value.code, refused.value.reason) == ("no_route", "no_route")


def test_unknown_reason_changes_nothing(proxy, proxied):
    proxy.on_response = lambda data: error(404, "not_found", "there is no route", reason="new")
    assert proxied.get("a") is None
    proxy.on_response = lambda data: error(400, "bad_request", "wrong")
    with pytest.raises(shkv.Refused) as refused:
        proxied.get("a")
    assert refused.value.reason is None


def test_write_is_not_repeated_without_its_key(proxy, proxied):
    proxy.on_response = lambda data: error(501, "unsupported", "other words", reason="idempotency_unsupported")
    with pytest.raises(shkv.Refused):
        proxied.put("a", "1")
    assert proxy.count(b"PUT") == 1
