"""Access tokens and TLS."""

import contextlib
import json
import os
import socket
import subprocess
import threading
from types import SimpleNamespace

import pytest
from proxy import Proxy, response

import shkv


@pytest.fixture(scope="module")
def closed(tmp_path_factory):
    """A closed server, and a token that may write only the prefix `app/`."""
    folder = tmp_path_factory.mktemp("closed")

    def output(*arguments):
        return subprocess.run([os.environ["SHKV"], *arguments], check=True, capture_output=True, text=True).stdout

    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(output("secret"))
    secret = ["--secret-file", folder / "secret"]
    (folder / "ca.pem").write_text(output("access", "certificate", *secret))
    line = [os.environ["SHKV"], "up", "--nodes", "1", "--shards", "1", "--data", folder / "data", *secret]
    line += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--output", "json"]
    with subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as server:
        try:
            started = json.loads(server.stdout.readline())
            token = output("--addr", started["addr"], *secret, "access", "create", "app", "--write", "default/app/")
            yield SimpleNamespace(address=started["http"], token=token, ca=folder / "ca.pem")
        finally:
            server.kill()


@pytest.mark.parametrize("form", ["{}", "http://{}", "HTTP://{}", "https://{}", "http://me:{token}@{}"])
def test_token_is_encrypted_if_a_certificate_is_given(form, closed, connect):
    with contextlib.closing(Proxy(f"http://{closed.address}")) as proxy:
        url = form.format(proxy.url.removeprefix("http://"), token=closed.token.strip())
        db = connect(url, keyspace="default", token=None if "@" in url else closed.token, ca=closed.ca)
        value = os.urandom(300_000)
        db.put("app/large", value)
        assert db.get("app/large").value == value
    assert proxy.requests and not any(b"authorization" in data for data in proxy.requests)


def test_token_is_not_sent_to_a_server_without_tls(closed, connect, proxy):
    with pytest.raises(shkv.Unavailable):
        connect(proxy.url, token=closed.token, ca=closed.ca, timeout=0.3).put("a", "1")
    assert not any(closed.token.strip().encode() in data for data in proxy.requests)


def test_unknown_certificate_is_refused(closed, connect):
    with pytest.raises(shkv.Refused) as refused:
        connect(f"https://{closed.address}", token=closed.token).get("app/a")
    assert refused.value.code == "certificate"


def test_token_for_a_prefix_has_locks_and_idempotent_transactions(closed):
    with shkv.Client(closed.address, token=closed.token, ca=closed.ca, timeout=60) as db:
        with pytest.raises(shkv.Refused), db.lock("a"):
            pass
        with db.lock("a", prefix="app/lock/", ttl=300) as lock:
            with pytest.raises(shkv.ConditionFailed), db.lock("a", prefix="app/lock/", wait=0.2):
                pass
            for _ in range(2):
                options = {"idempotency_key": "1", "idempotency_prefix": "app/done/"}
                db.transact(lambda txn: (txn.require(lock), txn.add("app/n")), **options)
            events = db.watch(key="app/lock/a", initial=True)
            assert [next(events).op for _ in range(2)] == ["put", "ready"]
        assert next(events).op == "delete" and db.get("app/n").text == "1"


def test_client_leaves_an_address_that_refuses(closed, connect, proxy, shkv_url, shkv_keyspace):
    proxy.on_response = lambda _: response(404, b"<html>")
    urls = [f"https://{closed.address}", f"http://{closed.address}", proxy.url, shkv_url]
    assert connect(urls).add("n") == 1
    with shkv.Client(urls, keyspace=shkv_keyspace, timeout=60) as db:
        assert next(db.watch(initial=True)).key == b"n"
    with pytest.raises(shkv.Refused):
        connect(urls[:3]).add("n")


def test_client_leaves_a_name_that_is_not_resolved(shkv_url, monkeypatch):
    resolve = socket.getaddrinfo
    ended = threading.Event()

    def hang(host, port, **options):
        if host == "localhost" and not options.get("flags"):
            assert ended.wait(60)
        return resolve(host, port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    with shkv.Client([shkv_url.replace("127.0.0.1", "localhost"), shkv_url], timeout=6) as db:
        assert db.get("missing") is None
    ended.set()
