"""Each call of both clients, without faults."""

import asyncio
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import free_addresses, wait_until

import shkv

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("key", ["a b/c?d#e%+", ".", "..", "/", "ada\n", "č\u2028", b"\xff\x00"])
def test_any_key_names_its_own_row(db, key):
    version = db.put(key, b"\xfe")
    row = db.get(key)
    assert (row.value, row.version) == (b"\xfe", version)
    assert db.get_many([key, "missing", key]) == [row, None, row]
    assert list(db.scan(start=key, end=row.key + b"\0")) == [row]
    assert db.delete(key) and not db.delete(key) and db.get(key) is None


def test_each_outcome_has_its_exception(cluster, db, prefix):
    version = db.put(prefix, "text", if_absent=True, ttl=60)
    for condition in {"if_absent": True}, {"if_version": version + 1}, {"if_value": "other"}, {"if_version": 0}:
        with pytest.raises(shkv.ConditionFailed) as failed:
            db.put(prefix, "new", **condition)
        assert failed.value.version == version
    assert db.put(prefix, "new", if_value="text") == db.get(prefix).version
    for refused in lambda: db.add(prefix), lambda: db.delete(""), lambda: db.put("k" * 5000, ""):
        with pytest.raises(shkv.Refused):
            refused()
    with shkv.Client(cluster.urls, keyspace="defualt") as mistyped, pytest.raises(shkv.Refused, match="defualt"):
        mistyped.get(prefix)
    with shkv.Client(free_addresses(1), timeout=0.2) as nowhere, pytest.raises(shkv.Unavailable):
        nowhere.add(prefix)


def test_own_idempotency_key_covers_repeated_calls(db, prefix):
    assert [db.add(prefix, 5, idempotency_key=prefix) for _ in range(2)] == [5, 5]
    with pytest.raises(shkv.Refused) as refused:
        db.add(prefix, 6, idempotency_key=prefix)
    assert refused.value.code == "idempotency_key_reused"


def test_scan_reads_its_pages_from_one_snapshot(db, prefix):
    keys = [f"{prefix}{number:04}".encode() for number in range(2100)]
    db.transact(lambda txn: [txn.put(key, "old") for key in keys])
    assert db.count(prefix=prefix) == len(keys)
    assert [row.key for row in db.scan(prefix=prefix, reverse=True, limit=2)] == [keys[-1], keys[-2]]
    rows = db.scan(prefix=prefix)
    first = next(rows)
    db.put(keys[-1], "new")
    assert [(row.key, row.text) for row in [first, *rows]] == [(key, "old") for key in keys]


def test_transaction_runs_again_after_an_insert_into_its_range(db, prefix):
    seen = []

    def book(txn):
        txn.put(f"{prefix}b", "mine")
        txn.add(f"count/{prefix}")
        seen.append([row.text for row in txn.scan(prefix=prefix)])
        if len(seen) == 1:
            db.put(f"{prefix}a", "theirs")
        return txn.get(f"count/{prefix}").text

    assert db.transact(book) == "1"
    assert seen == [["mine"], ["theirs", "mine"]]
    assert db.get(f"count/{prefix}").text == "1"


def test_exception_in_a_transaction_writes_nothing(db, prefix):
    with pytest.raises(ZeroDivisionError):
        db.transact(lambda txn: (txn.get(prefix), txn.put(prefix, "1"), 1 / 0))
    assert db.get(prefix) is None


def test_mistakes_are_errors(db, prefix):
    async def coroutine(txn):
        txn.put(prefix, "1")

    with pytest.raises(TypeError):
        db.transact(coroutine)
    with pytest.raises(RuntimeError):
        db.transact(lambda txn: txn).put(prefix, "1")
    for value in "1_0", " 1", str(2**63 - 1):
        with pytest.raises(shkv.Refused):
            db.transact(lambda txn, value=value: (txn.put(prefix, value), txn.add(prefix)))
    for key in "", " a", "č":
        with pytest.raises(ValueError):
            db.add(prefix, idempotency_key=key)
    assert db.get(prefix) is None
    with shkv.Client(db._keyspace.cluster._urls[0] + "/v1") as mistyped, pytest.raises(shkv.Refused):
        mistyped.get(prefix)


def test_lock_excludes_the_command_line_and_reports_its_loss(cluster, db, prefix):
    lock_command = cluster.command("lock", prefix, "--wait", "0s", "--", "true")
    with pytest.raises(shkv.LockLost), db.lock(prefix, ttl=3) as lock:
        assert subprocess.run(lock_command).returncode == 5
        with pytest.raises(shkv.ConditionFailed), db.lock(prefix, wait=0.1):
            pass
        wait_until("the lock is renewed", lambda: db.get(f"lock/{prefix}").version > lock.fencing_token)
        db.delete(f"lock/{prefix}")
        with pytest.raises(shkv.LockLost):
            db.transact(lambda txn: (txn.require(lock), txn.put(prefix, "1")))
        assert lock.lost
    assert db.get(prefix) is None
    assert subprocess.run(lock_command).returncode == 0


def test_both_clients_have_the_same_methods():
    def methods(kind):
        public = inspect.getmembers(kind, inspect.isfunction)
        return {name: list(inspect.signature(method).parameters) for name, method in public if name[0] != "_"}

    assert methods(shkv.Client) == methods(shkv.AsyncClient)
    assert methods(shkv.Transaction) == methods(shkv.AsyncTransaction)
    assert methods(shkv.Snapshot) == methods(shkv.AsyncSnapshot)


def test_asyncio_client(cluster, prefix):
    async def increment(txn):
        row = await txn.get(prefix)
        txn.put(prefix, str(int(row.text) + 1))

    async def work(db):
        async with db.lock(prefix, ttl=30) as lock:
            await db.transact(increment)
            return lock.fencing_token

    async def main():
        async with shkv.AsyncClient(cluster.urls, timeout=60) as db:
            assert await db.add(prefix, 10) == 10
            events = db.watch(key=prefix, initial=True)
            assert [(await anext(events)).op for _ in range(2)] == ["put", "ready"]
            assert len(set(await asyncio.gather(*(work(db) for _ in range(3))))) == 3
            assert [(await anext(events)).value for _ in range(3)] == [b"11", b"12", b"13"]
            await events.aclose()
            assert [row.text async for row in db.scan(prefix=prefix)] == ["13"]

    asyncio.run(main())


def test_recipes_work(cluster):
    recipes = subprocess.run([sys.executable, ROOT / "client/examples/recipes.py", *cluster.urls], capture_output=True)
    assert recipes.stdout.endswith(b"all recipes work\n"), recipes.stderr.decode()


@pytest.mark.parametrize("page", ["ten-minutes.md", "python.md"])
def test_examples_of_the_manual_work(cluster, page):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/use" / page).read_text(), re.DOTALL)
    assert blocks
    program = "\n".join(blocks).replace("http://127.0.0.1:8080", cluster.urls[0])
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
