"""Measures the share of its rate that a load keeps beside a load of the other protocol, at the same node and at another.

The first node leads every shard. The exit code is 1 if a load keeps less than a quarter.
"""

import argparse
import json
import re
import signal
import sys
import tempfile
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from .bench_load import Load, running
from .clusters import Raftcache
from .machine import describe
from .raw_client import raise_file_limit

HANG_S = 300
# For a load to connect and build its queues.
WARMUP_S = 4

PAIRS = [
    ("resp:1:1", "pipeline:20000:80"),
    ("resp:1:1", "unary:2000:8"),
    ("resp:1:1", "unary:8000:32"),
    ("resp:1:1", "http:2000:2000"),
    ("resp:16000:16", "pipeline:20000:80"),
    ("resp:30000:300", "pipeline:64:1"),
    ("resp:3000:3000", "unary:1:1"),
]


def rates(cluster: Raftcache, loads: list[tuple[Load, int]], seconds: int) -> list[float]:
    """Runs each load at its node, all at once."""
    with ExitStack() as stack:
        processes = [stack.enter_context(running(cluster, load, node, WARMUP_S, seconds)) for load, node in loads]
        outputs = [process.communicate(timeout=HANG_S) for process in processes]
    # The nodes still run the commands that they have received.
    gauges = [(node, f"raftcache_requests_{state}") for _, node in loads for state in ("in_flight", "waiting")]
    cluster.wait(lambda: not any(sum(cluster.metric(*gauge).values()) for gauge in gauges))
    for (load, _), (output, progress) in zip(loads, outputs, strict=True):
        if not output:
            raise RuntimeError(f"{load}: {progress.decode()}")
    return [json.loads(output)["operations_per_second"] for output, _ in outputs]


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m benches.compare.protocols_beside", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, required=True, help="the server")
    add("--seconds", type=int, default=6, help="of each measurement (6)")
    add("--pair", nargs=2, type=Load.parse, action="append", metavar="VIA:CALLERS:CONNECTIONS", help="two loads; may be repeated")
    add("--nodes", nargs="+", choices=("11", "12", "21"), default=["11", "12", "21"], help="the node of each load of a pair (all)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every node; may be repeated")
    return parser.parse_args()


def main() -> int:
    options = arguments()
    # Unwinds, so that the cluster is stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    raise_file_limit()
    settings = ["memory.process_max=512MiB", *options.set]
    shares: list[float] = []
    with Raftcache(Path(tempfile.gettempdir()), options.binary.absolute(), settings=settings) as cluster:
        cluster.gather_leaders()
        alone = cache(lambda placed: rates(cluster, [placed], options.seconds)[0])
        for pair in options.pair or [map(Load.parse, pair) for pair in PAIRS]:
            loads = list(pair)
            for nodes in options.nodes:
                placed = [(load, int(node) - 1) for load, node in zip(loads, nodes, strict=True)]
                for (load, node), rate in zip(placed, rates(cluster, placed, options.seconds), strict=True):
                    shares.append(rate / max(alone((load, node)), 1))
                    print(f"{load} at node {node + 1}: {shares[-1]:.0%} of {alone((load, node)):,.0f}/s", end="; ")
                print(f"peak {max(map(peak_mib, cluster.pids()))} MiB", flush=True)
        print(*(f"- {note}" for note in (describe(), cluster.describe(), *settings)), sep="\n")
    return int(min(shares) < 1 / 4)


if __name__ == "__main__":
    sys.exit(main())
