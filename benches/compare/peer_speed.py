"""Rates, latency and failover for cluster clients, which send each command to its leader."""

from collections.abc import Iterator

from . import pairs
from .bench import Bench
from .failover import SETTLE_S, kill_leader_ms
from .figures import figure, line
from .pairs import Comparison, Line
from .peer_generator import CLIENTS, GET, SET, Load

FIXED_RATE = 5000


def throughput(bench: Bench) -> Iterator[Line]:
    generator = pairs.generator(bench, is_plain=False)
    quorum, lease = (Comparison(bench, bench.redis, generator.run, reads=reads) for reads in ("quorum", "lease"))
    generator.fill(quorum.clusters | lease.clusters)
    for name, command in (("SET", SET), ("GET", GET)):
        yield from quorum.lines(f"cluster {name}", Load(command), ">= 0.8x")
        yield from quorum.lines(f"cluster {name}, 16 in flight", Load(command, depth=16), ">= 0.9x")
    yield from lease.lines("cluster GET, lease", Load(GET), ">= 1.0x")


def latency(bench: Bench) -> Iterator[Line]:
    bench.systems.add("load by raftcache bench, in an open loop")
    comparison = Comparison(bench, bench.redis, bench.run, "ms")
    load = {"via": "resp-cluster", "callers": CLIENTS, "connections": CLIENTS, "rate": FIXED_RATE, "warmup": "200ms"}
    for op, target in (("get", "<= 1.5x"), ("set", "<= 2.5x")):
        yield from comparison.lines(f"cluster {op.upper()} at {FIXED_RATE:,} op/s, p99", load | {"op": op}, target)


def leader_kill(bench: Bench) -> Iterator[Line]:
    """With `wal`, so that the node is a voter again after its restart."""
    bench.systems.add(f"one kill a turn, at least {SETTLE_S} s after the last start of a node; an HTTP write goes to another node every 10 ms")
    clusters = pairs.clusters(bench, durability="wal")
    times_ms = bench.alternate(*((ours, "key") for ours in clusters), run=kill_leader_ms)
    for ours, times in zip(clusters, times_ms, strict=True):
        measured = line("kill -9 of a leader until writable", "ms", figure(ours.name, times), target="<= 150")
        yield pairs.of_cluster(ours, measured)
