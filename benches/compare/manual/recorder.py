"""Measures the rows that a part still lacks."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import median

from ..bench import Bench
from ..report import number
from .results import Part, Row

ATTEMPTS_MAX = 2


@dataclass
class Recorder:
    bench: Bench
    part: Part
    save: Callable[[], None]
    has_gaps: bool = False

    def record(self, title: str, measure: Callable[[], Row]) -> None:
        """A failure costs only this row."""
        if title in self.part.rows:
            # A resumed run keeps the order of the table.
            self.part.rows[title] = self.part.rows.pop(title)
            return
        for _ in range(ATTEMPTS_MAX):
            with self.bench.noting_failure(title):
                row = {column: [round(value, 3) for value in values] for column, values in measure().items()}
                self.part.rows[title] = row
                self.save()
                medians = "; ".join(f"{column} {number(median(values))}" for column, values in row.items())
                print(f"  {title}: {medians}", flush=True)
                return
        self.has_gaps = True

    def compare(self, title: str, sides: Mapping[str, Callable[[], float]]) -> None:
        """Records a row whose columns take turns."""

        def measure() -> Row:
            turns = self.bench.alternate(*((side,) for side in sides.values()), run=lambda side: side())
            return dict(zip(sides, turns, strict=True))

        self.record(title, measure)
