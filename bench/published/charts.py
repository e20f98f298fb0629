"""Draws the charts of the benchmark page from bench/figures.jsonl."""

from pathlib import Path
from typing import NamedTuple

import figures
import overload_bars
from figures import DURABLE_VALKEY, ETCD, EVERYSEC_VALKEY, SHKV, VALKEY
from matplotlib import rcParams
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogLocator, NullFormatter, ScalarFormatter

FOLDER: Path = figures.ROOT / "docs/pictures"
COLOURS = {SHKV: "#1d5fd6", VALKEY: "#6e7781", DURABLE_VALKEY: "#b4480b", ETCD: "#b4480b"}
RATIO_SECTIONS = {
    "durable": "Redis port, beside Valkey with the same durability",
    "etcd": "etcd port, beside etcd",
    "native": "Native client, beside Valkey with appendfsync always",
    "redis": "Redis port, beside Valkey with appendfsync always",
}
SOAK_PANELS = {
    "rates": "writes per second",
    "latency_ms": "slowest batch in ms",
    "memory_mib": "memory in MiB",
    "disk_mib": "disk in MiB",
    "lag_s": "lag in s",
    "lag_entries": "lag in log entries",
}

rcParams["svg.fonttype"] = "none"
rcParams["svg.hashsalt"] = "shkv"  # the same figures give the same file
rcParams["font.size"] = 9
rcParams["axes.spines.top"] = rcParams["axes.spines.right"] = False


class Line(NamedTuple):
    label: str
    colour: str
    style: str


def new_figure(height: float) -> Figure:
    return Figure(figsize=(8, height), layout="constrained")


def save(figure: Figure, name: str) -> None:
    figure.savefig(FOLDER / f"{name}.svg", metadata={"Date": None, "Creator": None})


def draw_ratios() -> None:
    sections = {title: figures.read(section) for section, title in RATIO_SECTIONS.items()}
    heights = [len(records) + 0.5 for records in sections.values()]
    figure = new_figure(0.2 * sum(heights) + 1.6)
    all_axes = figure.subplots(len(sections), sharex=True, height_ratios=heights)
    for axes, (title, records) in zip(all_axes, sections.items(), strict=True):
        ratios = [figures.ratio(record["rounds"], SHKV, record["peer"]) for record in records]
        colours = [COLOURS[SHKV if ratio >= 1 else VALKEY] for ratio in ratios]
        bars = axes.barh([record["work"] for record in records], ratios, color=colours)
        axes.bar_label(bars, fmt="%.2f", padding=6, bbox={"color": "white", "pad": 0})
        if EVERYSEC_VALKEY in records[0]["rounds"]:
            everysec = [figures.ratio(record["rounds"], SHKV, EVERYSEC_VALKEY) for record in records]
            axes.plot(everysec, range(len(records)), "d", color="black", markersize=4, zorder=4)
            title += " (♦ everysec)"
        axes.axvline(1, color="black", linewidth=0.8, zorder=0)
        axes.invert_yaxis()
        axes.set_title(title, loc="left")
    all_axes[-1].set_xlabel("throughput of shkv as a multiple of the other's")
    save(figure, "ratios")


def draw_latency() -> None:
    figure = new_figure(2.8)
    records = figures.read("latency")
    for axes, (field, title) in zip(figure.subplots(1, 2), (("p50_us", "median"), ("p99_us", "p99")), strict=True):
        for system in (SHKV, VALKEY, DURABLE_VALKEY):
            own = [record for record in records if record["system"] == system]
            rates, latencies = [it["ops_per_sec"] for it in own], [it[field] / 1000 for it in own]
            axes.plot(rates, latencies, marker="o", color=COLOURS[system], label=system)
        axes.set(xlabel="puts per second", ylabel=f"{title} in ms", yscale="log", xlim=0)
        axes.xaxis.set_major_formatter(EngFormatter())
        axes.yaxis.set_major_formatter(ScalarFormatter())
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    save(figure, "latency")


