"""The fixtures of `shkv.testing`, in a project of their own."""

import os
import socket
import subprocess
import sys

import pytest
from conftest import wait_until

TESTS = """
import asyncio, pytest, shkv

@pytest.mark.parametrize("turn", range(2))
def test_keyspace_is_empty(turn, shkv_client, shkv_async_client, shkv_url, shkv_keyspace):
    assert shkv_client.keyspaces() == ["default", shkv_keyspace]
    assert shkv_client.add("n", idempotency_key="k") == 1
    assert asyncio.run(shkv_async_client.add("n")) == 2
    with shkv.Client(shkv_url, keyspace=shkv_keyspace) as own:
        assert own.get("n").text == "2"
"""


def run_tests(folder, text, **variables):
    (folder / "test_app.py").write_text(text)
    line = [sys.executable, "-m", "pytest", "-W", "error", "--basetemp", folder / "temp"]
    done = subprocess.run(line, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    return done.stdout + done.stderr


@pytest.mark.parametrize("head", ["", "pytest_plugins = ['shkv.testing']"])
def test_each_test_gets_an_empty_keyspace(head, tmp_path):
    report = run_tests(tmp_path, head + TESTS, SHKV_SECRET_FILE="missing")
    assert "2 passed in" in report, report
    assert not list(tmp_path.glob("temp/*/data"))


@pytest.mark.parametrize(("program", "message"), [("missing", "set SHKV"), ("false", "has not started")])
def test_server_that_does_not_start_is_an_error(program, message, tmp_path):
    report = run_tests(tmp_path, TESTS, SHKV=program)
    assert "2 errors" in report and message in report, report


def test_server_ends_with_a_killed_pytest(tmp_path):
    test = "def test_killed(shkv_url): pathlib.Path('url').write_text(shkv_url); os.kill(os.getpid(), 9)"
    run_tests(tmp_path, f"import os, pathlib\n{test}")
    port = int((tmp_path / "url").read_text().rpartition(":")[2])

    def has_ended():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) != 0

    wait_until("the server has ended", has_ended)
