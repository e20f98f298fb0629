#!/usr/bin/env python3
"""Recipes with the package shkv: sessions, a rate limit, unique ids, a transfer, a work queue, and configuration.

`python3 recipes.py [URL ...]` runs them on a cluster, by default the one at 127.0.0.1:8080. Copy what you need.
"""

import sys
import threading
import time

import shkv


def use_session(db: shkv.Client, session: str) -> str | None:
    """Returns the user of a session and renews it; None if it has expired."""
    row = db.get(f"session/{session}")
    return row.text if row and db.expire(row.key, 1800) else None


def is_allowed(db: shkv.Client, client: str, limit: int) -> bool:
    """Counts a request, and returns whether it is within the limit for the minute since the client's first request."""
    return db.add(f"rate/{client}", ttl=60) <= limit


def unique_ids(db: shkv.Client, count: int) -> range:
    last = db.add("last-id", count)
    return range(last - count + 1, last + 1)


def transfer(db: shkv.Client, source: str, target: str, amount: int) -> bool:
    """Moves money once, unless the source has too little."""

    def move(txn: shkv.Transaction) -> bool:
        row = txn.get(f"balance/{source}")
        if row is None or int(row.text) < amount:
            return False
        txn.add(f"balance/{source}", -amount)
        txn.add(f"balance/{target}", amount)
        return True

    return db.transact(move)


def run_next_job(db: shkv.Client) -> str | None:
    """Runs the oldest job that no other worker has. If a worker fails, its lock expires, and the job runs again."""
    for job in db.scan(prefix="job/", limit=100):
        try:
            with db.lock(job.key.decode(), wait=0):
                if db.get(job.key) is None:
                    continue  # another worker has finished it since the scan
                print("working on", job.text)
                db.delete(job.key)
                return job.text
        except shkv.ConditionFailed:
            continue
    return None


class Config:
    """An in-memory copy of all rows under `config/`, kept up to date by a watch."""

    def __init__(self, db: shkv.Client) -> None:
        self.rows: dict[bytes, bytes] = {}
        threading.Thread(target=self._keep, args=(db,), daemon=True).start()

    def _keep(self, db: shkv.Client) -> None:
        rows: dict[bytes, bytes] = {}
        for event in db.watch(prefix="config/", initial=True):
            if event.op == "reset":
                rows = {}
            elif event.op == "ready":
                self.rows = rows  # replaces all old rows in one step
            elif event.value is None:
                rows.pop(event.key, None)
            else:
                rows[event.key] = event.value


def main() -> None:
    db = shkv.Client(sys.argv[1:] or "http://127.0.0.1:8080")
    db.put("session/7", "ada", ttl=1800)
    assert use_session(db, "7") == "ada" and use_session(db, "8") is None
    client = f"client {time.time()}"
    assert [is_allowed(db, client, 2) for _ in range(3)] == [True, True, False]
    assert unique_ids(db, 100)[-1] < unique_ids(db, 1)[0]
    db.put("balance/ada", "10")
    assert transfer(db, "ada", "bob", 7) and not transfer(db, "ada", "bob", 7)
    db.put(f"job/{db.add('last-job'):020}", "resize photo 1")
    assert run_next_job(db) == "resize photo 1"
    config = Config(db)
    db.put("config/level", "debug")
    until = time.monotonic() + 60
    while config.rows.get(b"config/level") != b"debug":
        assert time.monotonic() < until, f"the level does not change: {config.rows}"
        time.sleep(0.01)
    print("all recipes work")


if __name__ == "__main__":
    main()
