"""The results as Markdown: one text for each generated block."""

import textwrap
from collections.abc import Callable, Iterable
from statistics import median

from ..shapes.table import ratio_range
from . import modules
from .beside_valkey import ONE, SIX, VALKEY, WAITING
from .results import Results, Row
from .web_request import OURS

NOT_MEASURED = "Not measured yet: run `make bench-manual`."
BESIDE_VALKEY = {
    "wal-loopback": "`wal` on loopback",
    "wal-1ms": "`wal` and 1 ms between nodes",
    "memory-loopback": "`memory` on loopback",
    "memory-1ms": "`memory` and 1 ms between nodes",
}
# The README has the ratios of the rows of `wal-loopback` whose titles start so, under these names.
SUMMARY_ROWS = {"`SET` (50)": "`SET`", "`GET` (50)": "`GET`", "50 `HSET`s": "pipelines of `HSET`s", "BullMQ": "BullMQ's jobs"}


def _number(value: float, digits: int = 3) -> str:
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def _median(values: list[float]) -> str:
    return _number(median(values))


def _rate(values: list[float]) -> str:
    """The turns differ too much for a third digit."""
    return _number(median(values), digits=2)


def _range(values: list[float]) -> str:
    return f"{_median(values)} ({_number(min(values))} to {_number(max(values))})"


def _ratio(row: Row, column: str, baseline: str) -> float:
    return median(row[column]) / median(row[baseline])


def _paragraph(text: str) -> str:
    return textwrap.fill(text, 130, break_on_hyphens=False)


def _table(head: list[str], rows: Iterable[list[str]]) -> str:
    if not (body := list(rows)):
        return NOT_MEASURED
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, rule, *body])


def _plain(corner: str, rows: dict[str, Row], cell: Callable[[list[float]], str] = _median) -> str:
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    body = ([title, *(cell(row[column]) if column in row else "-" for column in columns)] for title, row in rows.items())
    return _table([corner, *columns], body)


def _beside_valkey(rows: dict[str, Row]) -> str:
    columns = [SIX, ONE, VALKEY, WAITING]
    body = (
        [title, *(_rate(row[column]) if column in row else "-" for column in columns), f"{_ratio(row, SIX, VALKEY):.2f}"]
        for title, row in rows.items()
    )
    return _table(["workload (clients)", *columns, "ratio"], body)


def paired(corner: str, rows: dict[str, Row]) -> str:
    """The ratio is the median of the turns' ratios, which a drift of the machine changes less than a ratio of medians."""
    def cells(row: Row) -> list[str]:
        ratios = [own / other for own, other in zip(row[OURS], row[VALKEY], strict=True)]
        return [_median(row[OURS]), _median(row[VALKEY]), ratio_range(ratios)]

    return _table([corner, OURS, VALKEY, "ratio"], ([title, *cells(row)] for title, row in rows.items()))


def web(rows: dict[str, Row]) -> str:
    return paired("web requests a second", rows)


def read_costs(rows: dict[str, Row]) -> str:
    return paired("milliseconds", rows)


def _modules(rows: dict[str, Row]) -> str:
    def cell(row: Row | None, name: str, baseline: str) -> str:
        if not row:
            return "-"
        return _rate(row[name]) + ("" if name == baseline else f" ({_ratio(row, name, baseline):.2f})")

    variants = [variant for variant, _, _ in modules.VARIANTS]
    body = []
    for kind, commands in modules.KINDS.items():
        names = list(map(modules.title, commands))
        body += [[name, *(cell(rows.get(f"{kind}, {variant}"), name, names[0]) for variant in variants)] for name in names]
    return _table(["command", *variants], body if rows else [])


def _latency(rows: dict[str, Row]) -> str:
    by_system: dict[str, Row] = {}
    for operation, row in rows.items():
        for column, values in row.items():
            system, percentile = column.split(": ")
            by_system.setdefault(system, {})[f"{operation} {percentile}"] = values
    return _plain("milliseconds", by_system)


def _conditions(results: Results) -> str:
    rates = [values for name in BESIDE_VALKEY for row in results.part(name).rows.values() for values in row.values()]
    if not rates:
        return NOT_MEASURED
    spreads = [100 * (max(values) - min(values)) / median(values) for values in rates]
    run = results.conditions
    keys = int(run["keys"])
    return _table_of_facts({
        "machine": run["machine"],
        "raftcache": f"{run['raftcache']}, {results.build_name}; worker threads a node: {run['workers']}",
        "others": run["others"],
        "turns": f"{run['turns']} a side, of {run['seconds']} s for single commands and {run['shape_seconds']} s for other requests",
        "jobs a turn": run["jobs"],
        "keys": f"{keys:,} for single commands and documents, {10 * keys:,} for the memory of strings",
        "spread": f"beside Valkey, the best and worst turn differ by {median(spreads):.0f} % of a typical figure, "
        f"and by {max(spreads):.0f} % at most",
    })


def _table_of_facts(facts: dict[str, str]) -> str:
    return "\n".join(["| condition | value |", "| --- | --- |", *(f"| {name} | {text} |" for name, text in facts.items())])


def summary(results: Results) -> str:
    """For the README. The worst ratio is known only once all tables beside Valkey are complete."""
    if not all(results.part(name).is_complete for name in BESIDE_VALKEY):
        return NOT_MEASURED
    rows = results.part("wal-loopback").rows
    shown = [
        f"{_ratio(row, SIX, VALKEY):.2f} for {name}"
        for start, name in SUMMARY_ROWS.items()
        for title, row in rows.items()
        if title.startswith(start)
    ]
    ratio, title, column, setting = min(
        (_ratio(row, column, VALKEY), title, column, setting)
        for name, setting in BESIDE_VALKEY.items()
        for title, row in results.part(name).rows.items()
        for column in (SIX, ONE)
    )
    before = (
        "A web request sends 20 `GET`s and 2 `SET`s, one after the other, over a network with round trips of 1 ms. Three nodes "
        f"and their clients share {results.conditions['cores']} cores. Valkey has two replicas and `appendfsync always`, and "
        "waits for no replica."
    )
    after = (
        f"On loopback, with the leaders at the clients' node, the ratio is {', '.join(shown)}. "
        f"**The worst ratio of all measured workloads is {ratio:.2f}:** {title}, with {column}, {setting}."
    )
    return "\n\n".join([_paragraph(before), web(results.part("web").rows), _paragraph(after)])


def page(results: Results) -> dict[str, str]:
    """For the manual, by the name of the block."""
    documents = {title: row for title, row in results.part("modules").rows.items() if title == modules.DOCUMENT_MEMORY}
    blocks = {name: _beside_valkey(results.part(name).rows) for name in BESIDE_VALKEY} | {
        "conditions": _conditions(results),
        "web": web(results.part("web").rows),
        "read-costs": read_costs(results.part("read-costs").rows),
        "modules": _modules(results.part("modules").rows),
        "latency": _latency(results.part("latency").rows),
        "key-memory": _plain("resident memory of", results.part("key-memory").rows | documents),
        "failover": _plain("the leader", results.part("failover").rows, _range),
    }
    for name, part in results.parts.items():
        if part.rows and not part.is_complete:
            blocks[name] += "\n\nThis table lacks rows whose measurement did not finish."
    return blocks
