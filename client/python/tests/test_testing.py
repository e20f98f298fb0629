"""The fixtures of `shkv.testing`, in a project of their own."""

import os
import subprocess
import sys

import pytest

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
