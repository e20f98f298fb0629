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
from figures import ETCD, EVERYSEC_VALKEY, FROZEN, KILLED, KVROCKS, PREVIOUS, SHKV, SPLIT_SHKV, VALKEY, Record

PAGES = ("README.md", "docs/internals/benchmarks.md")
MARKED = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LARGE_PARTS = ("small", "cached", "cold")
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


def origin(section: str) -> str:
    """Describes the build, the machine and the rounds of a section's figures."""
    machine = figures.machine_of(section)
    records = figures.read(section)
    build = re.sub(r" \d{4}-\d\d-\d\d", "", machine["build"])
    if machine.get("built_by"):
        build += f" from `{machine['built_by']}`"
    systems = " ".join(system for it in records for system in it.get("rounds", [it.get("system", "")]))
    peers = [f"{it} {machine['versions'][it]}" for it in (VALKEY, KVROCKS, ETCD, PREVIOUS) if it in systems]
    text = (
        f"Measured: {', '.join([build, *peers])}; on {machine['cores']} cores ({machine['processor']}) with "
        f"{machine['memory_bytes'] / 2**30:.0f} GiB."
    )
    if section not in ("failover", "soak", "large_cold"):
        text += f" A turn takes {machine['turn_s']} s."
    if "rounds" in records[0]:
        if turns := machine.get("round_turns"):
            text += f" Each round has {turns} turn{'s' if turns > 1 else ''}."
        else:
            text += " These rounds grew from 2 to at most 12 turns until they agreed within a tenth, which narrows ±."
    return paragraph(text)


def with_origin(section: str, part: Callable[[], str]) -> str:
    return f"{part()}\n\n{origin(section)}"


def ratio_cell(rounds: figures.Rounds, system: str, peer: str) -> str:
    ratio = figures.ratio(rounds, system, peer)
    spread = max(abs(it / ratio - 1) for it in figures.ratios(rounds, system, peer))
    return f"**{ratio:.2f}** ± {100 * spread:.0f} %"


def comparison(section: str) -> str:
    records = figures.read(section)
    peer = records[0]["peer"]
    systems = records[0]["rounds"]
    peers = [system for system in (peer, EVERYSEC_VALKEY) if system in systems]
    others = [system for system in systems if system not in (SHKV, *peers)]

    def row(record: Record) -> list[str]:
        rounds = record["rounds"]
        cells = [record["work"], rate(statistics.median(rounds[SHKV]))]
        for system in peers:
            cells.append(rate(statistics.median(rounds[system])))
            cells.append(ratio_cell(rounds, SHKV, system))
        return [*cells, *(f"{figures.ratio(rounds, system, peer):.2f}" for system in others)]

    head = ["per second", SHKV, *(title for it in peers for title in (TITLES.get(it, it), "ratio"))]
    text = table([*head, *(f"{it} ÷ {TITLES.get(peer, peer)}" for it in others)], map(row, records))
    if PREVIOUS in others:
        mean = statistics.geometric_mean(figures.ratio(it["rounds"], SHKV, PREVIOUS) for it in records)
        text += f"\n\nshkv has {mean:.2f} times the throughput of the previous release, as the rows' geometric mean."
    if peers == [VALKEY]:
        text += "\nThis table has no figures for `everysec`."
    return text


def shards() -> str:
    def row(record: Record) -> list[str]:
        rounds = record["rounds"]
        of_valkey = [f"{figures.ratio(rounds, it, VALKEY):.2f}" for it in (SHKV, SPLIT_SHKV)]
        return [record["work"], *of_valkey, ratio_cell(rounds, SPLIT_SHKV, SHKV)]

    head = ["throughput", f"one shard ÷ {TITLES[VALKEY]}", f"eight ÷ {TITLES[VALKEY]}", "eight ÷ one"]
    return table(head, map(row, figures.read("shards")))


def growth() -> str:
    def row(record: Record) -> list[str]:
        speeds = [rate(record[f"{it}_per_s"]) for it in ("gets", "puts", "sessions")]
        speeds += [f"{record['put_p99_us'] / 1000:.0f} ms", f"{record['get_bytes']:,} bytes"]
        return [count(record["rows"]), *speeds, *(f"{record[it] >> 20:,} MiB" for it in ("memory_bytes", "disk_bytes"))]

    head = ["rows", "gets per second", "puts", "sessions", "p99 of puts", "read from disk for a get"]
    head += ["memory of a member", "its `rows.redb`"]
    return table(head, map(row, figures.read("growth")))


def failover() -> str:
    def row(record: Record) -> list[str]:
        pauses = [figures.pause_s(kill) for kill in record["kills"]]
        times = [f"{pause:.2f} s" for pause in (min(pauses), statistics.median(pauses), max(pauses))]
        writes = sum(len(kill["acknowledged_s"]) for kill in record["kills"])
        lost = sum(kill["lost"] for kill in record["kills"])
        return [record["system"], record["fault"], *times, f"{lost} of {writes:,}"]

    head = ["", "fault", "shortest pause", "median", "longest", "acknowledged writes lost"]
    return table(head, map(row, figures.read("failover")))