def draw_growth() -> None:
    figure = new_figure(2.8)
    records = figures.read("growth")
    rows = [record["rows"] for record in records]
    speed, memory = figure.subplots(1, 2)
    for label, colour in (("gets", COLOURS[SHKV]), ("puts", COLOURS[ETCD]), ("sessions", COLOURS[VALKEY])):
        speed.plot(rows, [record[f"{label}_per_s"] for record in records], marker="o", color=colour, label=label)
    speed.set(ylabel="per second", yscale="log")
    speed.yaxis.set_major_formatter(EngFormatter())
    speed.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    speed.yaxis.set_minor_formatter(NullFormatter())
    speed.legend(frameon=False)
    memory.plot(rows, [record["memory_bytes"] >> 20 for record in records], marker="o", color=COLOURS[SHKV])
    memory.set(ylabel="highest memory of a member in MiB", ylim=0)
    for axes in (speed, memory):
        axes.set(xlabel="rows", xscale="log")
        axes.xaxis.set_major_formatter(EngFormatter())
    save(figure, "growth")


def draw_failover() -> None:
    records = figures.read("failover")
    figure = new_figure(0.7 + 0.5 * len(records))
    axes = figure.subplots()
    for line, record in enumerate(records):
        kill = figures.median_kill(record)
        axes.eventplot(kill["acknowledged_s"], lineoffsets=line, linelengths=0.6, color=COLOURS[record["system"]])
    axes.axvline(0, color="black", linewidth=0.8)
    axes.set_yticks(range(len(records)), [f"{it['system']}, {it['fault']}" for it in records])
    axes.invert_yaxis()
    axes.set_xlabel("seconds since the leader failed; each stroke is an acknowledged write")
    save(figure, "failover")


def draw_members(panels: dict[str, dict[Line, dict[int, float]]], quota: float) -> None:
    """Draws the rates of `bench/run members` by the number of members. The first panel must have all lines."""
    figure = new_figure(3)
    for axes, (title, lines) in zip(figure.subplots(1, len(panels)), panels.items(), strict=True):
        for line, rates in lines.items():
            axes.plot(list(rates), list(rates.values()), line.style, marker="o", color=line.colour, label=line.label)
            axes.set_xticks(list(rates))
        axes.set(xlabel=f"members with {quota:g} cores each", ylabel=f"{title} per second", ylim=0)
        axes.yaxis.set_major_formatter(EngFormatter())
    legend = figure.axes[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside upper center", ncols=3, frameon=False, handlelength=4)
    save(figure, "members")


def draw_soak(record: figures.Record) -> Figure:
    figure = new_figure(9)
    samples = record["samples"]
    minutes = [sample["at_s"] / 60 for sample in samples]
    all_axes = figure.subplots(len(SOAK_PANELS), sharex=True)
    jobs = record["loaded"]
    for axes, (field, label) in zip(all_axes, SOAK_PANELS.items(), strict=True):
        for name in dict.fromkeys(name for sample in samples for name in sample[field]):
            axes.plot(minutes, [sample[field].get(name) for sample in samples], linewidth=1, label=name)
        for job in jobs.values():
            axes.axvspan(job["at_s"] / 60, (job["at_s"] + job["took_s"]) / 60, color="#eaeef2", zorder=0)
        if field == "latency_ms":
            axes.set(ylabel=label, yscale="log", ylim=1)
            axes.yaxis.set_major_formatter(ScalarFormatter())
            axes.yaxis.set_minor_formatter(NullFormatter())
        else:
            axes.set(ylabel=label, ylim=0)
        axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))
    starts = [job["at_s"] / 60 for job in jobs.values()]
    all_axes[0].secondary_xaxis("top").set_xticks(starts, list(jobs), rotation=60, ha="left")
    all_axes[-1].set_xlabel("minutes under load")
    return figure


def draw_overload(records: list[figures.Record]) -> Figure:
    figure = new_figure(2.8)
    works = dict.fromkeys(record["work"] for record in records)
    for axes, work in zip(figure.subplots(1, len(works)), works, strict=True):
        curves = {it["system"]: overload_bars.rates(it) for it in records if it["work"] == work}
        for system, rates in curves.items():
            axes.plot(list(rates), list(rates.values()), marker="o", color=COLOURS[system], label=system)
        axes.set(xlabel="connections", ylabel=f"successful {work} per second", xscale="log", ylim=0)
        axes.set_xticks(list(curves[SHKV]), [f"{it:,}" for it in curves[SHKV]])
        axes.yaxis.set_major_formatter(EngFormatter())
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=2, frameon=False)
    return figure


def draw_all() -> None:
    for draw in (draw_ratios, draw_latency, draw_growth, draw_failover):
        draw()
    for record in figures.read("soak"):
        save(draw_soak(record), "soak")
    if records := figures.read("overload"):
        save(draw_overload(records), "overload")
