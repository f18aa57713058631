"""What the strategies for hot keys gain. Exits with 1 if one misses its goal.

Usage: python3 benches/hot_key_strategies.py target/release/raftcache
"""

import itertools
import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from statistics import median
from threading import Event
from typing import Any

from local_cluster import LocalCluster, output, running

ROUNDS = 3
DEPTH = 16
FLOOD_PER_S = 20_000
FLOOD_WRITE = b"*3\r\n$3\r\nSET\r\n$5\r\nflood\r\n$4096\r\n" + b"x" * 4096 + b"\r\n"
DETECTION_S = 5


def configure(cluster: LocalCluster, strategy: str) -> None:
    config = {"mitigation_strategy": strategy, "threshold_requests_per_second": 500, "limit_requests_per_second": 100}
    with closing(HTTPConnection("127.0.0.1", cluster.ports["http"][0], timeout=10)) as http:
        http.request("POST", "/admin/hot-key-config", json.dumps(config), {"Content-Type": "application/json"})
        if (response := http.getresponse()).status != 200:
            raise RuntimeError(response.read())


def bench(binary: str, cluster: LocalCluster, load: list[str], seconds: int = 2) -> dict[str, Any]:
    # A node takes up to a second to follow a new strategy.
    flags = ["--json", "--threads=1", "--warmup=1500ms", f"--duration={seconds}", "--via=resp"]
    report: dict[str, Any] = json.loads(output(binary, "bench", *flags, f"--addr={cluster.addresses('resp')}", *load))
    return report


def read_gain(binary: str, cluster: LocalCluster, depth: int) -> float:
    load = ["--op=get", "--keys=1", "--value-bytes=16384", "--callers=192", f"--depth={depth}"]
    bench(binary, cluster, load, DETECTION_S)
    rates: dict[str, list[float]] = {"none": [], "replicate_and_coalesce": []}
    for _, strategy in itertools.product(range(ROUNDS), rates):
        configure(cluster, strategy)
        rates[strategy].append(bench(binary, cluster, [*load, "--no-fill"])["operations_per_second"])
    plain, mitigated = (median(side) for side in rates.values())
    print(f"16 KiB, {depth} in flight: none {plain:.0f}/s, replicate_and_coalesce {mitigated:.0f}/s, {mitigated / plain:.2f}x")
    return mitigated / plain


def flood(cluster: LocalCluster, stop: Event) -> tuple[float, float]:
    """Writes one key through all nodes, and ignores the time to retry. Returns the rate and the refused share."""
    began, sent, refused = time.monotonic(), 0, 0
    with ExitStack() as held:
        sockets = [held.enter_context(socket.create_connection(("127.0.0.1", port), 10)) for port in cluster.ports["resp"]]
        turns = itertools.cycle([(one, held.enter_context(one.makefile("rb"))) for one in sockets])
        while not stop.wait(max(0.0, began + sent / FLOOD_PER_S - time.monotonic())):
            connection, replies = next(turns)
            connection.sendall(FLOOD_WRITE * DEPTH)
            refused += sum(replies.readline().startswith((b"-TRYAGAIN", b"-ERR TRYAGAIN")) for _ in range(DEPTH))
            sent += DEPTH
    return sent / (time.monotonic() - began), refused / sent


def flood_cost(binary: str, cluster: LocalCluster) -> float:
    def p99_ms(seconds: int = 2) -> float:
        return float(bench(binary, cluster, ["--op=mixed", "--keys=10000", "--rate=2000"], seconds)["latency_us"]["p99"]) / 1000

    def beside_flood(strategy: str, seconds: int = 2) -> tuple[float, float, float]:
        configure(cluster, strategy)
        with ThreadPoolExecutor(1) as pool:
            flooding = pool.submit(flood, cluster, stop := Event())
            try:
                p99 = p99_ms(seconds)
            finally:
                stop.set()
            return (p99, *flooding.result())

    beside_flood("none", DETECTION_S)
    rounds = [(p99_ms(), beside_flood("none"), beside_flood("limit")) for _ in range(ROUNDS)]
    quiet = median(one[0] for one in rounds)
    plain, limited = sorted(one[1] for one in rounds)[ROUNDS // 2], sorted(one[2] for one in rounds)[ROUNDS // 2]
    print(f"other keys without a flood: p99 {quiet:.2f} ms")
    for name, (p99, rate, refused) in (("none", plain), ("limit", limited)):
        print(f"{name}: p99 {p99:.2f} ms, {p99 / quiet:.2f}x, beside {rate:.0f} writes/s, {refused:.0%} refused")
    if limited[2] < 0.5:
        raise RuntimeError("the flood was not limited")
    return limited[0] / quiet


def main(binary: str) -> None:
    with running(binary, ["cluster.shards=1"]) as cluster:
        read_gain(binary, cluster, 1)
        gain = read_gain(binary, cluster, DEPTH)
        cost = flood_cost(binary, cluster)
    if gain < 2 or cost > 2:
        sys.exit("missed: pipelined reads should be twice as fast, and a limited flood should at most double the p99")


if __name__ == "__main__":
    main(sys.argv[1])
