"""Compares five nodes with three, each with six spread shards. Clients use the coordinator's node.

Usage: tests/libraries/python.sh -m benches.compare.shapes.more_nodes --binary target/release/raftcache
"""

import argparse
import signal
import statistics
import sys
import time
from contextlib import ExitStack
from importlib import import_module

from ..clusters import Raftcache
from ..machine import ROOT
from ..protocols import resp
from . import workloads
from .__main__ import numbers, path
from .network import Network
from .workloads import LIBRARIES, Library, Shape, Side

KEYS = 10_000
DELETE = "local n = 0 for _, key in ipairs(redis.call('SMEMBERS', KEYS[1])) do n = n + redis.call('DEL', key) end return n"


def delete_named_keys(side: Side) -> None:
    client = import_module("redis").Redis(host="127.0.0.1", port=side.port, socket_timeout=20)
    client.function_load(f"#!lua name=pages\nredis.register_function('delete', function(KEYS) {DELETE} end)")
    keys = [f"page:{number}" for number in range(KEYS)]
    for name, command, is_multi in [("EVAL", ("EVAL", DELETE), False), ("FCALL", ("FCALL", "delete"), False),
                                    ("MULTI", ("EVAL", DELETE), True)]:
        client.mset(dict.fromkeys(keys, "x"))
        client.sadd("pages", *keys)
        began = time.perf_counter()
        replies = client.pipeline(transaction=is_multi).execute_command(*command, 1, "pages").execute()
        if replies != [KEYS]:
            raise RuntimeError(f"{name} replied {replies}")
        print(f"  {name} deletes {KEYS} keys on {side.name} in {time.perf_counter() - began:.2f} s", flush=True)


def rate(work: Shape | Library, side: Side, seconds: float) -> float:
    cluster = side.cluster
    assert isinstance(cluster, Raftcache)
    leads = [cluster.metric(node, "raftcache_shard_leader").get('shard="0"') for node in range(cluster.size)]
    cluster.entry = leads.index(1)
    resp(side.port, "FLUSHALL SYNC")
    return work.run(side, seconds).per_second


def counts(cluster: Raftcache) -> list[float]:
    names = ["raftcache_cross_shard_remote_rounds_total", "raftcache_cross_shard_batches_total"]
    return [sum(sum(cluster.metric(node, name).values()) for node in range(cluster.size)) for name in names]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=ROOT / "target/release/raftcache", help="the server")
    add("--shapes", default="job,multi,queue-scripts,bullmq", help="names of make bench-shapes")
    add("--delay", type=numbers, default=[0, 2], help="round trips between nodes in ms (0,2)")
    add("--turns", type=int, default=3, help="of each cluster (3)")
    add("--seconds", type=float, default=0.4, help="of a turn (0.4)")
    add("--data-dir", type=path, default=ROOT / "target", help="for the nodes' files and the generator (target)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    program = workloads.build(options.data_dir)
    known: dict[str, Shape | Library] = {**workloads.shapes(program), **LIBRARIES}
    for delay_ms in options.delay:
        with ExitStack() as stack:
            link = Network(stack, program, delay_ms).link
            clusters = [Raftcache(options.data_dir, options.binary, size=size, link=link) for size in (3, 5)]
            sides = [Side(f"{cluster.size} nodes", stack.enter_context(cluster)) for cluster in clusters]
            print(f"A round trip of {delay_ms:g} ms:")
            for name in options.shapes.split(","):
                before = counts(clusters[1])
                turns = [[rate(known[name], side, options.seconds) for side in sides] for _ in range(options.turns)]
                three, five = map(statistics.median, zip(*turns, strict=True))
                led = [cluster.led() for cluster in clusters]
                rounds, batches = (now - then for now, then in zip(counts(clusters[1]), before, strict=True))
                print(f"  {name}: {three:.0f} a second on three nodes, {five:.0f} on five: {five / three:.2f}")
                print(f"    {rounds / max(batches, 1):.1f} remote round trips a batch; leaders by node: {led}", flush=True)
            delete_named_keys(sides[1])


if __name__ == "__main__":
    main()
