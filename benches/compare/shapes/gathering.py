"""Measures a job queue without hash tags on a default cluster of three nodes, while its slots gather, and spread again.

Usage: tests/libraries/python.sh -m benches.compare.shapes.gathering --binary target/release/raftcache
A failed request or a wrong reply ends the run with exit code 1.
"""

import argparse
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from ..clusters import Primary, Raftcache, addresses
from ..machine import ROOT, describe, output
from ..protocols import resp
from . import workloads
from .workloads import HERE, Library, Shape, Side

TURNS = 3
MOVE_TIMEOUT_S = 60
# Uses the queue's counter, and 64 slots that change. So it waits for nearly every migration.
PROBE = "redis.call('get', KEYS[1]) for i = 1, 64 do redis.call('del', ARGV[1] .. i) end"


def load_until(job: Shape, side: Side, cluster: Raftcache, goal: str, seconds: float) -> None:
    """Runs the queue until the slots have this state, and for at least so long. Prints the waits of one more client."""
    began = time.monotonic()
    first: dict[str, float] = {}
    longest: dict[str, float] = {}
    with ThreadPoolExecutor(1) as pool:
        while goal not in first or time.monotonic() < began + seconds:
            if time.monotonic() > began + seconds + MOVE_TIMEOUT_S:
                raise RuntimeError(f"the slots are not {goal}: {first}")
            turn = pool.submit(job.run, side, 2)
            while not turn.done():
                current = cluster.slot_layout()
                first.setdefault(current, time.monotonic() - began)
                for _ in range(10):
                    sent = time.monotonic()
                    resp(side.port, f'EVAL "{PROBE}" 1 jobs:id probe:{sent}')
                    longest[current] = max(longest.get(current, 0), time.monotonic() - sent)
                    time.sleep(0.01)
            turn.result()
    for name, at in first.items():
        print(f"{name} from {at:.1f} s: longest wait {longest[name] * 1e3:.0f} ms", flush=True)


def bullmq_cost(side: Side, prefix: str) -> tuple[float, float]:
    """The servers' CPU milliseconds and the log entries of one job."""
    library = Library("BullMQ", (sys.executable, HERE / "jobs.py", "bullmq", prefix), 500)
    costs = library.run(side, 1).costs
    return costs.cpu_us / 1e3, costs.entries


def measure(job: Shape, cluster: Raftcache, primary: Primary, seconds: float) -> None:
    ours = Side(cluster.name, cluster)
    peer = Side(primary.name, primary)
    load_until(job, ours, cluster, "gathered", seconds)
    for _ in range(TURNS):
        for side in (ours, peer):
            resp(side.port, "FLUSHALL SYNC")
        own, other = (job.run(side, 1).per_second for side in (ours, peer))
        primary.wait(primary.has_replicated)
        print(f"jobs a second: {own:.0f}, {peer.name} {other:.0f}, ratio {own / other:.2f}", flush=True)
    resp(ours.port, "FLUSHALL SYNC")
    costs = [(bullmq_cost(ours, f"bull{turn}"), bullmq_cost(ours, f"{{bull{turn}}}")) for turn in range(TURNS)]
    for at, unit in enumerate(("ms of CPU", "log entries")):
        plain, tagged = (median(pair[side][at] for pair in costs) for side in (0, 1))
        print(f"a BullMQ job, {unit}: {plain:.2f}, under a tag {tagged:.2f}, ratio {plain / tagged:.2f}", flush=True)
    job.run(ours, 2)
    print(f"spreading {resp(ours.port, 'DBSIZE')} keys")
    output(cluster.binary, "shard", "add", "--no-wait", "--addr", addresses(cluster.ports["grpc"]))
    load_until(job, ours, cluster, "spread", 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, default=ROOT / "target/release/raftcache", help="the server")
    parser.add_argument("--seconds", type=float, default=50, help="of load before the comparison (50)")
    parser.add_argument("--data-dir", type=Path, default=ROOT / "target", help="for the nodes' files and the generator (target)")
    options = parser.parse_args()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    directory = options.data_dir.absolute()
    directory.mkdir(parents=True, exist_ok=True)
    job = workloads.shapes(workloads.build(directory))["job"]
    print(describe())
    with Raftcache(directory, options.binary.absolute(), shards="default") as cluster, Primary(directory, is_durable=False) as primary:
        measure(job, cluster, primary, options.seconds)


if __name__ == "__main__":
    main()
