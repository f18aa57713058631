#!/usr/bin/env python3
"""Time from kill -9 of the controller's leader until another node has written to every shard, and then to the controller."""

import argparse
import socket
import statistics
import time
from io import BufferedRWPair

from local_cluster import PATIENCE_S, LocalCluster, running

SETTLE_S = 3


def pipeline(stream: BufferedRWPair, commands: list[str], expected: bytes) -> None:
    stream.write("".join(f"{command}\r\n" for command in commands).encode())
    stream.flush()
    for command in commands:
        reply = stream.readline().strip()
        assert reply == expected, f"{command}: {reply!r}"


def failover_ms(cluster: LocalCluster) -> tuple[float, float]:
    keys = cluster.key_of_each_shard()
    writes = [f"SET {key} v" for key in keys]
    time.sleep(SETTLE_S)
    victim = next(node for node in cluster.nodes if b"\nraftcache_controller_leader 1" in node.request("/metrics"))
    cluster.wait("the victim to lead a shard", lambda: any(victim.metrics("shard_leader").values()))
    survivor = next(node for node in cluster.nodes if node is not victim)
    with socket.create_connection(("127.0.0.1", survivor.port["resp"]), PATIENCE_S) as client, client.makefile("rwb") as stream:
        for _ in range(50):
            pipeline(stream, writes, b"+OK")
            pipeline(stream, [f"STRLEN {key}" for key in keys], b":1")
        killed = time.monotonic()
        victim.kill()
        pipeline(stream, writes, b"+OK")
        shards_ms = (time.monotonic() - killed) * 1000
        pipeline(stream, ["CONFIG SET notify-keyspace-events Ex"], b"+OK")
        return shards_ms, (time.monotonic() - killed) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--kills", type=int, default=10, help="each in a new cluster")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of every node")
    options = parser.parse_args()
    times = []
    for _ in range(options.kills):
        with running(options.binary, options.set, count=options.nodes) as cluster:
            times.append(failover_ms(cluster))
    for name, column in zip(("shards", "and controller"), zip(*times, strict=True), strict=True):
        print(f"{name}: p50 {statistics.median(column):.0f} ms of {sorted(map(round, column))}")


if __name__ == "__main__":
    main()
