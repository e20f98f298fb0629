"""An application under gunicorn and uvicorn. test_forks.py has a `multiprocessing` pool."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from conftest import START_S_MAX, wait_until

USERS = 40
GUNICORN = "gunicorn --preload --workers 2 --timeout 0 --no-control-socket --bind fd://{fd}"
UVICORN = "uvicorn --workers 2 --lifespan off --timeout-worker-healthcheck 120 --fd {fd}"


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "imports"),
    [
        pytest.param(f"{GUNICORN} shop:wsgi", 1, id="gunicorn"),
        pytest.param(f"{GUNICORN} --threads 4 shop:wsgi", 1, id="gunicorn-threads"),
        pytest.param(f"{UVICORN} --loop asyncio shop:asgi", 2, id="uvicorn"),
        pytest.param(f"{UVICORN} --loop uvloop shop:asgi", 2, id="uvicorn-uvloop"),
    ],
)
def test_each_user_gets_their_own_row(command, imports, shkv_url, shkv_keyspace, shkv_client):
    shkv_client.put_many({"sold": "0"} | {f"user/{user}": f"name-{user}" for user in range(USERS)})
    workers = []

    def both_workers_have_served():
        for user, reply in enumerate(pool.map(http.get, (f"/{user}" for user in range(USERS)))):
            worker, name = reply.raise_for_status().text.split()
            assert name == f"name-{user}"
            workers.append(worker)
        return len(set(workers)) == 2

    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(fd=listener.fileno()).split()],
            cwd=Path(__file__).parent,
            env={**os.environ, "SHOP_URL": shkv_url, "SHOP_KEYSPACE": shkv_keyspace},
            pass_fds=[listener.fileno()],
        )
    try:
        http = httpx.Client(base_url=url, timeout=START_S_MAX, headers={"connection": "close"}, trust_env=False)
        with http, ThreadPoolExecutor(8) as pool:
            wait_until("both workers have served", both_workers_have_served)
    finally:
        server.terminate()
        server.wait()
    assert shkv_client.get("sold").text == str(len(workers))
    assert shkv_client.get("imports").text == str(imports)
