"""Counts how often one contended lock changes hands in a second, in raftcache and with etcd's Lock API.

Both have three nodes that flush their logs. Each contender has its own connection, to the nodes in turn, and releases the lock
as soon as it has it. The exit code is 1 if raftcache has less than twice etcd's rate.
"""

import argparse
import json
import signal
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from .clusters import Etcd, Raftcache
from .machine import describe, output

RATIO_MIN = 2
# `raftcache bench` opens no more for unary calls.
CONNECTIONS_MAX = 64


class Turn(NamedTuple):
    handovers_per_second: float
    # From asking for the lock to having released it.
    p99_ms: float


def measure(binary: Path, cluster: Raftcache | Etcd, contenders: int, seconds: int) -> Turn:
    load = ["--op=lock", "--keys=1", f"--callers={contenders}", f"--connections={min(contenders, CONNECTIONS_MAX)}"]
    command = [binary, "bench", "--json", "--threads=1", "--warmup=1", f"--duration={seconds}"]
    # A failed operation fails the command.
    report = json.loads(output(*command, *load, *cluster.target("unary")))
    return Turn((report["operations"] - report["missed"]) / report["seconds"], report["latency_us"]["p99"] / 1000)


def summary(turns: list[Turn]) -> str:
    rates = [turn.handovers_per_second for turn in turns]
    return f"{median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f}) | {median(turn.p99_ms for turn in turns):,.0f}"


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m benches.compare.locks", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, required=True, help="the server, and the load generator")
    add("--contenders", type=int, nargs="+", default=[6, 50], help="of each row (6 50)")
    add("--seconds", type=int, default=3, help="of each turn (3)")
    add("--rounds", type=int, default=4, help="turns of each side in a row (4)")
    add("--data-dir", type=Path, default=Path(tempfile.gettempdir()), help="on the disk to measure")
    return parser.parse_args()


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    binary = options.binary.absolute()
    ratios: list[float] = []
    with Raftcache(options.data_dir, binary, durability="wal", shards="default") as ours, Etcd(options.data_dir) as etcd:
        print("| contenders | raftcache, handovers/s | p99 ms | etcd, handovers/s | p99 ms | ratio |\n|" + " --- |" * 6)
        for contenders in options.contenders:
            own: list[Turn] = []
            other: list[Turn] = []
            sides = [(ours, own), (etcd, other)]
            for _ in range(options.rounds):
                for cluster, turns in sides:
                    turns.append(measure(binary, cluster, contenders, options.seconds))
                sides.reverse()
            ratios.append(median(a.handovers_per_second / b.handovers_per_second for a, b in zip(own, other, strict=True)))
            print(f"| {contenders} | {summary(own)} | {summary(other)} | {ratios[-1]:.2f} |", flush=True)
        print("", *(f"- {note}" for note in (describe(), ours.describe(), etcd.describe())), sep="\n")
    return int(min(ratios) < RATIO_MIN)


if __name__ == "__main__":
    sys.exit(main())
