"""Keeps the figures of the build that was measured last apart from those of earlier builds."""

import hashlib
from pathlib import Path
from typing import Any

from . import wide_tables
from .row_names import NAMES

Results = dict[int, dict[str, Any]]


def identify(binary: Path) -> str:
    return hashlib.sha256(binary.read_bytes()).hexdigest()[:12]


def labelled(results: Results, build: str) -> Results:
    """Rows of earlier builds say so in their conditions."""
    return {
        row: result if result.get("build") == build else result | {"conditions": [*result["conditions"], "an earlier build"]}
        for row, result in results.items()
    }


def tables(results: Results, build: str) -> list[str]:
    current = {row: result for row, result in results.items() if result.get("build") == build}
    earlier = {row: result for row, result in results.items() if row not in current}
    parts = [wide_tables.markdown(current)] if current else []
    if earlier:
        names = ",".join(NAMES[row] for row in earlier)
        command = f'make bench-compare BENCH_FLAGS="--rows {names}"'
        parts += [f"**The next table is of an earlier build.** To measure it again, run\n`{command}`.", wide_tables.markdown(earlier)]
    return parts
