"""Keeps the newest result of each row, and writes them all into docs/operate/performance.md."""

import json
import sys
from pathlib import Path

from . import builds, plots, wide_tables
from .row_names import NAMES, TABLES

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
DOCUMENT = ROOT / "docs/operate/performance.md"
README = ROOT / "README.md"
PLOTS = {
    "rates": ("median", "operations a second (more is better)"),
    "cpu": ("cpu_us", "microseconds of server CPU an operation (less is better)"),
}


def _section(suite, results, build):
    parts = builds.tables(results, build)
    for name, (field, title) in PLOTS.items():
        if suite not in ("valkey", "commands", "modules") and (svg := plots.bars(builds.labelled(results, build), field, title)):
            path = f"../images/bench-{suite}-{name}.svg"
            (DOCUMENT.parent / path).write_text(svg)
            parts.append(f"![{title}]({path})")
    return "\n\n".join(parts)


def _around(path: Path, suite: str) -> tuple[str, str]:
    """The text before and after a generated section, with its markers."""
    before, opening, rest = path.read_text().partition(f"<!-- bench-{suite} -->")
    _, closing, after = rest.partition(f"<!-- /bench-{suite} -->")
    if not closing:
        raise SystemExit(f"{path} lacks the markers of bench-{suite}")
    return before + opening, closing + after


def replace(path: Path, suite: str, section: str) -> None:
    before, after = _around(path, suite)
    path.write_text(f"{before}\n\n{section}\n\n{after}")


def check_markers() -> None:
    """Fails before anything is measured."""
    _around(README, "valkey")
    for suite in (*TABLES, "shapes"):
        _around(DOCUMENT, suite)


def update(row, result):
    stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results = {int(number): kept for number, kept in stored.items()} | {row: result}
    # One line a row, so that a diff shows which rows were measured again.
    entries = ",\n".join(f'"{number}": {json.dumps(results[number])}' for number in sorted(results))
    RESULTS.write_text(f"{{\n{entries}\n}}\n")

    for suite, rows in TABLES.items():
        if shown := {number: results[number] for number in rows if number in results}:
            replace(DOCUMENT, suite, _section(suite, shown, result["build"]))
    if NAMES[row] != "plain":
        return
    if section := wide_tables.readme(result):
        replace(README, "valkey", section)
    else:
        print("README.md keeps its old table: a line of the new one is missing, or its operations failed", file=sys.stderr)
