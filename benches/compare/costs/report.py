"""Judges the measurements of each case, and prints the worst first."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from ..report import number
from .cases import Case
from .runner import Cost

RATIO_MAX = 10
WAIT_MAX_S = 0.05
# From its smallest size on, a cost may rise this much more than the peer's. Trees and caches explain that much.
GROWTH_MAX = 4
# In a batch of so many, each operation still pays much of the round trip.
FEW_OPERATIONS = 16
# The worst first.
MARKS = {
    "FAILED": "got an error",
    "GROWS": f"rose over {GROWTH_MAX} times as fast as at the peer",
    "COSTLY": f"cost the leader over {RATIO_MAX} times the peer's CPU time",
    "STALLS": f"delayed a PING or Raft by over {WAIT_MAX_S * 1000:.0f} ms",
    "FIXED": f"cost over {RATIO_MAX} times as much, but no more than their round trip at the smallest size",
}


@dataclass(frozen=True)
class Sample:
    size: int
    ours: Cost
    theirs: Cost | None = None

    def ratio(self) -> float:
        return self.ours.cpu_s / max(self.theirs.cpu_s, 1e-9) if self.theirs else 0


@dataclass
class Series:
    """One case, alone or in a script, by ascending size."""

    case: Case
    in_script: bool
    peer: str | None
    samples: list[Sample] = field(default_factory=list)
    failure: str | None = None

    def growth(self, sample: Sample) -> float:
        """How much faster the cost has risen than the peer's. Without a peer, the case says what to expect."""
        first = self.samples[0] if self.samples else sample
        expected = sample.size / first.size if "linear" in self.case.notes else 1
        if sample.theirs and first.theirs:
            expected = max(1, sample.theirs.cpu_s / max(first.theirs.cpu_s, 1e-9))
        return sample.ours.cpu_s / max(first.ours.cpu_s, 1e-9) / expected

    def grows(self, sample: Sample) -> bool:
        if self.growth(sample) <= GROWTH_MAX:
            return False
        # A smaller batch shares its round trip among fewer operations, which is no growth.
        is_work = sample.ours.cpu_s * sample.ours.operations > GROWTH_MAX * self.samples[0].ours.single_s
        # A case that is still cheaper than at the peer only catches up with it.
        return is_work and (sample.theirs is None or sample.ratio() > 1)

    def is_fixed(self, sample: Sample) -> bool:
        """Whether the cost is that of a round trip or a commit, which no batch has shared."""
        first = (self.samples[0] if self.samples else sample).ours
        return max(first.operations, sample.ours.operations) <= FEW_OPERATIONS and sample.ours.cpu_s <= GROWTH_MAX * first.single_s

    def marks_of(self, sample: Sample) -> list[str]:
        found = {
            "GROWS": self.grows(sample),
            "FIXED" if self.is_fixed(sample) else "COSTLY": sample.ratio() > RATIO_MAX,
            "STALLS": max(sample.ours.waits) > WAIT_MAX_S,
        }
        return [mark for mark, holds in found.items() if holds]

    def marks(self) -> list[str]:
        found = {mark for sample in self.samples for mark in self.marks_of(sample)} | ({"FAILED"} if self.failure else set())
        return [mark for mark in MARKS if mark in found]

    def badness(self, sample: Sample) -> tuple[list[bool], float]:
        """The marks decide, and then the distance from their bounds."""
        marks = self.marks_of(sample)
        growth = self.growth(sample) if "GROWS" in marks else 0
        return [mark in marks for mark in MARKS], max(sample.ratio() / RATIO_MAX, max(sample.ours.waits) / WAIT_MAX_S, growth / GROWTH_MAX)

    def rank(self) -> tuple[bool, tuple[list[bool], float]]:
        return self.failure is not None, max(map(self.badness, self.samples), default=([], 0))

    def cells(self, sample: Sample) -> list[str]:
        theirs = sample.theirs
        waits = " / ".join(f"{cost.waits.ping_s * 1000:.0f}" for cost in (sample.ours, theirs) if cost)
        return [
            f"{sample.size:,}", number(sample.ours.cpu_s * 1e6), number(theirs and theirs.cpu_s * 1e6),
            number(theirs and sample.ratio()), f"{self.growth(sample):.1f}", waits, f"{sample.ours.waits.raft_s * 1000:.0f}",
        ]


def table(results: Iterable[Series], every_size: bool) -> str:
    """Markdown. Each case has one line with its worst size, or one for each size."""
    head = ["marks", "size", "CPU us", "peer's", "ratio", "growth", "PING ms", "Raft ms", "peer", "value", "run", "operation"]
    rows = []
    for series in sorted(results, key=Series.rank, reverse=True):
        shown = series.samples if every_size or not series.samples else [max(series.samples, key=series.badness)]
        about = [series.peer or "-", series.case.kind, "script" if series.in_script else "alone", f"`{series.case.line}`"]
        if series.failure:
            about[-1] += f": {series.failure}"
        rows += [[" ".join(series.marks()), *cells, *about] for cells in [series.cells(sample) for sample in shown] or [["-"] * 7]]
    widths = [max(len(row[column]) for row in [head, *rows]) for column in range(len(head) - 1)] + [3]
    lines = [head, ["-" * width for width in widths], *rows]
    return "\n".join(f"| {' | '.join(cell.ljust(width) for cell, width in zip(line, widths, strict=True))} |" for line in lines)


def summary(results: list[Series]) -> str:
    marks = [mark for series in results for mark in series.marks()]
    return "\n".join([f"Of {len(results)} rows:", *(f"- {mark}: {marks.count(mark)} {meaning}" for mark, meaning in MARKS.items())])
