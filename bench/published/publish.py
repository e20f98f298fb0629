"""Records the circumstances of a run, and rewrites bench/figures.jsonl, the charts and the pages."""

import argparse
import os
import platform
import re
import sys
from pathlib import Path

import charts
import figures
import pages
from servers import run


def argument_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Returns a parser with the arguments of all measurements. `bench/run` passes the folder of the binaries."""
    parser = argparse.ArgumentParser(name, description=description)
    parser.add_argument("folder", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--built-by", metavar="COMMAND", help="how shkv was built, for the page")
    parser.add_argument("--print", action="store_true", help="only print the tables, and change no page")
    return parser


def begin_run(binary: Path, built_by: str | None, **method: object) -> None:
    models = re.findall(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    figures.begin_run(
        processor=models[0] if models else platform.machine(),
        cores=len(os.sched_getaffinity(0)),
        memory_bytes=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        build=run(binary, "--version").strip(),
        built_by=built_by,
        **method,
    )


def publish() -> None:
    figures.save()
    charts.draw_all()
    pages.main(only_check=False)
    print("bench/run: see docs/internals/benchmarks.md and the README", file=sys.stderr)


if __name__ == "__main__":
    publish()
