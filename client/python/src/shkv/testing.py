"""Fixtures for pytest: a throw-away server, and an empty keyspace for each test.

pytest loads this module when the package is installed. The server is the program `shkv`, or the one that the variable
SHKV names. If `shkv` is not on PATH, it is taken from the package shkv-server.
"""

import json
import os
import shutil
import subprocess
import threading
import uuid
from collections.abc import Iterator

import pytest

from shkv import AsyncClient, Client
from shkv._snapshot import close_client
from shkv._steps import run

START_S_MAX = 120
TIMEOUT_S = 60


def _packaged_binary() -> str | None:
    """Returns the path of the program of the package shkv-server, if that is installed."""
    try:
        from shkv_server import find_binary  # type: ignore[import-not-found, unused-ignore]
    except ImportError:
        return None
    return str(find_binary())


@pytest.fixture(scope="session")
def shkv_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a server with one node, which runs until the last test has ended."""
    name = os.environ.get("SHKV") or "shkv"
    binary = shutil.which(name)
    if binary is None and name == "shkv":
        binary = _packaged_binary()
    if binary is None:
        pytest.fail(f"the program {name!r} was not found; add shkv to PATH, or set SHKV to its path", pytrace=False)
    folder = tmp_path_factory.mktemp("shkv")
    log = folder / "log"
    line = [binary, "up", "--nodes", "1", "--shards", "1", "--data", str(folder / "data"), "--output", "json"]
    line += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    # The settings of the developer's own cluster, such as its secret, must not apply.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHKV_")}
    with (
        log.open("w") as errors,
        subprocess.Popen(
            line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, env=environment
        ) as server,
        # Its input ends with this process, also after SIGKILL.
        subprocess.Popen(["/bin/sh", "-c", f"read _; kill -9 {server.pid}"], stdin=subprocess.PIPE) as guard,
    ):
        assert server.stdout is not None
        watchdog = threading.Timer(START_S_MAX, server.kill)
        try:
            watchdog.start()
            started = server.stdout.readline()
            watchdog.cancel()
            if not started:
                pytest.fail(f"{binary} has not started:\n{log.read_text()}", pytrace=False)
            yield f"http://{json.loads(started)['http']}"
        finally:
            watchdog.cancel()
            guard.kill()
            server.kill()
    shutil.rmtree(folder)


@pytest.fixture
def shkv_keyspace(shkv_url: str) -> Iterator[str]:
    """The name of an empty keyspace, which is dropped after the test."""
    name = f"test-{uuid.uuid4().hex}"
    with Client(shkv_url, timeout=TIMEOUT_S) as admin:
        admin.create_keyspace(name, shards=1)
        yield name
        if name in admin.keyspaces():
            admin.drop_keyspace(name)


@pytest.fixture
def shkv_client(shkv_url: str, shkv_keyspace: str) -> Iterator[Client]:
    """A client of the test's keyspace."""
    with Client(shkv_url, keyspace=shkv_keyspace, timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def shkv_async_client(shkv_url: str, shkv_keyspace: str) -> Iterator[AsyncClient]:
    """An asyncio client of the test's keyspace, for any event loop."""
    client = AsyncClient(shkv_url, keyspace=shkv_keyspace, timeout=TIMEOUT_S)
    yield client
    run(close_client(client._keyspace.cluster))  # `asyncio.run` would disturb the event loops of other plugins
