"""Tables with several lines in a row: one for each number of shards or nodes. Also the table of the README."""

import textwrap
from typing import Any

from . import report
from .figures import ratio, sides
from .pairs import Line

Results = dict[int, dict[str, Any]]
README_ROWS = [
    ("`SET`, `memory`", "plain SET", "", "WAIT 1"),
    ("`SET`, `wal`", "plain SET, wal", " with `appendfsync always`", "WAITAOF 1 1"),
    ("`GET`", "plain GET", "", ""),
    ("`SET`, `memory`, before leaders move", "plain SET, before leaders move", "", ""),
    ("`SET`, `memory`, one client", "plain SET, one client", "", ""),
]


def _cell(line: Line | None) -> str:
    if not line:
        return "-"
    times = "" if ratio(line) is None else f"**{ratio(line):.2f}x** "
    return times + " ".join(report._figure(line["ours"], line["unit"]).split())


def markdown(results: Results) -> str:
    """Falls back to a row for each line."""
    lines = report.lines(results)
    if not lines or any("workload" not in line for _, line in lines):
        return str(report.markdown(results))
    rows: dict[str, dict[str, Line]] = {}
    for row, line in lines:
        label = report.label(results, row, {"work": line["workload"]})
        rows.setdefault(label, {})[line.get("column") or f"shards: {line['shards']}"] = line
    columns = list(dict.fromkeys(column for cells in rows.values() for column in cells))
    has_peer = any(line["peer"] for _, line in lines)
    table = []
    for label, cells in rows.items():
        table.append([label, *(_cell(cells.get(column)) for column in columns)])
        if has_peer:
            first = next(iter(cells.values()))
            cpu_us = [side["cpu_us"] for side in (*(line["ours"] for line in cells.values()), first["peer"]) if side]
            table[-1].append(report._figure(first["peer"], first["unit"]) if first["peer"] else "-")
            table[-1].append(" / ".join(map(report.number, cpu_us)) if any(cpu_us) else "-")
    head = ["", *columns, *(["baseline", "CPU us/op"] if has_peer else [])]
    return f"{report._table(head, table)}\n\n{report.notes(results)}"


def readme(result: dict[str, Any]) -> str | None:
    """From the row of plain clients. None if a line that it shows is missing, or had failures or misses."""
    sound = (line for line in result["lines"] if not any(side["failed"] or side["missed"] for side in sides(line)))
    lines = {(line["workload"], line["shards"]): line for line in sound}
    shown = {name for _, work, _, wait in README_ROWS for name in (work, f"{work}, beside {wait}" if wait else work)}
    if any((name, shards) not in lines for name in shown for shards in ("auto", "6")):
        return None

    def rate(work: str, side: str, shards: str = "auto") -> str:
        return str(report.number(lines[work, shards][side]["median"]))

    rows = [
        [
            title, rate(work, "ours"), rate(work, "ours", "6"), rate(work, "peer") + setting,
            f"{rate(f'{work}, beside {wait}', 'peer')} with `{wait}`" if wait else "",
        ]
        for title, work, setting, wait in README_ROWS
    ]
    head = ["", 'raftcache, `shards = "auto"`', "six shards (default)", "Valkey", "Valkey, nearest guarantee"]
    text = (
        "`make bench-valkey` measured these operations a second, with 50 plain Redis clients at one node. Three nodes "
        f"of a {result['build_name']} and the load generator share {result['cores']} cores. Valkey is a primary with "
        "two replicas. Under steady load, raftcache moves its leaders to the clients' node."
    )
    return f"{textwrap.fill(text, 130)}\n\n{report._table(head, rows)}"
