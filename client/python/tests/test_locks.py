"""Locks and the clock."""

import time

import pytest
from conftest import wait_until

import shkv


@pytest.fixture
def suspend(monkeypatch):
    """Moves the clock that counts a suspension, but not `time.monotonic`, which timers use."""

    def move(seconds):
        read = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + seconds * (clock == time.CLOCK_BOOTTIME))

    return move


def test_lock_is_lost_after_a_long_suspension(shkv_client, suspend):
    with pytest.raises(shkv.LockLost), shkv_client.lock("a", ttl=3600) as lock:
        assert not lock.lost
        suspend(3600)
        assert lock.lost


def test_lock_is_renewed_at_once_after_a_short_suspension(shkv_client, suspend):
    with shkv_client.lock("a", ttl=3600) as lock:
        suspend(3000)
        wait_until("the lock is renewed", lambda: shkv_client.get("lock/a").version > lock.fencing_token)


def test_write_is_not_retried_after_a_suspension(proxy, proxied, suspend):
    proxy.on_response = lambda data: suspend(3600)
    with pytest.raises(shkv.UnknownOutcome):
        proxied.add("n")
    assert proxy.count(b"POST") == 1


def test_lock_with_an_unknown_outcome_is_freed(proxy, proxied, shkv_client, monkeypatch):
    monkeypatch.setattr(shkv._calls, "backoff", lambda failures: 3600)
    proxy.on_response = lambda data: data if len(proxy.requests) > 1 else None
    with pytest.raises(shkv.UnknownOutcome), proxied.lock("a", ttl=3600):
        pass
    wait_until("the lock is free", lambda: shkv_client.get("lock/a") is None)


def test_lock_object_can_be_used_again(shkv_client):
    lock = shkv_client.lock("a", ttl=300)
    with lock:
        first = lock.fencing_token
        with pytest.raises(RuntimeError), lock:
            pass
    with lock:
        assert lock.fencing_token > first and not lock.lost
    assert lock.lost
