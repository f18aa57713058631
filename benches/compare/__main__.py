"""Measures raftcache beside etcd and Valkey (or else Redis), and prints a table.

The exit code is 1 if an operation failed or a row ended with an error. A missed target is only reported.
"""

import argparse
import datetime
import signal
import sys
from pathlib import Path

from . import machine, report, row_names
from .bench import Bench
from .figures import sides, verdict
from .rows import ROWS, WITHOUT_PEER


def positive(text):
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def path(text):
    return Path(text).absolute()


def shard_counts(text: str) -> list[int | str]:
    return [part if part == "auto" else positive(part) for part in text.split(",")]


def arguments():
    parser = argparse.ArgumentParser(prog="python3 -m benches.compare", description=__doc__)
    add, target = parser.add_argument, machine.ROOT / "target"
    add("--binary", type=path, default=target / "release/raftcache", help="server and load generator")
    add("--against", type=path, metavar="BINARY", help="another build of the server as the peer")
    add("--rows", type=row_names.parse, default="compare", help=f"{row_names.CHOICES} (compare)")
    add("--shards", type=shard_counts, default="auto,6", help="of the clusters in the suite valkey (auto,6)")
    add("--settle", type=positive, default=70, help="most seconds for leaders to follow plain clients (70)")
    add("--build-name", default="release build", help="how the tables name the build (release build)")
    add("--rounds", type=positive, default=5, help="runs of each side (5)")
    add("--fills", type=positive, default=5, help="turns of the rows key-memory and size-shift (5)")
    add("--seconds", type=positive, default=3, help="of a run, after a second of warm-up (3)")
    add("--keys", type=positive, default=100_000, help="(100000); some rows take 10 or 100 times as many")
    add("--kills", type=positive, default=20, help="of a leader in the row failover (20)")
    add("--threads", type=positive, default=max(1, machine.CORES // 2), help="of the generator (half the cores)")
    add("--data-dir", type=path, default=target, help="a directory on the disk to measure (target)")
    add("--no-write", action="store_true", help="has no effect: only make bench-manual writes the manual")
    return parser.parse_args()


def measure(options, row, server):
    """Lines that were measured before a problem are kept."""
    result = {"lines": []}
    bench, left_out = Bench(options, server), []
    with bench.noting_failure("ended early"), bench:
        try:
            for line in ROWS[row](bench):
                result["lines"].append(line)
                medians = " / ".join(report.number(side["median"]) for side in sides(line))
                met = f" (target {line['target']}: {verdict(line)})" if line["target"] and not options.against else ""
                print(f"{row_names.NAMES[row]}: {line['work']}: {medians} {line['unit']}{met}", file=sys.stderr)
        except machine.LeftOut as error:
            print(f"{row_names.NAMES[row]}: {error}", file=sys.stderr)
            left_out.append(str(error))
    result.update(problem="; ".join(bench.failures + left_out) or None, broken=bool(bench.failures))
    result["conditions"] = [
        f"{datetime.date.today()}, {machine.describe()}; {options.build_name}; the load generator runs on the same machine",
        f"turns, each with new processes: {options.fills}" if row in row_names.FILLED_ONLY else
        f"{options.rounds} x {options.seconds} s a side, generator threads: {options.threads}; "
        f"{options.keys:,} uniform keys and values of 64 bytes unless said",
        *sorted(bench.systems),
    ]
    return result


def measure_against(options, row):
    """The targets do not apply. A row that has no peer runs whole for one build, then for the other."""
    result = measure(options, row, options.binary)
    if row in WITHOUT_PEER:
        other = measure(options, row, options.against)
        peers = {line["work"]: {**line["ours"], "name": "other build"} for line in other["lines"]}
        for line in result["lines"]:
            line["peer"] = peers.get(line["work"])
        result.update({field: result[field] or other[field] for field in ("problem", "broken")})
    for line in result["lines"]:
        line["target"] = None
    return result


def main():
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options.data_dir.mkdir(parents=True, exist_ok=True)
    results = {}
    for row in options.rows:
        if options.against:
            results[row] = measure_against(options, row)
        else:
            results[row] = measure(options, row, options.binary)
    print(report.markdown(results))
    failed = any(side["failed"] for _, line in report.lines(results) for side in sides(line))
    return int(failed or any(result["broken"] for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
