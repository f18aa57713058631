"""The results as Markdown tables."""

from collections.abc import Iterator
from statistics import median

from ..report import number
from ..shapes.table import markdown_head, markdown_row, ratio_range
from .contest import Contender, Result
from .rows import ONE, SIX

# The names of the clusters in the manual.
TITLES = {SIX: "default cluster", ONE: "cluster of `init`"}


def _ratios(ours: Contender, other: Contender) -> list[float]:
    return [own.per_second / its.per_second for own, its in zip(ours.turns, other.turns, strict=True)]


def _ratio(ours: Contender, other: Contender) -> str:
    return ratio_range(_ratios(ours, other))


def _rate(contender: Contender) -> float:
    return median(turn.per_second for turn in contender.turns)


def ratio_cells(result: Result, *, has_targets: bool) -> dict[str, str]:
    """By the names of their columns."""
    row = result.row
    has_rival = result.contenders[-1].kind is None
    cells = {"work": row.title, "rival": row.rival.value if has_rival else "other build"}
    for kind, pair in result.pairs.items():
        cells[kind] = _ratio(*pair)
        if has_targets:
            cells[f"target of {kind}"] = row.target(kind)
    for contender in result.contenders:
        rate = _rate(contender)
        latency = f" ({number(1e6 / rate)} us)" if row.clients == 1 else ""
        cells[f"{contender.name if contender.kind else 'rival'}, op/s"] = number(rate) + latency
    return cells


def for_manual(results: list[Result]) -> str:
    def row(result: Result) -> str:
        ratios = (_ratio(*result.pairs[kind]) for kind in TITLES)
        return markdown_row([result.row.title, result.row.rival.value, *ratios, number(_rate(result.contenders[-1]))])

    return "\n".join([markdown_head(["work", "rival", *TITLES.values(), "rival's operations a second"]), *map(row, results)])


def for_readme(results: list[Result]) -> str:
    def row(result: Result) -> str:
        ratios = (f"{median(_ratios(*result.pairs[kind])):.1f}" for kind in TITLES)
        return markdown_row([result.row.title, result.row.rival.value, *ratios])

    return "\n".join([markdown_head(["work", "rival", *TITLES.values()]), *map(row, results)])


def _settled(contender: Contender) -> str:
    state = "the master leads" if contender.kind == ONE else "gathered"
    return f"{state}: {contender.settled_turns} of {len(contender.turns)}"


def costs(results: list[Result]) -> Iterator[str]:
    yield markdown_head(["one operation of", "cluster", "CPU us", "log entries", "flushes", "peer frames", "peer messages", "turns"])
    for result in results:
        for contender in result.contenders:
            medians = [median(amounts) for amounts in zip(*(turn.costs for turn in contender.turns), strict=True)]
            cpu_us, *counts, _ = map(number, medians)
            rest = [*counts, _settled(contender)] if contender.kind else ["-"] * (len(counts) + 1)
            yield markdown_row([result.row.title, contender.name, cpu_us, *rest])
