"""Keeps the newest result of each row, and writes them all into docs/operate/performance.md."""

import json
from pathlib import Path

from . import builds, plots
from .row_names import TABLES

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
DOCUMENT = ROOT / "docs/operate/performance.md"
PLOTS = {
    "rates": ("median", "operations a second (more is better)"),
    "cpu": ("cpu_us", "microseconds of server CPU an operation (less is better)"),
}


def _section(suite, results, build):
    parts = builds.tables(results, build)
    for name, (field, title) in PLOTS.items():
        if svg := plots.bars(builds.labelled(results, build), field, title):
            path = f"../images/bench-{suite}-{name}.svg"
            (DOCUMENT.parent / path).write_text(svg)
            parts.append(f"![{title}]({path})")
    return "\n\n".join(parts)


def update(row, result):
    stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results = {int(number): kept for number, kept in stored.items()} | {row: result}
    # One line a row, so that a diff shows which rows were measured again.
    entries = ",\n".join(f'"{number}": {json.dumps(results[number])}' for number in sorted(results))
    RESULTS.write_text(f"{{\n{entries}\n}}\n")

    for suite, rows in TABLES.items():
        before, opening, rest = DOCUMENT.read_text().partition(f"<!-- bench-{suite} -->")
        _, closing, after = rest.partition(f"<!-- /bench-{suite} -->")
        if not closing:
            raise SystemExit(f"{DOCUMENT} lacks the markers of bench-{suite}")
        section = _section(suite, {number: results[number] for number in rows if number in results}, result["build"])
        DOCUMENT.write_text(f"{before}{opening}\n\n{section}\n\n{closing}{after}")
