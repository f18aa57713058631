"""The rate of writes beside 1,000 watchers of other keys. Fails below 0.9 of the rate without watchers.

Usage: python3 benches/watch_cost.py target/release/raftcache
"""

import resource
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from statistics import median

from local_cluster import READY_S, LocalCluster, bench, output, running

WATCHERS = 1_000
TURNS = 8
RATIO_MIN = 0.9


@contextmanager
def watchers(binary: str, cluster: LocalCluster) -> Iterator[None]:
    """Half watch a key and half a prefix, over all nodes. At the end, each must receive a write without a resync."""
    with ExitStack() as connections:
        streams = {}
        for number in range(WATCHERS):
            http = connections.enter_context(closing(HTTPConnection("127.0.0.1", cluster.ports["http"][number % 3], timeout=READY_S)))
            key = f"watched-{number:04}"
            http.request("GET", f"/watch?{'key' if number % 2 else 'prefix'}={key}")
            streams[key] = http.getresponse()
            assert streams[key].status == 200, streams[key].read()
        yield
        output(binary, "call", f"--addr={cluster.addresses('grpc')}", "MSET", *(word for key in streams for word in (key, 1)))
        deadline = time.monotonic() + READY_S
        for key, stream in streams.items():
            while key.encode() not in (line := stream.readline()):
                assert line and b"resync" not in line and time.monotonic() < deadline, (key, line)


def rate(binary: str, cluster: LocalCluster, depth: int, is_watched: bool) -> float:
    with ExitStack() as held:
        if is_watched:
            held.enter_context(watchers(binary, cluster))
        return float(bench(binary, cluster, "--op=set", f"--callers={51 * depth}", f"--depth={depth}")["operations_per_second"])


def main(binary: str) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    medians = []
    # Shards record for minutes after their last watcher, so the baseline is a cluster that was never watched.
    with running(binary) as plain, running(binary) as watched:
        for depth in (1, 16):
            orders = [(False, True), (True, False)] * (TURNS // 2)
            turns = [{side: rate(binary, watched if side else plain, depth, side) for side in order} for order in orders]
            ratios = sorted(turn[True] / turn[False] for turn in turns)
            medians.append(median(ratios))
            print(
                f"{depth} in flight: {median(turn[False] for turn in turns):,.0f}/s without watchers;",
                f"ratio with them {medians[-1]:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})",
            )
    if min(medians) < RATIO_MIN:
        sys.exit(f"the ratio is below {RATIO_MIN}")


if __name__ == "__main__":
    main(sys.argv[1])
