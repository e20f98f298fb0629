"""Calls for many rows, keyspaces, and snapshots."""

import asyncio
import math
from datetime import UTC, datetime, timedelta

import pytest
from conftest import wait_until
from proxy import response

import shkv

KEYS = [f"{number:04}".encode() for number in range(2100)]


def test_put_many_writes_all_rows_or_none(either):
    either.put_many([])
    either.put_many(pair for pair in [("a", "1"), (b"\xff", b"\xfe"), (b"a", "2")])
    assert [(row.key, row.value) for row in either.scan()] == [(b"a", b"2"), (b"\xff", b"\xfe")]
    with pytest.raises(shkv.Refused, match="10000"):
        either.put_many({f"{number}": "" for number in range(10_001)})
    for mistake in ["ab"], "ab", {"b": 1}:
        with pytest.raises(TypeError):
            either.put_many(mistake)
    assert either.count() == 2
    either.put_many({"a": "3", "b": "3"}, idempotency_key="k")
    either.put("a", "4")
    either.put_many({"b": "3", "a": "3"}, idempotency_key="k")
    assert either.get("a").text == "4"


def test_time_to_live_tells_missing_from_permanent(either):
    assert either.ttl("a") is None
    either.put("a", "1", ttl=3600)
    assert 3000 < either.ttl("a") <= 3600
    assert either.expire("a", None) and either.ttl("a") == math.inf


def test_scan_of_keys_transfers_no_values(connect, proxy):
    db = connect(proxy.url)
    db.put_many(dict.fromkeys(KEYS, "1"))
    assert list(db.scan_keys()) == KEYS
    assert list(db.scan_keys(prefix="1", reverse=True, limit=2)) == [b"1999", b"1998"]
    assert all(b"keys_only" in request for request in proxy.requests if request.startswith(b"GET"))


def test_scan_of_large_rows_has_short_pages(connect, proxy):
    db = connect(proxy.url)
    for key in KEYS[:10]:
        db.put(key, "v" * (1 << 20))
    assert [row.key for row in db.scan()] == KEYS[:10]
    assert any(b"cursor=" in request for request in proxy.requests)


def test_delete_prefix_deletes_only_its_rows(either):
    either.put_many(dict.fromkeys(KEYS, ""))
    assert either.delete_prefix("1") == 1000 and either.delete_prefix("1") == 0
    with pytest.raises(ValueError):
        either.delete_prefix("")
    with pytest.raises(TypeError):
        either.delete_prefix(None)
    assert either.count() == 1100


def test_delete_prefix_in_several_steps(proxy, proxied):
    first = response(200, b'{"removed":5,"cursor":"YQ"}')
    replies = iter([first, response(200, b'{"removed":2,"cursor":null}'), first, response(403, b"")])
    proxy.on_response = lambda data: next(replies)
    assert proxied.delete_prefix("a") == 7 and b"cursor=YQ" in proxy.requests[1]
    with pytest.raises(shkv.UnknownOutcome, match="5 or more rows"):
        proxied.delete_prefix("a")


@pytest.mark.parametrize("layout", [{"shards": 2, "replicas": 1}, {"split": ["m", b"t"]}, {"partition_by": "/"}])
def test_keyspace_is_created_and_dropped(layout, either, connect, shkv_url, shkv_keyspace):
    name = f"{shkv_keyspace}-2"
    either.create_keyspace(name, **layout)
    assert name in either.keyspaces() and connect(shkv_url, keyspace=name).add("a/n") == 1
    with pytest.raises(shkv.Refused) as refused:
        either.create_keyspace(name, shards=5)
    assert refused.value.code == "exists"
    either.drop_keyspace(name)
    assert name not in either.keyspaces()
    with pytest.raises(shkv.Refused):
        either.drop_keyspace(name)


def test_all_reads_of_a_snapshot_see_one_moment(proxy, proxied):
    proxied.put_many(dict.fromkeys(KEYS, "old"))
    with proxied.snapshot() as snapshot:
        proxied.delete_prefix("1")
        proxied.put("new", "")
        rows = list(snapshot.scan())
        assert [row.key for row in rows] == list(snapshot.scan_keys()) == KEYS and snapshot.count() == len(KEYS)
        assert snapshot.get_many(["new", *KEYS]) == [None, *rows] and snapshot.get("1000") == rows[1000]
    assert proxy.count(b"POST /v1/snapshots") == proxy.count(b"DELETE /v1/snapshots") == 1
    with pytest.raises(RuntimeError):
        snapshot.get("1000")


def test_asyncio_snapshot(shkv_async_client, shkv_client):
    async def main():
        async with shkv_async_client.snapshot() as snapshot:
            await shkv_async_client.put("a", "new")
            return [(await snapshot.get("a")).text, *[row.text async for row in snapshot.scan()]]

    shkv_client.put("a", "old")
    assert asyncio.run(main()) == ["old", "old"]


def test_snapshot_reads_the_past(shkv_client, shkv_keyspace):
    def has_row():
        try:
            with db.snapshot(as_of=timedelta(0)) as past:
                moments.append(past.time)
                return past.get("a") is not None
        except shkv.Refused:
            return False  # the history has no moment yet

    moments = []
    shkv_client.drop_keyspace(shkv_keyspace)
    shkv_client.create_keyspace(shkv_keyspace, shards=1, history=timedelta(hours=1))
    db = shkv_client
    db.put("a", "old")
    wait_until("the history has the row", has_row)
    db.put("a", "new")
    for moment in moments[-1], moments[-1].astimezone().replace(tzinfo=None):
        with db.snapshot(as_of=moment) as past:
            assert past.get("a").text == "old" and past.time == moments[-1]
    with pytest.raises(shkv.Refused), db.snapshot(as_of=1800):
        pass
    for mistake in -1, datetime.now(UTC).timestamp() - 60:
        with pytest.raises(ValueError), db.snapshot(as_of=mistake):
            pass


def test_scan_renews_its_snapshot_while_its_reader_is_busy(proxy, proxied, monkeypatch):
    monkeypatch.setattr(shkv._snapshot, "RENEWALS_PER_TTL", 6000)
    proxied.put_many(dict.fromkeys(KEYS, ""))
    keys = proxied.scan_keys()
    first = next(keys)
    renewals = proxy.count(b"PUT /v1/snapshots")
    wait_until("the snapshot is renewed", lambda: proxy.count(b"PUT /v1/snapshots") >= renewals + 2)
    assert [first, *keys] == KEYS and proxy.count(b"DELETE /v1/snapshots") == 1


@pytest.mark.parametrize("end", ["", "db.close(), os._exit(0)"])
def test_unfinished_scan_is_released_with_its_client(end, run_program, proxy, shkv_client):
    shkv_client.put_many(dict.fromkeys(KEYS, ""))
    run_program(f"rows = db.scan(); next(rows); {end}")
    assert proxy.count(b"DELETE /v1/snapshots") == 1
