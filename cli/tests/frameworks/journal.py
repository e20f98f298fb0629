"""The interface between a Python program and frameworks.rs, which describes it."""
import os
import sys
import traceback

PORT = int(os.environ["REDIS_PORT"])
URL = f"redis://127.0.0.1:{PORT}/0"


def record(event, number):
    with open("journal", "a") as journal:
        journal.write(f"{event} {number}\n")


def is_delayed(number):
    return number % 3 == 1


def produce(submit):
    """Calls `submit` with each number on standard input."""
    for line in sys.stdin:
        try:
            submit(int(line))
            record("accepted", int(line))
        except Exception:
            traceback.print_exc()
            record("refused", int(line))
