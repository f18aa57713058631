"""Measures a web request on a network, and the costliest reads, beside a Valkey primary with two replicas.

It prints the first tables of docs/operate/performance.md. The exit code is 1 if a row is missing, or an attempt
has failed. One fails if the master does not lead at its end.
"""

import argparse
import signal
import sys
from functools import partial

from . import machine
from .__main__ import path, positive
from .bench import Bench
from .clusters import Primary
from .manual import tables, web_request
from .manual.plain_load import PlainLoad
from .manual.recorder import Recorder
from .manual.results import Part, Row
from .manual.web_request import READS, WEB, Measure
from .peer_generator import GET, SET, Load


def plain(command: tuple[str, ...], bench: Bench) -> Row:
    """On loopback, with all clients at the leader of one shard."""
    durability, generator = bench.options.durability, PlainLoad(bench)
    cluster = bench.raftcache(shards=1, durability=durability)
    cluster.gather_leaders()
    sides = (cluster, bench.start(Primary(bench.options.data_dir, durability == "wal")))
    for side in sides:
        generator.fill(side, SET)
    return web_request.in_turns(bench, *(partial(generator.rate, side, Load(command)) for side in sides))


PLAIN = {
    "set": Measure("`SET`, one shard, 50 clients", partial(plain, SET)),
    "get": Measure("`GET`, one shard, 50 clients", partial(plain, GET)),
}
TABLES = ((WEB, tables.web), (READS, tables.read_costs), (PLAIN, partial(tables.paired, "commands a second")))


def row_names(text: str) -> list[str]:
    known = [name for measures, _ in TABLES for name in measures]
    if unknown := [name for name in text.split(",") if name not in known]:
        raise argparse.ArgumentTypeError(f"no row {unknown[0]!r}; give {', '.join(known)}")
    return text.split(",")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-web", description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=machine.ROOT / "target/release/raftcache", help="the server")
    add("--rows", type=row_names, default=[*WEB, *READS], help=f"({','.join([*WEB, *READS])}); also {','.join(PLAIN)}")
    add("--turns", type=positive, default=web_request.TURNS, help="of each side (%(default)s)")
    add("--seconds", type=positive, default=web_request.SECONDS, help="of a turn; expired takes a third of it (%(default)s)")
    add("--durability", choices=("wal", "memory"), default="wal", help="of set and get; the other rows have wal (wal)")
    add("--keys", type=positive, default=100_000, help="of set and get (100000)")
    add("--data-dir", type=path, default=machine.ROOT / "target", help="a directory on the disk to measure (target)")
    return parser.parse_args()


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options.data_dir.mkdir(parents=True, exist_ok=True)
    bench, texts, has_gaps = Bench(options, options.binary), [], False
    for measures, table in TABLES:
        recorder = Recorder(bench, Part(), lambda: None)
        chosen = [measure for name, measure in measures.items() if name in options.rows]
        web_request.record(recorder, chosen, options.turns, options.seconds)
        has_gaps |= recorder.has_gaps
        if recorder.part.rows:
            texts.append(table(recorder.part.rows))
    texts.append(f"{machine.describe()}, {machine.file_system(options.data_dir)}; {options.turns} x {options.seconds} s a side")
    print("", *texts, *(f"a failed attempt: {failure}" for failure in bench.failures), sep="\n\n")
    return int(has_gaps or bool(bench.failures))


if __name__ == "__main__":
    sys.exit(main())
