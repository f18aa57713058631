"""The load from which deploy/build-optimised.sh takes its profile. The compiler treats code that it misses as cold."""

import signal
import sys
import tempfile
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .bench import Bench
from .clusters import Raftcache
from .fill import write_keys
from .protocols import resp
from .shapes import workloads
from .shapes.workloads import Shape, Side

KEYS = 50_000
LOADS: list[dict[str, object]] = [
    {"via": via, "callers": 48 * depth, "connections": 48} for via in ("resp-cluster", "resp") for depth in (1, 32)
]
LOADS += [{"via": "unary"}, {"via": "smart"}, {"via": "http"}]
# Of each shape at each node. All shapes together get about twice the time of SET and GET.
SHAPE_SECONDS = 0.75


@contextmanager
def profiled(bench: Bench, settings: Iterable[str] = (), **options: object) -> Iterator[Raftcache]:
    with bench:
        cluster = bench.raftcache(settings=["shutdown.hand_over=1s", *settings], **options)
        yield cluster
        # A node writes its profile when it exits by itself.
        for node in range(cluster.size):
            cluster.stop(node, signal.SIGTERM)


def train_on_strings(bench: Bench, cluster: Raftcache) -> None:
    write_keys(cluster.resp_ports(), b"{%d}:session", KEYS, 200, [b"EX", b"60"])
    for load in LOADS:
        for op in ("set", "get"):
            bench.run(cluster, {**load, "op": op, "warmup": 0})
    # Evicts.
    bench.run(cluster, {"via": "resp-cluster", "op": "set", "value_bytes": "4KiB-16KiB", "duration": 3})


def train_on_shapes(cluster: Raftcache, shapes: Iterable[Shape]) -> None:
    """At the node that leads all shards, and at one that leads none."""
    cluster.gather_leaders()
    for shape in shapes:
        for port in cluster.resp_ports()[:2]:
            resp(port, "FLUSHALL SYNC")
            shape.run(Side(shape.name, cluster, through=port), SHAPE_SECONDS)


def train(binary: Path, directory: Path) -> None:
    bench = Bench(Namespace(binary=binary, data_dir=directory, keys=KEYS, seconds=1, threads=1), binary)
    shapes = workloads.shapes(workloads.build(directory)).values()
    # Transactions and scripts take other paths over six shards than in one.
    for durability, reads, shards in (("memory", "quorum", 6), ("wal", "lease", 1)):
        with profiled(bench, ["cluster.shard_size_max=16MiB"], durability=durability, reads=reads) as cluster:
            train_on_strings(bench, cluster)
        with profiled(bench, durability=durability, reads=reads, shards=shards) as cluster:
            train_on_shapes(cluster, shapes)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        train(Path(sys.argv[1]).absolute(), Path(temporary))
