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
import large_bars
import overload_bars
import soak_bars
from figures import (
    DURABLE_VALKEY,
    ETCD,
    EVERYSEC_VALKEY,
    FROZEN,
    KILLED,
    KVROCKS,
    PREVIOUS,
    SHKV,
    SPLIT_SHKV,
    VALKEY,
    Record,
)

PAGES = ("README.md", "docs/internals/benchmarks.md")
MARKED = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LARGE_PARTS = ("small", "cached", "cold")
HOT_KEYS = {"hot_ms": "p99 of hot keys, ms"}
TITLES = {VALKEY: "Valkey, `always`", EVERYSEC_VALKEY: "Valkey, `everysec`"}


def table(head: list[str], rows: Iterable[list[str]]) -> str:
    lines = ["| " + " | ".join(cells) + " |" for cells in [head, *rows]]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def rate(value: float) -> str:
    """Formats a number with three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}"


def count(rows: int) -> str:
    return f"{rows // 10**6} million" if rows >= 10**6 else f"{rows:,}"


def paragraph(text: str) -> str:
    """Wraps a text, but not between a number and its unit."""
    joined = re.sub(r"(?<=\d) (?=\w)", "\N{NO-BREAK SPACE}", text)
    return textwrap.fill(joined, 120, break_on_hyphens=False).replace("\N{NO-BREAK SPACE}", " ")


def origin() -> str:
    """Describes the build and the machine of the figures. If those differ, it names the sections of each."""
    sections: dict[str, list[str]] = {}
    previous: dict[str, list[str]] = {}
    versions: dict[str, str] = {}
    for section in filter(figures.read, PARTS):
        machine = figures.machine_of(section)
        build = re.sub(r" \d{4}-\d\d-\d\d", "", machine["build"])
        if machine.get("built_by"):
            build += f" from `{machine['built_by']}`"
        hardware = f"{machine['cores']} cores ({machine['processor']}) with {machine['memory_bytes'] / 2**30:.0f} GiB"
        if PREVIOUS in figures.read(section)[0].get("rounds", {}):
            previous.setdefault(machine["versions"][PREVIOUS], []).append(section)
        sections.setdefault(f"{build}, on {hardware}", []).append(section)
        versions |= machine.get("versions", {})

    def each(found: dict[str, list[str]]) -> str:
        return "; ".join(f"{it} ({', '.join(names)})" if len(found) > 1 else it for it, names in found.items())

    peers = ", ".join(f"{it} {versions[it]}" for it in (VALKEY, KVROCKS, ETCD) if it in versions)
    text = f"Measured with {each(sections)}. The peers are {peers}."
    return paragraph(f"{text} The previous release is {each(previous)}." if previous else text)


def ratio_cell(rounds: figures.Rounds, system: str, peer: str) -> str:
    ratio = figures.ratio(rounds, system, peer)
    spread = max(abs(it / ratio - 1) for it in figures.ratios(rounds, system, peer))
    return f"**{ratio:.2f}** ± {100 * spread:.0f} %"


def comparison(section: str) -> str:
    records = figures.read(section)
    peer = records[0]["peer"]
    others = [system for system in records[0]["rounds"] if system not in (SHKV, peer)]

    def row(record: Record) -> list[str]:
        rounds = record["rounds"]
        cells = [record["work"], rate(statistics.median(rounds[SHKV])), ratio_cell(rounds, SHKV, peer)]
        return [*cells, *(f"{figures.ratio(rounds, SHKV, system):.2f}" for system in others)]

    others.sort(key=lambda system: system == PREVIOUS)
    return table(["per second", SHKV, *(f"÷ {TITLES.get(it, it)}" for it in (peer, *others))], map(row, records))


def shards() -> str:
    def row(record: Record) -> list[str]:
        rounds = record["rounds"]
        return [record["work"], ratio_cell(rounds, SPLIT_SHKV, SHKV)]

    head = ["throughput", "eight shards ÷ one"]
    return table(head, map(row, figures.read("shards")))


def growth() -> str:
    def row(record: Record) -> list[str]:
        speeds = [rate(record[f"{it}_per_s"]) for it in ("gets", "puts")]
        return [count(record["rows"]), *speeds, *(f"{record[it] >> 20:,}" for it in ("memory_bytes", "disk_bytes"))]

    return table(["rows", "gets per second", "puts", "memory, MiB", "file, MiB"], map(row, figures.read("growth")))


def failover() -> str:
    def row(record: Record) -> list[str]:
        pauses = [figures.pause_s(kill) for kill in record["kills"]]
        times = [f"{pause:.2f} s" for pause in (statistics.median(pauses), max(pauses))]
        writes = sum(len(kill["acknowledged_s"]) for kill in record["kills"])
        lost = sum(kill["lost"] for kill in record["kills"])
        return [record["system"], record["fault"], *times, f"{lost} of {writes:,}"]

    head = ["", "fault", "median pause", "longest", "acknowledged writes lost"]
    return table(head, map(row, figures.read("failover")))


def bars_table(bars: Iterable[soak_bars.Bar]) -> str:
    rows = ([it.name, it.measured, it.limit, "met" if it.is_met else "**missed**"] for it in bars)
    return table(["", "measured", "bar", "result"], rows)


def soak_load(record: Record) -> str:
    share = "half of their highest rates" if record["is_calibrated"] else "given rates"
    return (
        f"With {record['rows_bytes'] / 1e6:,.0f} MB of rows, the clients wrote for {record['load_s'] / 60:.0f} minutes "
        f"at {share}, {rate(sum(record['rates'].values()))} writes a second in all."
    )


def soak_tables(record: Record) -> str:
    return f"{paragraph(soak_load(record))}\n\n{bars_table(soak_bars.check(record))}"


def soak() -> str:
    (record,) = figures.read("soak")
    rows = (
        [name, soak_bars.duration(record["idle"][name]), soak_bars.duration(job), f"{min(job['shares'].values()):.2f}"]
        for name, job in record["loaded"].items()
    )
    wrong = sum(sum(record[it].values()) for it in ("wrong_in_cluster", "wrong_in_backup"))
    memory_mib = max(sample["memory_mib"]["largest member"] for sample in record["samples"])
    text = f"{soak_load(record)} A member used up to {memory_mib:,} MiB. Wrong or missing writes: {wrong}."
    jobs = table(["job", "idle", "under load", "share of its rate that the slowest client kept"], rows)
    return f"{jobs}\n\n{paragraph(text)}"


def overload_table(records: list[Record]) -> str:
    head = ["replies per second, by connections", *(f"{it:,}" for it in overload_bars.rates(records[0]))]
    rows = ([f"{it['work']}, {it['system']}", *map(rate, overload_bars.rates(it).values())] for it in records)
    return table(head, rows)


def overload_tables(records: list[Record]) -> str:
    return f"{overload_table(records)}\n\n{bars_table(overload_bars.check(records))}"


def large_table(records: list[Record], columns: dict[str, str]) -> str:
    """Returns the rate of each system, and the fields in `columns` under their titles."""
    first = records[0]
    text = f"With {first['keys']:,} keys."
    if "restart_s" in first:
        restarts = ", ".join(f"{it['system']} {it['restart_s']} s" for it in records)
        text += (
            f" Values have {first['value_bytes']:,} bytes, a member has {first['memory_mib']:,} MiB, and a read takes "
            f"{first['read_ms']} ms. The turns under the limit take {first['minutes']:g} min. Cold restart: {restarts}."
        )

    def cells(record: Record, work: str) -> list[str]:
        turns = record["works"][work]
        errors = sum(sum(turn["errors"].values()) for turn in turns)
        per_s = rate(large_bars.median(record, work, "per_s")) + (f" ({errors:,} errors)" if errors else "")
        return [per_s, *(f"{large_bars.median(record, work, it):,g}" if it in turns[0] else "" for it in columns)]

    head = ["per second", *(title for it in records for title in (it["system"], *columns.values()))]
    rows = ([work, *(cell for it in records for cell in cells(it, work))] for work in first["works"])
    return f"{paragraph(text)}\n\n{table(head, rows)}"


def large_tables(records: list[Record]) -> str:
    columns = {"disk_reads": "disk reads for each", **HOT_KEYS} if "restart_s" in records[0] else {"us": "processor µs"}
    bars = list(large_bars.check(records))
    return "\n\n".join([large_table(records, columns), *([bars_table(bars)] if bars else [])])


def highlights() -> str:
    pauses = {(it["system"], it["fault"]): figures.pause_s(figures.median_kill(it)) for it in figures.read("failover")}

    def pause(fault: str, event: str) -> str:
        return f"**{pauses[SHKV, fault]:.2f} s** if {event} (etcd {pauses[ETCD, fault]:.2f} s)"

    def ratios(section: str, peer: str, prefix: str = "") -> str:
        records = (it for it in figures.read(section) if it["work"].startswith(prefix))
        found = [figures.ratio(it["rounds"], SHKV, peer) for it in records]
        return f"**{min(found):.1f} to {max(found):.1f} ×**"

    cached = {it["system"]: it for it in figures.read("large_cached")}
    large_gets = large_bars.ratio(cached[SHKV], cached[VALKEY], large_bars.GET, "per_s")
    keys = count(cached[SHKV]["keys"])
    rows = [
        [
            "writes, with scripts and collections",
            f"{ratios('durable', DURABLE_VALKEY)} the rate of an equally durable Valkey",
            "most are slower than in a Valkey that waits for no replica",
        ],
        ["`GET`", f"{ratios('redis', VALKEY, 'GET')} Valkey's rate", f"**{large_gets:.1f} ×** in pipelines on {keys} keys"],
        ["pause at a failover", pause(KILLED, "the leader's process dies"), pause(FROZEN, "its machine is lost")],
    ]
    return table(["", "shkv", "but"], rows)


# The parts that show a section of the figures have its name.
PARTS: dict[str, Callable[[], str]] = {
    **{it: partial(comparison, it) for it in ("durable", "redis", "native", "etcd")},
    **{part.__name__: part for part in (shards, growth, failover, soak, origin, highlights)},
    "overload": lambda: overload_table(figures.read("overload")),
    "large_cached": lambda: large_table(figures.read("large_cached"), {}),
    "large_cold": lambda: large_table(figures.read("large_cold"), HOT_KEYS),
}


def main(only_check: bool) -> None:
    for name in PAGES:
        page = figures.ROOT / name
        text = page.read_text()
        updated = MARKED.sub(lambda found: f"{found[1]}\n{PARTS[found[2]]()}\n\n{found[3]}", text)
        if not only_check:
            page.write_text(updated)
        elif updated != text:
            sys.exit(f"{name} differs from bench/figures.jsonl: run `bench/run --publish`")


if __name__ == "__main__":
    main(only_check=sys.argv[1:] == ["--check"])
