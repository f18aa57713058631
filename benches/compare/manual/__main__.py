"""Measures one binary, and writes the tables of docs/operate/performance.md and README.md, except those of bench-rivals.

Each row is saved at once, and a second run measures only the missing rows. The pages change when all parts are complete.
"""

import argparse
import hashlib
import math
import shutil
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import metadata

from .. import haproxy, machine
from ..__main__ import path, positive
from ..bench import Bench
from ..clusters import WORKER_THREADS, version
from ..shapes.workloads import LIBRARIES
from . import beside_etcd, beside_valkey, key_memory, modules, pages, web_request
from .recorder import Recorder
from .results import Part, Results

PARTS: dict[str, Callable[[Recorder], None]] = {
    "web": partial(web_request.record, measures=web_request.WEB.values()),
    "read-costs": partial(web_request.record, measures=web_request.READS.values()),
    "modules": modules.rates,
    "wal-loopback": partial(beside_valkey.rates, durability="wal", round_trip_ms=0),
    "wal-1ms": partial(beside_valkey.rates, durability="wal", round_trip_ms=1),
    "memory-loopback": partial(beside_valkey.rates, durability="memory", round_trip_ms=0),
    "memory-1ms": partial(beside_valkey.rates, durability="memory", round_trip_ms=1),
    "latency": beside_etcd.latency,
    "failover": beside_etcd.failover,
    "key-memory": key_memory.sizes,
}
PROGRAMS = ("valkey-server", "valkey-cli", "valkey-benchmark", "etcd", "sidekiq", "rustc")


def part_names(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"no part {unknown[0]!r}; give {', '.join(PARTS)}")
    return names


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-manual", description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=machine.ROOT / "target/release/raftcache", help="server and load generator")
    add("--build-name", help="how the page names the build (release build)")
    add("--parts", type=part_names, default=list(PARTS), help=f"measure only these: {','.join(PARTS)}")
    mode = parser.add_mutually_exclusive_group().add_argument
    mode("--fresh", action="store_true", help="first discard the saved results of these parts")
    mode("--render", action="store_true", help="write the pages from the saved results, and measure nothing")
    add("--turns", type=positive, default=3, dest="rounds", metavar="TURNS", help="of each side; web and read-costs always have five of 3 s (3)")
    add("--seconds", type=positive, default=3, help="of a turn of single commands; latency takes twice as long (3)")
    add("--shape-seconds", type=float, default=0.4, help="of a turn of a shape; scales the libraries' jobs (0.4)")
    add("--keys", type=positive, default=100_000, help="key-memory takes ten times as many (100000)")
    add("--data-dir", type=path, default=machine.ROOT / "target", help="a directory on the disk to measure (target)")
    add("--results", type=path, default=machine.ROOT / "benches/results.json", help="(benches/results.json)")
    add("--root", type=path, default=machine.ROOT, help="the tree whose pages are written (this one)")
    parser.set_defaults(against=None, threads=max(1, machine.CORES // 2))
    options = parser.parse_args()
    if not 0 < options.shape_seconds < math.inf:
        parser.error("--shape-seconds must be positive")
    return options


def conditions(options: argparse.Namespace) -> dict[str, str]:
    if missing := [program for program in (str(options.binary), haproxy.PROGRAM, *PROGRAMS) if not shutil.which(program)]:
        sys.exit(f"not found: {', '.join(missing)}; see benches/README.md")
    others = {
        "Valkey": version("valkey-server"), "HAProxy": haproxy.version(), "etcd": version("etcd"),
        "BullMQ": metadata.version("bullmq"), "Sidekiq": version("sidekiq"), "rq": metadata.version("rq"),
    }
    return {
        "binary_sha256": hashlib.sha256(options.binary.read_bytes()).hexdigest(),
        "raftcache": version(options.binary),
        "machine": f"{machine.describe()}, {machine.file_system(options.data_dir)}",
        "cores": str(machine.CORES),
        "workers": str(WORKER_THREADS),
        "others": ", ".join(f"{name} {release}" for name, release in others.items()),
        "jobs": ", ".join(f"{LIBRARIES[name.lower()].count(options.shape_seconds)} for {name}" for name in ("BullMQ", "Sidekiq", "rq")),
        "turns": str(options.rounds),
        "seconds": str(options.seconds),
        "shape_seconds": str(options.shape_seconds),
        "keys": str(options.keys),
    }


def measure_part(options: argparse.Namespace, name: str, part: Part, save: Callable[[], None]) -> None:
    print(name, flush=True)
    began = time.monotonic()
    bench = Bench(options, options.binary)
    bench.failures = part.failures
    recorder = Recorder(bench, part, save)
    with bench.noting_failure("ended early"), bench:
        PARTS[name](recorder)
        part.is_complete = not recorder.has_gaps
    part.seconds += round(time.monotonic() - began)
    save()
    print(f"  {'complete' if part.is_complete else 'incomplete'} after {part.seconds} s", flush=True)


def measure(options: argparse.Namespace, results: Results) -> None:
    options.data_dir.mkdir(parents=True, exist_ok=True)
    current = conditions(options)
    changed = [name for name, value in current.items() if results.conditions.get(name) != value]
    if results.parts and changed:
        sys.exit(f"{options.results} differs from this run in {', '.join(changed)}; --fresh without --parts discards it")
    results.conditions = current
    modified = options.binary.stat().st_mtime_ns

    def save() -> None:
        if options.binary.stat().st_mtime_ns != modified:
            sys.exit(f"{options.binary} changed during the run")
        results.save(options.results)

    for name in options.parts:
        part = results.parts.setdefault(name, Part())
        if not part.is_complete:
            measure_part(options, name, part, save)


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    results = Results.load(options.results)
    if options.fresh:
        results.parts = {name: part for name, part in results.parts.items() if name not in options.parts}
    if not results.parts:
        if options.render:
            sys.exit(f"{options.results} has no results")
        results = Results()
    results.build_name = options.build_name or results.build_name
    if not options.render:
        # Finds a missing marker before anything is measured.
        pages.render(options.root, Results())
        measure(options, results)
    results.save(options.results)
    for name, part in results.parts.items():
        for failure in part.failures:
            print(f"a failed attempt in {name}: {failure}", file=sys.stderr)
    missing = [name for name in PARTS if not results.part(name).is_complete]
    if options.render or not missing:
        pages.write(options.root, results)
    if missing:
        print(f"incomplete: {','.join(missing)}; another run measures the missing rows", file=sys.stderr)
    return int(any(name in missing for name in options.parts))


if __name__ == "__main__":
    sys.exit(main())
