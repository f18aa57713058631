"""Measures pipelines, transactions, blocked pops and job queues beside a Valkey primary with two replicas.

After an error or a wrong reply, the exit code is 1.
"""

import argparse
import math
import shutil
import signal
import sys
from collections.abc import Iterator
from functools import partial
from importlib.metadata import version
from pathlib import Path

from ..bench import Bench
from ..clusters import Primary, Raftcache
from ..machine import ROOT, describe, output
from ..protocols import resp
from . import table, workloads
from .network import Network
from .workloads import LIBRARIES, Library, Shape, Side, Turn

SHARDS = [1, 6]
DELAYS_MS = [0, 1]


def path(text: str) -> Path:
    return Path(text).absolute()


def integers(text: str) -> list[int]:
    return list(map(int, text.split(",")))


def numbers(text: str) -> list[float]:
    return list(map(float, text.split(",")))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-shapes", description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=ROOT / "target/release/raftcache", help="the server")
    add("--shapes", default="all", help="names that --list shows, or the groups requests, libraries and all (all)")
    add("--list", action="store_true", help="print the names of the shapes")
    add("--shards", type=integers, default=SHARDS, help="of each cluster (1,6)")
    add("--delay", type=numbers, default=DELAYS_MS, help="round trips between nodes in ms; 0 is loopback (0,1)")
    add("--turns", type=int, default=5, dest="rounds", metavar="TURNS", help="of each side (5)")
    add("--seconds", type=float, default=0.4, help="of a turn, after a fifth as warm-up; scales the libraries' jobs (0.4)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every node; may be repeated")
    add("--against", type=path, metavar="BINARY", help="adds columns for another build, which gets no --set")
    add("--build-name", default="release build", help="how the tables name the build (release build)")
    add("--data-dir", type=path, default=ROOT / "target", help="for the nodes' files and the generator (target)")
    add("--no-write", action="store_true", help="has no effect: only make bench-manual writes the manual")
    options = parser.parse_args()
    if not all(0 < value < math.inf for value in (options.rounds, options.seconds, *options.shards)):
        parser.error("--turns, --seconds and --shards must be positive")
    if not all(0 <= delay <= 100 for delay in options.delay):
        parser.error("--delay must be between 0 and 100")
    return options


def select(text: str, shapes: list[str]) -> list[str]:
    groups = {"requests": shapes, "libraries": [*LIBRARIES], "all": [*shapes, *LIBRARIES]}
    names = [name for part in text.split(",") for name in groups.get(part, [part])]
    if unknown := [name for name in names if name not in groups["all"]]:
        sys.exit(f"no shape {unknown[0]!r}; give {', '.join([*groups, *groups['all']])}")
    if "sidekiq" in names and not shutil.which("sidekiq"):
        sys.exit("sidekiq is not installed (apt-get install ruby-sidekiq); --shapes requests,bullmq,rq leaves it out")
    return list(dict.fromkeys(names))


def start_clusters(bench: Bench, network: Network) -> Iterator[Side]:
    options = bench.options
    for shards in options.shards:
        cluster = partial(Raftcache, options.data_dir, shards=shards, is_column=True, link=network.link)
        yield Side(f"shards: {shards}", bench.start(cluster(options.binary, settings=options.set)))
        if options.against:
            yield Side(f"other build, shards: {shards}", bench.start(cluster(options.against)))


def turn(work: Shape | Library, seconds: float, side: Side) -> Turn:
    resp(side.port, "FLUSHALL SYNC")
    measured = work.run(side, seconds)
    if not isinstance(side.cluster, Raftcache):
        # Replicas that lag would take CPU time from the next side.
        side.cluster.wait(side.cluster.has_replicated)
    elif not side.cluster.has_gathered_leaders():
        side.cluster.gather_leaders()
        raise RuntimeError(f"{side.name}: a leader left the clients' node")
    return measured


def measure(bench: Bench, network: Network, chosen: list[Shape | Library]) -> Iterator[str]:
    """Yields the lines of one table."""
    primary = bench.start(Primary(bench.options.data_dir, is_durable=False, link=network.link))
    peer = Side(primary.name, primary)
    waiting = Side("with `WAIT 1`", primary, waits=True)
    ours = list(start_clusters(bench, network))
    for side in ours:
        side.cluster.gather_leaders()
    yield f"{network.describe(peer.port)}, in operations a second:\n"
    yield table.head(ours, peer, waiting)
    for work in chosen:
        with bench.noting_failure(work.title):
            sides = [*ours, peer, *([waiting] if work.has_wait else [])]
            runs = bench.alternate(*((work, bench.options.seconds, side) for side in sides), run=turn)
            turns = dict(zip(sides, runs, strict=True))
            yield table.row(work.title, [turns[side] for side in ours], turns[peer], turns.get(waiting))
    yield ""


def page(bench: Bench, program: Path, chosen: dict[str, Shape | Library]) -> Iterator[str]:
    options = bench.options
    for delay_ms in options.delay:
        with bench:
            yield from measure(bench, Network(bench, program, delay_ms), list(chosen.values()))
    yield f"- {describe()}; {options.build_name}; the load generator runs on the same machine"
    yield f"- {options.rounds} x {options.seconds:g} s a side"
    yield from (f"- {note}" for note in [*sorted(bench.systems), *options.set])
    for name, work in chosen.items():
        if isinstance(work, Library):
            release = output(name, "--version").split()[-1] if name == "sidekiq" else version(name)
            yield f"- {name} {release}: {work.count(options.seconds)} jobs a turn"
    yield from (f"- **failed:** {failure}" for failure in bench.failures)


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options.data_dir.mkdir(parents=True, exist_ok=True)
    program = workloads.build(options.data_dir)
    shapes = workloads.shapes(program)
    known: dict[str, Shape | Library] = {**shapes, **LIBRARIES}
    if options.list:
        print("\n".join(f"{name:15}{work.title}" for name, work in known.items()))
        return 0
    chosen = {name: known[name] for name in select(options.shapes, list(shapes))}
    bench = Bench(options, options.binary)
    for line in page(bench, program, chosen):
        print(line, flush=True)
    return int(bool(bench.failures))


if __name__ == "__main__":
    sys.exit(main())
