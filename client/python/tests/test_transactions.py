"""The end of a transaction, the limit of its scan, and its idempotency key."""

import asyncio
import contextlib
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import shkv


def sell(txn):
    row = txn.get("sold")
    sold = int(row.text) + 1 if row else 1
    txn.put("sold", str(sold))
    return {"ticket": (sold, b"\xff")}


@pytest.mark.parametrize("fails", [False, True])
def test_transaction_is_unusable_after_its_function(fails, shkv_client):
    kept = []

    def keep(txn):
        kept.append(txn)
        txn.get("a")
        if fails:
            raise StopIteration

    with pytest.raises(StopIteration) if fails else contextlib.nullcontext():
        shkv_client.transact(keep)
    (txn,) = kept
    uses = txn.get, txn.delete, txn.add, lambda key: txn.put(key, ""), lambda key: txn.scan(prefix=key)
    for use in *uses, lambda key: txn.require(shkv_client.lock(key)):
        with pytest.raises(RuntimeError, match="has returned"):
            use("a")


def test_read_that_outlives_the_function_fails(shkv_async_client):
    async def start_read(txn):
        read = asyncio.create_task(txn.get("a"))
        await asyncio.sleep(0)
        return read

    async def main():
        await (await shkv_async_client.transact(start_read))

    with pytest.raises(RuntimeError, match="has returned"):
        asyncio.run(main())


def test_coroutine_in_a_lambda_is_refused(shkv_client):
    async def write(txn):
        txn.put("a", "1")

    with pytest.raises(TypeError):
        shkv_client.transact(lambda txn: write(txn))


def test_scan_with_a_limit_sees_own_writes(shkv_client):
    def read(txn):
        txn.delete("a")
        txn.delete("b")
        txn.put("cc", "")
        txn.put("z", "")
        return [b" ".join(row.key for row in txn.scan(limit=limit)) for limit in (0, 1, 3, 100)]

    shkv_client.put_many(dict.fromkeys("abcdef", ""))
    assert shkv_client.transact(read) == [b"", b"c", b"c cc d", b"c cc d e f z"]


def test_scan_with_a_limit_conflicts_only_up_to_its_end(shkv_client):
    shkv_client.put_many({f"job/{number:05}": "" for number in range(1, 10_001)})
    shkv_client.put("job/last", "")
    inserts = iter(["job/00000", "job/later"])
    seen = []

    def take(txn):
        (job,) = txn.scan(prefix="job/", limit=1)
        seen.append(job.key)
        shkv_client.put(next(inserts), "")
        txn.delete(job.key)

    shkv_client.transact(take)
    assert seen == [b"job/00001", b"job/00000"]
    with pytest.raises(shkv.Refused, match="10000 rows"):
        shkv_client.transact(lambda txn: txn.scan(prefix="job/"))


def test_repetition_with_a_key_returns_the_first_result(shkv_client, shkv_async_client):
    first = shkv_client.transact(sell, idempotency_key="order 1")
    assert shkv_client.transact(sell, idempotency_key="order 2") != first
    assert asyncio.run(shkv_async_client.transact(pytest.fail, idempotency_key="order 1")) == first
    assert shkv_client.get("sold").text == "2" and shkv_client.ttl("idempotency/order 1") <= 1800


def test_concurrent_calls_with_one_key_commit_once(shkv_client):
    both_running = threading.Barrier(2)

    def count(txn):
        txn.add("n")
        return both_running.wait()

    with ThreadPoolExecutor(2) as pool:
        results = set(pool.map(lambda _: shkv_client.transact(count, idempotency_key="k"), range(2)))
    assert len(results) == 1 and shkv_client.get("n").text == "1"


def test_result_that_cannot_be_stored_commits_nothing(shkv_client):
    with pytest.raises(TypeError, match="result is stored"):
        shkv_client.transact(lambda txn: (txn.put("a", ""), object()), idempotency_key="k")
    assert shkv_client.count() == 0


@pytest.mark.parametrize("key", [None, "mine"])
@pytest.mark.parametrize("lost", ["on_request", "on_response"])
def test_unknown_outcome_is_resolved_by_its_key(lost, key, proxy, proxied, shkv_client, monkeypatch):
    setattr(proxy, lost, lambda data: None if proxy.count(b"POST /v1/txn") else data)
    with monkeypatch.context() as patch, pytest.raises(shkv.UnknownOutcome) as unknown:
        patch.setattr(shkv._calls, "backoff", lambda failures: 3600)
        proxied.transact(sell, idempotency_key=key)
    proxied.close()
    other = shkv_client.transact(sell)
    results = [shkv_client.transact(sell, idempotency_key=unknown.value.idempotency_key) for _ in range(2)]
    assert results[0] == results[1] != other and shkv_client.get("sold").text == "2"
    if key is None:
        with pytest.raises(ValueError, match="copy"):
            shkv_client.transact(sell, idempotency_key=pickle.loads(pickle.dumps(unknown.value)).idempotency_key)
