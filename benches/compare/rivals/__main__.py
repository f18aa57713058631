"""Prints our rate divided by that of ZooKeeper, etcd or Valkey, or of another build. benches/README.md has the method.

After an error or a wrong reply, the exit code is 1. A missed target is only shown.
"""

import argparse
import math
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace

from ..__main__ import path, positive
from ..bench import Bench
from ..clusters import version
from ..machine import CORES, ROOT, describe
from ..manual.pages import filled
from ..shapes import workloads
from ..shapes.table import markdown_head, markdown_row
from . import tables
from .contest import Contest, Result
from .rows import GROUPS, GUARDS, ONE, ROWS, SIX, Row

SECONDS_MIN = 0.1
# As in shape_load. ZooKeeper takes no request of 1 MiB.
VALUE_BYTES_MAX = 1_000_000
# The options that the pages describe.
STANDARD = ("against", "rows", "clusters", "rounds", "seconds", "clients", "value_bytes")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-rivals", description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=ROOT / "target/release/raftcache", help="the server, and the generator of gRPC and HTTP")
    add("--against", type=path, metavar="BINARY", help="another build of the server, instead of the rivals")
    add("--rows", default="writes,guards", help=f"of {', '.join([*GROUPS, *ROWS])} (writes,guards)")
    add("--clusters", default=f"{SIX},{ONE}", help="six is a default cluster, and one is that of raftcache init (six,one)")
    add("--turns", type=positive, default=5, dest="rounds", metavar="TURNS", help="of each side (5)")
    add("--seconds", type=float, default=3, help="of a turn, after a fifth as warm-up (3)")
    add("--clients", type=positive, help="instead of each row's own number")
    add("--value-bytes", type=positive, default=workloads.VALUE_BYTES, help="of each value (64)")
    add("--threads", type=positive, default=max(1, CORES // 2), help="of raftcache bench (half the cores)")
    add("--data-dir", type=path, default=ROOT / "target", help="a directory on the disk to measure (target)")
    add("--write", action="store_true", help="put the tables into docs/operate/performance.md and README.md")
    add("--build-name", default="release build", help="how those pages name the build (release build)")
    options = parser.parse_args()
    if options.write and (changed := [name for name in STANDARD if getattr(options, name) != parser.get_default(name)]):
        parser.error(f"--write needs the default of {', '.join(changed)}")
    options.rows = list(dict.fromkeys(name for part in options.rows.split(",") for name in GROUPS.get(part, [part])))
    options.clusters = list(dict.fromkeys(options.clusters.split(",")))
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"no row {unknown[0]!r}; give {', '.join([*GROUPS, *ROWS])}")
    if not set(options.clusters) <= {SIX, ONE}:
        parser.error(f"--clusters takes {SIX}, {ONE} or both")
    if not SECONDS_MIN <= options.seconds < math.inf:
        parser.error(f"--seconds must be at least {SECONDS_MIN}")
    if options.value_bytes > VALUE_BYTES_MAX:
        parser.error(f"--value-bytes must be at most {VALUE_BYTES_MAX}")
    for binary in filter(None, (options.binary, options.against)):
        if not binary.is_file():
            parser.error(f"{binary} is no file")
    # Bench.spawn reads it, and the loads replace it.
    options.keys = None
    return options


def select(options: argparse.Namespace, *, are_guards: bool) -> list[Row]:
    rows = [ROWS[name] for name in options.rows if (name in GUARDS) == are_guards]
    rows = [replace(row, clients=options.clients or row.clients) for row in rows]
    # Beside another build, rows that differ only in their rival are the same.
    return list({row.title: row for row in rows}.values()) if options.against else rows


def page(bench: Bench, results: list[Result]) -> Iterator[str]:
    """Adds each row to `results` once it is measured."""
    options = bench.options
    program = workloads.build(options.data_dir)
    is_standard = not options.against and not options.clients and options.value_bytes == workloads.VALUE_BYTES
    for are_guards in (False, True):
        earlier = len(results)
        for row in select(options, are_guards=are_guards):
            with bench.noting_failure(row.title), bench:
                results.append(Contest(bench, program, row).measure())
                cells = tables.ratio_cells(results[-1], has_targets=is_standard and not are_guards)
                if len(results) == earlier + 1:
                    yield markdown_head(list(cells))
                yield markdown_row(list(cells.values()))
        if len(results) > earlier:
            yield ""
    yield from tables.costs(results)
    yield f"\n- {describe()}; the load generator runs on the same machine"
    yield f"- {options.rounds} x {options.seconds:g} s a side, values of {options.value_bytes} bytes; higher ratios are better"
    yield from (f"- {note}" for note in sorted(bench.systems))
    yield from (f"- **failed:** {failure}" for failure in bench.failures)


def write_pages(options: argparse.Namespace, results: list[Result]) -> None:
    writes = [result for result in results if result.row not in GUARDS.values()]
    others = f"Valkey {version('valkey-server')} and etcd {version('etcd')}"
    conditions = f"Measured on {describe()}, with raftcache {version(options.binary)} ({options.build_name}), {others}."
    blocks = {
        "docs/operate/performance.md": f"{tables.for_manual(results)}\n\n{conditions}",
        "README.md": tables.for_readme(writes),
    }
    for name, block in blocks.items():
        (ROOT / name).write_text(filled(ROOT / name, {"rivals": block}))
        print(f"wrote {name}")


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options.data_dir.mkdir(parents=True, exist_ok=True)
    results: list[Result] = []
    with Bench(options, options.binary) as bench:
        for line in page(bench, results):
            print(line, flush=True)
    if options.write and not bench.failures:
        write_pages(options, results)
    return int(bool(bench.failures))


if __name__ == "__main__":
    sys.exit(main())