def bars_table(bars: Iterable[soak_bars.Bar]) -> str:
    rows = ([it.name, it.measured, it.limit, "met" if it.is_met else "**missed**"] for it in bars)
    return table(["", "measured", "bar", "result"], rows)


def soak_tables(record: Record) -> str:
    rates = ", ".join(f"{name} {rate(value)}" for name, value in record["rates"].items())
    share = "half of their highest rates" if record["is_calibrated"] else "given rates"
    text = (
        f"With {record['rows_bytes'] / 1e6:,.0f} MB of rows, the clients wrote for {record['load_s'] / 60:.1f} minutes "
        f"at {share}. Writes per second: {rates}."
    )
    return f"{paragraph(text)}\n\n{bars_table(soak_bars.check(record))}"


def soak() -> str:
    records = figures.read("soak")
    if not records:
        return ""
    chart = "![Rates, latency, memory, disk and lag during the jobs](../pictures/soak.svg)"
    return "\n\n".join(["### Results", chart, soak_tables(records[0]), origin("soak")])


def overload_tables(records: list[Record]) -> str:
    head = [f"per second, with {records[0]['cores']:g} cores"]
    head += [f"{it:,} connections" for it in overload_bars.rates(records[0])]
    rows = ([f"{it['work']}, {it['system']}", *map(rate, overload_bars.rates(it).values())] for it in records)
    return f"{table(head, rows)}\n\n{bars_table(overload_bars.check(records))}"


def overload() -> str:
    records = figures.read("overload")
    if not records:
        return ""
    chart = "![Useful throughput of shkv and Valkey over the number of connections](../pictures/overload.svg)"
    return "\n\n".join([chart, overload_tables(records), origin("overload")])


def large_tables(records: list[Record]) -> str:
    first = records[0]
    text = f"With {first['keys']:,} keys."
    columns = {"us": "processor µs"}
    if "write_s" in first:
        text += f" Turns with writes take {first['write_s']:g} s."
    if "restart_s" in first:
        columns = {"disk_reads": "disk reads for each", "hot_ms": "p99 of hot keys, ms"}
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
    bars = list(large_bars.check(records))
    return "\n\n".join([paragraph(text), table(head, rows), *([bars_table(bars)] if bars else [])])


def large(section: str) -> str:
    records = figures.read(section)
    return f"{large_tables(records)}\n\n{origin(section)}" if records else ""


def highlights() -> str:
    pauses = {(it["system"], it["fault"]): figures.pause_s(figures.median_kill(it)) for it in figures.read("failover")}

    def pause(fault: str, event: str) -> str:
        return f"**{pauses[SHKV, fault]:.2f} s** if {event} (etcd {pauses[ETCD, fault]:.2f} s)"

    lost = "[about 1 s](docs/internals/failover.md) if its machine is lost"
    if (SHKV, FROZEN) in pauses:
        lost = pause(FROZEN, "its machine is lost")

    cached = {it["system"]: it for it in figures.read("large_cached")}

    def of_valkey(work: str) -> str:
        return f"**{large_bars.ratio(cached[SHKV], cached[VALKEY], work, 'per_s'):.2f} ×**"

    keys = count(cached[SHKV]["keys"])
    smallest, *_, largest = figures.read("growth")
    memory = f"**{largest['memory_bytes'] >> 20} MiB** for a member's process, with `--cache-bytes 64MiB`"
    reads = (
        f"gets then read its file of {largest['disk_bytes'] / 2**30:.1f} GiB: **{rate(largest['gets_per_s'])}** a second, "
        f"against {rate(smallest['gets_per_s'])} with {count(smallest['rows'])} rows"
    )
    rows = [
        ["pause of writes at a failover", pause(KILLED, "the leader's process dies"), lost],
        [
            f"pipelined `SET` with {keys} keys",
            "acknowledged when two replicas have synced it",
            f"{of_valkey(large_bars.SET)} the rate of Valkey, which syncs only its master",
        ],
        [
            f"pipelined `GET` with {keys} keys",
            f"{of_valkey(large_bars.GET)} the rate of Valkey",
            f"{of_valkey(large_bars.OVERWRITTEN_GET)} right after a third of them was overwritten",
        ],
        [f"memory with {count(largest['rows'])} rows", memory, reads],
    ]
    return table(["", "shkv", "but"], rows)


PARTS: dict[str, Callable[[], str]] = {
    **{it: partial(with_origin, it, partial(comparison, it)) for it in ("native", "redis", "durable", "etcd")},
    **{part.__name__: partial(with_origin, part.__name__, part) for part in (shards, growth, failover)},
    "latency": partial(origin, "latency"),
    "soak": soak,
    "overload": overload,
    **{f"large_{it}": partial(large, f"large_{it}") for it in LARGE_PARTS},
    "highlights": highlights,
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
