"""The client behind nginx, with the configuration of the manual and with one that tidies paths."""

import contextlib
import re
import subprocess
from pathlib import Path

import httpx
import pytest
from conftest import free_addresses, wait_until
from proxy import response

import shkv

MANUAL = Path(__file__).parents[3] / "docs/operate/nginx.md"
KEYS = [b"config", b"upload/../config", b"../../../../x", b"/a", b"a/", b"a//b", b".", b"%2F", b"\xff" * 4096]
KEYS += ["gr\u00fc\u00df".encode(), *(bytes([120, byte, 121]) for byte in range(130))]


@pytest.fixture
def nginx(request, shkv_url, tmp_path):
    [address] = free_addresses(1)
    config = re.sub(r"[abc]:8080", shkv_url.removeprefix("http://"), MANUAL.read_text().split("```")[1])
    if request.param == "tidying":
        config = f"server {{ listen 127.0.0.1:8000; location /shkv/ {{ proxy_pass {shkv_url}/; }} }}"
    folders = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    http = f"access_log off; {folders} {config.replace('127.0.0.1:8000', address)}"
    (tmp_path / "conf").write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ {http} }}")

    def is_ready():
        with contextlib.suppress(httpx.RequestError):
            return httpx.get(f"http://{address}/shkv/livez", trust_env=False).is_success

    with subprocess.Popen(["/usr/sbin/nginx", "-p", tmp_path, "-c", "conf", "-e", "stderr"]) as process:
        try:
            wait_until("nginx serves", is_ready)
            yield f"http://{address}/shkv"
        finally:
            process.kill()


@pytest.mark.full
@pytest.mark.parametrize("nginx", ["manual", "tidying"], indirect=True)
def test_each_call_reaches_its_own_key(nginx, shkv_client, shkv_keyspace):
    with shkv.Client(nginx, keyspace=shkv_keyspace, timeout=60) as db:
        for key in KEYS:
            db.put(key, key, if_absent=True)
        assert {row.key: row.value for row in shkv_client.scan()} == {key: key for key in KEYS}
        for key in KEYS[:10]:
            assert db.append(key, "!") == len(key) + 1 and db.get(key).value == key + b"!"
            assert db.expire(key, 600) and db.ttl(key) <= 600
            assert db.delete(key) and db.get(key) is None and db.add(key) == 1
        with db.lock("a/../b"):
            assert shkv_client.get("lock/a/../b")


@pytest.mark.full
@pytest.mark.parametrize("nginx", ["manual"], indirect=True)
def test_manual_serves_other_clients(nginx, shkv_client, shkv_keyspace):
    with httpx.Client(trust_env=False, follow_redirects=True, timeout=60) as http:
        origin = {"origin": nginx.removesuffix("/shkv")}
        put = http.put(f"{nginx}/v1/kv/{shkv_keyspace}/a%2F..%2F%2Fb", content=bytes(2 << 20), headers=origin)
        assert put.is_success and list(shkv_client.scan_keys()) == [b"a/..//b"]
        assert http.get(f"{nginx}/", headers={"accept": "text/html"}).raise_for_status().url == f"{nginx}/console"
        with http.stream("GET", f"{nginx}/v1/watch/{shkv_keyspace}") as events:
            assert "ready" in next(events.iter_lines())
        for key in "", "!":
            assert http.delete(f"{nginx}/v1/kv64/{shkv_keyspace}/{key}").status_code == 400


@pytest.mark.parametrize("status", [403, 404])
def test_proxy_that_forwards_only_the_older_route_works(proxy, proxied, status):
    proxied.put("a//b", "1")
    proxy.on_response = lambda data: response(status, b"<html>") if b"shkv-key-encoding" in data else data
    assert proxied.get("a//b") is not None
    assert proxy.count(b"GET /v1/kv/") == 1


def test_refused_key_is_not_sent_in_the_path(proxy, proxied):
    refusal = b'{"error":{"code":"not_allowed","message":"no"}}'
    proxy.on_response = lambda _: response(403, refusal, "shkv-key-encoding: base64url")
    with pytest.raises(shkv.Refused):
        proxied.get("private/../public")
    assert proxy.count(b"GET /v1/kv/") == 0
