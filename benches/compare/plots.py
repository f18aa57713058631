"""Results as SVG: for each line that compares rates, a bar of raftcache and one of its peer."""

import math
from html import escape

from .figures import sides
from .report import conditions, label, lines, number

WIDTH, LEFT, AXIS, TOP, PAIR, BAR = 1000, 340, 480, 20, 38, 14
COLOURS = ("#0072b2", "#e69f00")


def _text(x, y, text, anchor="start"):
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'


def _ticks(most):
    decade = 10 ** math.floor(math.log10(most / 5))
    step = next(decade * factor for factor in (1, 2, 5, 10) if decade * factor * 5 >= most)
    return [step * i for i in range(math.ceil(most / step) + 1)]


def bars(results, field, axis_title):
    """Draws one field of the figures. None if no line has it."""
    pairs = [
        (row, line) for row, line in lines(results)
        if line["unit"] == "op/s" and line["peer"] and all(side[field] for side in sides(line))
    ]
    if not pairs:
        return None
    ticks = _ticks(max(side[field] for _, line in pairs for side in sides(line)))
    scale, bottom, parts = AXIS / ticks[-1], TOP + PAIR * len(pairs), []
    for tick in ticks:
        x = LEFT + tick * scale
        parts.append(f'<path d="M{x:.0f} {TOP - 5}V{bottom}" stroke="#ddd"/>')
        parts.append(_text(x, bottom + 14, number(tick), "middle"))
    parts.append(_text(LEFT + AXIS / 2, bottom + 34, axis_title, "middle"))
    shown = {row: results[row] for row, _ in pairs}
    for place, (row, line) in enumerate(pairs):
        top = TOP + PAIR * place
        parts.append(_text(LEFT - 8, top + BAR + 4, label(shown, row, line), "end"))
        for y, side, colour in zip((top, top + BAR), sides(line), COLOURS):
            width = side[field] * scale
            failed = f", {side['failed']} failed" if side["failed"] else ""
            parts.append(f'<rect x="{LEFT}" y="{y}" width="{width:.1f}" height="{BAR - 1}" fill="{colour}"/>')
            parts.append(_text(LEFT + width + 5, y + 11, f"{side['name']}: {number(side[field])}{failed}"))
    notes = conditions(shown)
    parts += [_text(10, bottom + 62 + 16 * i, note) for i, note in enumerate(notes)]
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {bottom + 62 + 16 * len(notes)}" '
        'font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
        *parts,
        "</svg>\n",
    ])
