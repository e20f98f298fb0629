"""Writes the figures of bench/figures.jsonl into the pages. With --check, fails if that would change a page.

A page has each table between the comments `<!-- figures: NAME -->` and `<!-- end -->`.
"""

import re
import statistics
import sys
import textwrap
from collections.abc import Callable, Iterable
from functools import partial

import figures
from figures import ETCD, PREVIOUS, SHKV, VALKEY, Record

PAGES = ("README.md", "docs/internals/benchmarks.md")
MARKED = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def table(head: list[str], rows: Iterable[list[str]]) -> str:
    lines = ["| " + " | ".join(cells) + " |" for cells in [head, *rows]]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def rate(value: float) -> str:
    """Formats a number with three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}"


def count(rows: int) -> str:
    return f"{rows // 10**6} million" if rows >= 10**6 else f"{rows:,}"


def machine() -> str:
    [record] = figures.read("machine")
    versions = record["versions"]
    previous = f" The previous release is {versions[PREVIOUS]}." if PREVIOUS in versions else ""
    text = (
        f"The client and all servers share {record['cores']} cores ({record['processor']}), "
        f"{record['memory_bytes'] / 2**30:.0f} GiB of memory and one disk. The peers are Valkey {versions[VALKEY]} and "
        f"etcd {versions[ETCD]}. A turn takes {record['turn_s']} s for each system.{previous}"
    )
    return textwrap.fill(text, 120)


def comparison(section: str) -> str:
    records = figures.read(section)
    peer = records[0]["peer"]
    others = [system for system in records[0]["rounds"] if system not in (SHKV, peer)]

    def row(record: Record) -> list[str]:
        rounds = record["rounds"]
        ratios = figures.ratios(rounds, SHKV, peer)
        rates = [rate(statistics.median(rounds[system])) for system in (SHKV, peer)]
        own = f"**{statistics.median(ratios):.2f}** ± {100 * figures.deviation(ratios):.0f} %"
        return [record["work"], *rates, own, *(f"{figures.ratio(rounds, system, peer):.2f}" for system in others)]

    return table(["per second", SHKV, peer, "ratio", *(f"ratio of the {it}" for it in others)], map(row, records))


def growth() -> str:
    def row(record: Record) -> list[str]:
        speeds = [rate(record["gets_per_s"]), rate(record["puts_per_s"]), f"{record['put_p99_us'] / 1000:.0f} ms"]
        return [count(record["rows"]), *speeds, *(f"{record[it] >> 20:,} MiB" for it in ("memory_bytes", "disk_bytes"))]

    head = ["rows", "gets per second", "puts per second", "p99 of puts", "memory of a member", "its `rows.redb`"]
    return table(head, map(row, figures.read("growth")))


def failover() -> str:
    def row(record: Record) -> list[str]:
        pauses = [figures.pause_s(kill) for kill in record["kills"]]
        times = [f"{pause:.2f} s" for pause in (min(pauses), statistics.median(pauses), max(pauses))]
        writes = sum(len(kill["acknowledged_s"]) for kill in record["kills"])
        return [record["system"], *times, f"{sum(kill['lost'] for kill in record['kills'])} of {writes:,}"]

    return table(
        ["", "shortest pause", "median", "longest", "acknowledged writes lost"], map(row, figures.read("failover"))
    )


def highlights() -> str:
    pauses = {it["system"]: figures.pause_s(figures.median_kill(it)) for it in figures.read("failover")}
    durable = next(it for it in figures.read("durable") if it["work"] == "SET, 64 × 1")
    largest = figures.read("growth")[-1]
    head = [
        f"{pauses[SHKV]:.1f} s",
        f"{figures.ratio(durable['rounds'], SHKV, durable['peer']):.1f} ×",
        f"{largest['memory_bytes'] >> 20} MiB",
    ]
    texts = [
        f"without writes after the leader is killed; etcd {pauses[ETCD]:.1f} s",
        "the `SET`s of Valkey with the same durability",
        f"of memory for a member with {count(largest['rows'])} rows",
    ]
    return table(head, [texts])


PARTS: dict[str, Callable[[], str]] = {
    **{section: partial(comparison, section) for section in ("native", "redis", "durable", "etcd")},
    **{part.__name__: part for part in (machine, growth, failover, highlights)},
}


def main() -> None:
    for name in PAGES:
        page = figures.ROOT / name
        text = page.read_text()
        updated = MARKED.sub(lambda found: f"{found[1]}\n{PARTS[found[2]]()}\n\n{found[3]}", text)
        if sys.argv[1:] != ["--check"]:
            page.write_text(updated)
        elif updated != text:
            sys.exit(f"{name} differs from bench/figures.jsonl: run `bench/run --publish`")


if __name__ == "__main__":
    main()
