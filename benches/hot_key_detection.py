"""How fast three nodes list a key that gets 30 % of the requests among 100,000 keys, and drop it again.

Usage: python3 benches/hot_key_detection.py BINARY
"""

import json
import random
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

from local_cluster import LocalCluster, output, running

KEYS = 100_000
PIPELINE = 1_000
LISTED_WITHIN_S = 5
WINDOW_S = 10
MISS = b"$-1\r\n"


def listed(port: int) -> list[str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as http:
        http.request("GET", "/admin/hot-keys")
        return [row["key"] for row in json.load(http.getresponse())["hot_keys"]]


def read_keys(port: int, hot_share: float) -> None:
    keys = (b"hot" if random.random() < hot_share else b"user:%d" % random.randrange(KEYS) for _ in range(PIPELINE))
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"".join(b"GET %s\r\n" % key for key in keys))
        if (received := replies.read(len(MISS) * PIPELINE)) != MISS * PIPELINE:
            raise RuntimeError(f"GET was answered with {received.replace(MISS, b'')[:200]!r}")


def under_load(cluster: LocalCluster, hot_share: float, seconds: int) -> Iterator[tuple[float, list[list[str]]]]:
    """Yields the time since the start, and each node's list."""
    started = time.monotonic()
    while time.monotonic() - started < seconds:
        for port in cluster.ports["resp"]:
            read_keys(port, hot_share)
        yield time.monotonic() - started, [listed(port) for port in cluster.ports["http"]]


def seconds_until(cluster: LocalCluster, hot_share: float, expected: list[str], seconds_max: int) -> float:
    for seconds, lists in under_load(cluster, hot_share, seconds_max):
        if all(keys == expected for keys in lists):
            return seconds
    raise TimeoutError(f"not all nodes list {expected} after {seconds_max} s")


def main(binary: str) -> None:
    with running(binary) as cluster:
        address = f"--addr={cluster.addresses('grpc')}"
        print(output(binary, "hot-keys", "config", address, f"--window={WINDOW_S}"))
        if any(any(lists) for _, lists in under_load(cluster, 0, WINDOW_S)):
            sys.exit("uniform load listed a key")
        print(f"uniform load: nothing listed in {WINDOW_S} s")
        print(f"listed by all nodes after {seconds_until(cluster, 0.3, ['hot'], LISTED_WITHIN_S):.1f} s")
        print(output(binary, "hot-keys", address))
        if not all(all(lists) for _, lists in under_load(cluster, 0.3, WINDOW_S)):
            sys.exit("the key left a list while it was hot")
        print(f"dropped by all nodes after {seconds_until(cluster, 0, [], WINDOW_S):.1f} s; the window is {WINDOW_S} s")


if __name__ == "__main__":
    main(sys.argv[1])
