"""The program at the start of proto.md, and the bytes that the page shows for it."""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[3] / "proto.md"
TIMEOUT_S = 120


def block(language):
    """Returns the page's first block in a language."""
    return re.search(rf"```{language}\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)[1]


def documented_frames():
    """Returns a pattern for each frame of the page: its direction, and its bytes in hexadecimal."""
    without_comments = re.sub(r"#.*|\s", "", block("text"))
    return re.findall(r"[<>][^<>]*", without_comments.replace("*", ".*"))


@pytest.fixture
def balancer(tmp_path):
    """The address of a new cluster, as the page starts it. In a shared one the revisions would differ."""
    line = [os.environ["SHKV"], "up", "--data", tmp_path / "data", "--output", "json"]
    line += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHKV_")}
    with subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=environment) as server:
        watchdog = threading.Timer(TIMEOUT_S, server.kill)
        watchdog.start()
        try:
            host, port = json.loads(server.stdout.readline())["addr"].split(":")
            yield host, int(port)
        finally:
            watchdog.cancel()
            server.kill()


def run(program, address):
    assert program.count('("127.0.0.1", 7400)') == 1
    program = program.replace('("127.0.0.1", 7400)', repr(address))
    return subprocess.run(
        [sys.executable, "-I", "-S", "-c", program], capture_output=True, text=True, timeout=TIMEOUT_S
    )


def read_frame(connection):
    """Returns the next frame, or nothing at the end of the connection."""
    with connection.makefile("rb") as stream:  # only one frame is in flight, so the buffer takes no more
        length = stream.read(4)
        return length + stream.read(int.from_bytes(length, "little"))


def relay(listener, balancer, frames):
    """Connects one client to the balancer, and appends their frames to `frames`."""
    with listener.accept()[0] as client, socket.create_connection(balancer, TIMEOUT_S) as server:
        while request := read_frame(client):
            server.sendall(request)
            response = read_frame(server)
            client.sendall(response)
            frames += [f">{request.hex()}", f"<{response.hex()}"]


def test_output_and_bytes_are_those_of_the_page(balancer):
    program = block("python")
    frames = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        recorder = threading.Thread(target=relay, args=(listener, balancer, frames), daemon=True)
        recorder.start()
        done = run(program, listener.getsockname())
        assert done.returncode == 0, done.stderr
        recorder.join()
    assert done.stdout.splitlines() == re.findall(r"# prints (.*)", program) == ["b'red'", "b'apple' b'red'", "end"]
    for pattern, frame in zip(documented_frames(), frames, strict=True):
        assert re.fullmatch(pattern, frame), f"proto.md shows\n{pattern}\ninstead of\n{frame}"


def test_failure_stops_the_program(balancer):
    done = run(block("python") + r'call(16, b"\x07\x05apple\x00")', balancer)
    assert done.returncode == 1
    assert re.search(r"RuntimeError: failure 0: .*there is no keyspace 7", done.stderr), done.stderr


def test_requests_of_up_to_96_bytes_work(balancer):
    # Three rounds, so that the versions outgrow the varints of one byte.
    more = r"""
for version, size in enumerate(3 * list(range(88)), start=2):
    call(17, b"\x01\x05apple\x00\x00", b"x" * size)
    head, tail = call(16, b"\x01\x05apple\x00")
    assert (varint(head), varint(head), tail.read()) == (1, version, b"x" * size)
print("all sizes work")
call(17, b"\x01\x05apple\x00\x00", b"x" * 88)
"""
    done = run(block("python") + more, balancer)
    assert done.stdout.endswith("all sizes work\n"), done.stderr
    assert done.stderr.endswith("this request needs a complete XXH3\n")
