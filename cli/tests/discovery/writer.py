"""Writes with redis-py, Celery, Vault or Patroni, as `it/discovery/lost_member.rs` describes."""

import base64
import json
import os
import select
import sys
import time
import traceback
import urllib.request

from celery import Celery
from redis.sentinel import Sentinel

SENTINELS = [(host, 26379) for host in os.environ["HOSTS"].split(",")]
TIMEOUTS = {}
if "WITH_TIMEOUTS" in os.environ:
    TIMEOUTS = {"socket_timeout": 0.5, "socket_connect_timeout": 0.5}
    TIMEOUTS = {**TIMEOUTS, "socket_timeout": 3, "sentinel_kwargs": TIMEOUTS}

app = Celery("jobs", broker=";".join(f"sentinel://{host}:{port}" for host, port in SENTINELS))
app.conf.broker_transport_options = {"master_name": "mymaster", **TIMEOUTS}


def record(name, line):
    with open(f"{name}.journal", "a") as journal:
        journal.write(line + "\n")


@app.task(name="job")
def job(number):
    record("celery", f"done {number}")


def master():
    return Sentinel(SENTINELS, **TIMEOUTS).master_for("mymaster")


def http(method, url, body=None, headers=None):
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data, headers or {}, method=method), timeout=30) as response:
        return json.loads(response.read() or "null")


def once_ready(call):
    """Repeats a call to a server that is starting."""
    for _ in range(300):
        try:
            return call()
        except OSError:
            time.sleep(0.2)
    return call()


def use_redis():
    redis = master()
    return lambda number: redis.sadd("numbers", number), lambda: map(int, redis.smembers("numbers"))


def use_celery():
    # A worker that loses its connection during a pop loses that job, as with Redis. So a second queue has no worker.
    def write(number):
        job.apply_async([number], queue="work")
        job.apply_async([number], queue="kept")

    def read():
        bodies = [json.loads(message)["body"] for message in master().lrange("kept", 0, -1)]
        return [json.loads(base64.b64decode(body))[0][0] for body in bodies]

    return write, read


def use_vault():
    url = "http://127.0.0.1:8200/v1"
    keys = once_ready(lambda: http("PUT", f"{url}/sys/init", {"secret_shares": 1, "secret_threshold": 1}))
    http("PUT", f"{url}/sys/unseal", {"key": keys["keys"][0]})
    token = {"X-Vault-Token": keys["root_token"]}
    once_ready(lambda: http("POST", f"{url}/sys/mounts/numbers", {"type": "kv"}, token))
    return (
        lambda number: http("PUT", f"{url}/numbers/{number}", {"is": "set"}, token),
        lambda: map(int, once_ready(lambda: http("LIST", f"{url}/numbers", None, token))["data"]["keys"]),
    )


def use_patroni():
    url = "http://127.0.0.1:8008"
    once_ready(lambda: http("GET", f"{url}/primary"))
    return (
        lambda number: http("PATCH", f"{url}/config", {"numbers": {str(number): 1}}),
        lambda: map(int, http("GET", f"{url}/config")["numbers"]),
    )


def main(name):
    write, read = {"redis": use_redis, "celery": use_celery, "vault": use_vault, "patroni": use_patroni}[name]()
    accepted = set()
    number = 0
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        number += 1
        try:
            write(number)
        except Exception:  # noqa: BLE001 - each client has its own errors
            traceback.print_exc(limit=0, chain=False)
        else:
            accepted.add(number)
            record(name, f"accepted {number} {time.monotonic()}")
    lost = accepted.difference(read())
    sys.exit(f"lost: {sorted(lost)}" if lost else 0)


if __name__ == "__main__":
    main(sys.argv[1])
