"""A real cluster of three members on loopback ports. SHKV names the binary."""

import asyncio
import contextlib
import inspect
import os
import socket
import subprocess
import sys
import time
import uuid
from pathlib import Path

import httpx
import pytest
from proxy import Proxy

import shkv

START_S_MAX = 120

os.environ.setdefault("SHKV", str(Path(__file__).parents[3] / "target/debug/shkv"))


def free_addresses(count):
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets]
    for listener in sockets:
        listener.close()
    return addresses


def wait_until(event, holds):
    deadline = time.monotonic() + START_S_MAX
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {event}"
        time.sleep(0.02)


class Cluster:
    """Each member is a process with a node and a balancer."""

    def __init__(self, binary, folder):
        self.binary = binary
        self.folder = folder
        addresses = free_addresses(9)
        self.balancers, self.nodes, self.http = addresses[:3], addresses[3:6], addresses[6:]
        self.urls = [f"http://{address}" for address in self.http]
        self.members = {}

    def start(self, at):
        line = [self.binary, "serve", "--bootstrap", "--name", f"m{at}", "--join", ",".join(self.balancers)]
        line += ["--data", self.folder / f"m{at}", "--listen", self.balancers[at]]
        line += ["--node-listen", self.nodes[at], "--http", self.http[at]]
        with (self.folder / f"m{at}.log").open("a") as log:
            self.members[at] = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, at):
        member = self.members.pop(at)
        member.kill()
        member.wait()

    def is_ready(self):
        """Returns whether each member serves, at the feature level of idempotency keys."""
        try:
            probe = {"headers": {"idempotency-key": "ready", "shkv-idempotency": "required"}, "trust_env": False}
            return all(httpx.put(f"{url}/v1/kv/default/ready", **probe).is_success for url in self.urls)
        except httpx.RequestError:
            return False

    def command(self, *arguments):
        return [self.binary, "--addr", ",".join(self.balancers), *arguments]


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    cluster = Cluster(os.environ["SHKV"], tmp_path_factory.mktemp("cluster"))
    try:
        for at in range(3):
            cluster.start(at)
        wait_until("the cluster serves", cluster.is_ready)
        yield cluster
    finally:
        for at in list(cluster.members):
            cluster.kill(at)


@pytest.fixture
def db(cluster):
    with shkv.Client(cluster.urls, timeout=60) as client:
        yield client


@pytest.fixture
def prefix():
    """A prefix that no other test uses."""
    return f"{uuid.uuid4().hex}/"


class Awaited:
    """Gives an `AsyncClient` the calls of a `Client`. Each runs in a new event loop."""

    def __init__(self, client):
        self.client = client

    def __getattr__(self, name):
        async def call(*arguments, **options):
            result = getattr(self.client, name)(*arguments, **options)
            return [item async for item in result] if inspect.isasyncgen(result) else await result

        return lambda *arguments, **options: asyncio.run(call(*arguments, **options))


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request, shkv_keyspace):
    """Creates clients of the test's keyspace, of each kind in turn."""
    with contextlib.ExitStack() as stack:

        def create(urls, **options):
            options = {"keyspace": shkv_keyspace, "timeout": 60, **options}
            is_blocking = request.param == "blocking"
            client = shkv.Client(urls, **options) if is_blocking else Awaited(shkv.AsyncClient(urls, **options))
            stack.callback(client.close)
            return client

        yield create


@pytest.fixture
def either(connect, shkv_url):
    return connect(shkv_url)


@pytest.fixture
def proxy(shkv_url):
    with contextlib.closing(Proxy(shkv_url)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy, shkv_keyspace):
    with shkv.Client(proxy.url, keyspace=shkv_keyspace, timeout=60) as client:
        yield client


@pytest.fixture
def proxied_async(proxy, shkv_keyspace):
    client = shkv.AsyncClient(proxy.url, keyspace=shkv_keyspace, timeout=60)
    yield client
    asyncio.run(client.close())


@pytest.fixture
def run_program(proxy, shkv_keyspace):
    """Runs a program in a new interpreter, in which `db` and `adb` are clients behind the proxy."""

    def run(text):
        options = f"{proxy.url!r}, keyspace={shkv_keyspace!r}, timeout=60"
        head = f"import asyncio, gc, os, sys, shkv\ndb = shkv.Client({options})\nadb = shkv.AsyncClient({options})\n"
        line = [sys.executable, "-c", head + inspect.cleandoc(text)]
        done = subprocess.run(line, capture_output=True, text=True, timeout=START_S_MAX)
        assert done.returncode == 0, done.stderr
        return done

    return run
