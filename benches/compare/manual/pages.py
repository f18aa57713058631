"""Puts the tables between the markers of the manual and the README."""

from pathlib import Path

from . import tables
from .results import Results


def filled(path: Path, blocks: dict[str, str]) -> str:
    """The text of the page, with each block between the markers of its name."""
    text = path.read_text()
    for name, block in blocks.items():
        before, opening, rest = text.partition(f"<!-- bench-{name} -->")
        _, closing, after = rest.partition(f"<!-- /bench-{name} -->")
        if not closing:
            raise SystemExit(f"{path} lacks the markers of bench-{name}")
        text = f"{before}{opening}\n\n{block}\n\n{closing}{after}"
    return text


def render(root: Path, results: Results) -> dict[Path, str]:
    blocks = {"docs/operate/performance.md": tables.page(results), "README.md": {"summary": tables.summary(results)}}
    return {root / name: filled(root / name, its_blocks) for name, its_blocks in blocks.items()}


def write(root: Path, results: Results) -> None:
    for path, text in render(root, results).items():
        path.write_text(text)
        print(f"wrote {path}")
