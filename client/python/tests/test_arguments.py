"""No argument is dropped silently, and each means the same with every type that it accepts."""

import importlib.metadata
import subprocess
import sys
from datetime import timedelta

import pytest

import shkv


@pytest.mark.parametrize("name", ["if_version", "if_value"])
def test_none_as_a_condition_raises(name, either):
    either.put("a", "1")
    for write in (lambda **it: either.put("a", "2", **it)), (lambda **it: either.delete("a", **it)):
        with pytest.raises(TypeError, match=f"{name} is None; pass if_row"):
            write(**{name: None})
    assert either.get("a").text == "1"


def test_types_exclude_none_as_a_condition(tmp_path):
    lines = ["import shkv", "db = shkv.Client()", "db.put('a', '1', if_row=db.get('a'))", "db.put_many({'a': '1'})"]
    lines += ["db.put('a', '1', if_version=None)", "db.delete('a', if_value=None)"]
    line = [sys.executable, "-m", "mypy", "--strict", "-c", "\n".join(lines)]
    report = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True).stdout
    assert [line.split(":")[1] for line in report.splitlines() if ": error:" in line] == ["5", "6"], report


def test_if_row_holds_only_for_the_row_as_it_was_read(either):
    either.put("a", "1", if_row=None)
    first = either.get("a")
    either.put(b"a", "2", if_row=first)
    for stale in None, first:
        with pytest.raises(shkv.ConditionFailed):
            either.put("a", "3", if_row=stale)
        with pytest.raises(shkv.ConditionFailed):
            either.delete("a", if_row=stale)
    for mistake in {"if_row": shkv.Row(b"b", b"", 1)}, {"if_row": None, "if_absent": True}:
        with pytest.raises(ValueError):
            either.put("a", "3", **mistake)
    with pytest.raises(TypeError):
        either.put("a", "3", if_row=first.version)
    assert either.delete("a", if_row=either.get("a")) and not either.delete("a", if_row=None)


def test_lock_accepts_bytes_and_timedeltas(shkv_client):
    with shkv_client.lock("č", ttl=timedelta(hours=1)):
        assert 3000 < shkv_client.ttl("lock/č") <= 3600
        for wait in 0, 0.05, timedelta(0), timedelta(milliseconds=50):
            with pytest.raises(shkv.ConditionFailed), shkv_client.lock("č".encode(), wait=wait):
                pass
    with shkv_client.lock(b"\xff"), shkv_client.lock(7):
        assert list(shkv_client.scan_keys()) == [b"lock/7", b"lock/\xff"]


def test_bytes_and_timedeltas_mean_the_same_everywhere(connect, shkv_url, shkv_keyspace, shkv_client):
    hour = timedelta(hours=1)
    db = connect(shkv_url, keyspace=shkv_keyspace.encode(), timeout=timedelta(minutes=1))
    db.put(b"a", b"1", ttl=hour)
    db.put("b", "1")
    db.put(b"b", b"2", ttl=hour, if_value=b"1")
    db.add(b"c", True, ttl=hour)
    db.append(b"d", b"1")
    db.expire(b"d", hour)
    db.put_many([(b"e", b"1")], ttl=hour)
    shkv_client.transact(lambda txn: (txn.put(b"f", b"0", ttl=hour), txn.add("f", True)))
    assert [row.text for row in db.scan(start=b"a", end=b"g")] == list("121111")
    assert all(3000 < db.ttl(key) <= 3600 for key in "abcdef")


@pytest.mark.parametrize("address", ["", "ftp://a", "http://", "a:port", "a b", "http://a/?b", "http://[::1"])
def test_invalid_address_is_refused(address):
    with pytest.raises(ValueError, match="address"):
        shkv.Client(address)


def test_host_name_is_resolved(connect, shkv_url):
    assert connect(shkv_url.replace("http://127.0.0.1", "localhost") + "/").add("n") == 1


def test_version_is_that_of_the_package():
    assert shkv.__version__ == importlib.metadata.version("shkv")
