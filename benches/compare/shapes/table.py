"""The turns of each workload as a row of a Markdown table."""

from statistics import median

from ..report import number
from .workloads import Side, Turn


def markdown_row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def markdown_head(cells: list[str]) -> str:
    return f"{markdown_row(cells)}\n{markdown_row(['---'] * len(cells))}"


def ratio_range(ratios: list[float]) -> str:
    """The median of the turns' ratios, and their range."""
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def head(ours: list[Side], peer: Side, waiting: Side) -> str:
    cells = ["shape (clients)", *(side.name for side in (*ours, peer, waiting)), "ratio to that", "entries/op", "CPU us/op"]
    return markdown_head(cells)


def _rate(turns: list[Turn]) -> str:
    rates = [turn.per_second for turn in turns]
    return f"{number(median(rates))} ({number(min(rates))}-{number(max(rates))})"


def _ratio(ours: list[Turn], peer: list[Turn]) -> str:
    return f"{median(own.per_second / other.per_second for own, other in zip(ours, peer, strict=True)):.2f}x"


def _cpu(sides: list[list[Turn]]) -> str:
    """That of each side's servers, then the generator's beside the last side."""
    servers = " / ".join(number(median(turn.costs.cpu_us for turn in turns)) for turns in sides)
    generator = [turn.generator_cpu_us for turn in sides[-1] if turn.generator_cpu_us is not None]
    return f"{servers} ({number(median(generator))})" if generator else servers


def row(title: str, ours: list[list[Turn]], peer: list[Turn], waiting: list[Turn] | None) -> str:
    return markdown_row([
        title,
        *(f"**{_ratio(turns, peer)}** {_rate(turns)}" for turns in ours),
        _rate(peer),
        _rate(waiting) if waiting else "-",
        " / ".join(_ratio(turns, waiting) for turns in ours) if waiting else "-",
        " / ".join(f"{median(turn.costs.entries for turn in turns):.2f}" for turns in ours),
        _cpu([*ours, peer]),
    ])
