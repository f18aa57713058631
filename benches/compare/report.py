"""Results as Markdown. `results` maps the number of a row to what was measured for it."""

import re
from string import ascii_lowercase

from .figures import ratio, sides
from .row_names import NAMES

BUDGET_COLUMNS = ["SET P1", "GET P1", "SET P16", "GET P16"]


def number(value):
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def lines(results):
    return [(row, line) for row, result in sorted(results.items()) for line in result["lines"]]


def _conditions(results):
    """Machines and systems without the date: letter, text and rows. One that applies to all rows has no letter."""
    rows_of = {}
    for row, result in sorted(results.items()):
        for text in result["conditions"]:
            rows_of.setdefault(re.sub(r"^\d{4}-\d\d-\d\d, ", "", text), []).append(row)
    # Conditions of the same rows share a letter.
    letters = dict(zip(dict.fromkeys(tuple(rows) for rows in rows_of.values() if len(rows) < len(results)), ascii_lowercase))
    return [(letters.get(tuple(rows), ""), text, rows) for text, rows in rows_of.items()]


def conditions(results):
    notes = sorted(_conditions(results), key=lambda note: note[0])
    return [f"[{letter}] {text}" if letter else text for letter, text, _ in notes]


def label(results, row, line):
    """The workload, with the letters of its conditions."""
    letters = sorted({letter for letter, _, rows in _conditions(results) if letter and row in rows})
    return f"{line['work']} [{','.join(letters)}]" if letters else line["work"]


def _table(head, rows):
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, ["---"] * len(head), *rows])


def _figure(side, unit):
    spread = f" ({number(side['min'])}-{number(side['max'])})" if side["min"] != side["max"] else ""
    return f"{number(side['median'])} {unit}{spread}"


def _cells(work, line):
    peer, unit = line["peer"], line["unit"]
    return [
        work,
        _figure(line["ours"], unit),
        f"{peer['name']}: {_figure(peer, unit)}" if peer else "-",
        "-" if ratio(line) is None else f"{ratio(line):.2f}x",
        " / ".join(number(side["cpu_us"]) for side in sides(line)),
        " / ".join(str(side["failed"]) for side in sides(line)),
    ]


def _problems(results):
    for row, result in sorted(results.items()):
        if result["problem"]:
            yield f"**`--rows {NAMES[row]}` is not complete:** {result['problem']}"
    for _, line in lines(results):
        for side in sides(line):
            where = f"**{line['work']}, {side['name']}:**"
            if side["failed"]:
                yield f"{where} {side['failed']} operations failed: {side['error'] or 'due and never sent'}"
            if side["missed"]:
                yield f"{where} {side['missed']} reads found nothing"


def _budget(results):
    ours, peers = {}, {}
    for _, line in lines(results):
        if line["budget"]:
            (reads, column), peer = line["budget"], line["peer"]
            ours.setdefault(f"raftcache, {reads}", {})[column] = line["ours"]["cpu_us"]
            name = f"{peer['name']}, {reads}" if peer["name"] == "other build" else peer["name"]
            peers.setdefault(name, {})[column] = peer["cpu_us"]
    rows = [[name, *(number(us.get(column)) for column in BUDGET_COLUMNS)] for name, us in (ours | peers).items()]
    title = "Microseconds of CPU an operation, summed over all server processes (P: operations in flight a client):"
    return [title, _table(["", *BUDGET_COLUMNS], rows)] if rows else []


def notes(results):
    return "\n".join(f"- {note}" for note in [*_problems(results), *conditions(results)])


def markdown(results):
    head = ["workload", "raftcache", "baseline", "ratio", "CPU us/op", "failed"]
    table = _table(head, [_cells(label(results, row, line), line) for row, line in lines(results)])
    key = "Figures are medians, with the lowest and highest in brackets. The last two columns are raftcache / baseline."
    return "\n\n".join([table, key, notes(results), *_budget(results)])
