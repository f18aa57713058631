"""The load from which deploy/build-optimised.sh takes its profile. The compiler treats code that it misses as cold."""

import signal
import sys
import tempfile
from argparse import Namespace
from pathlib import Path

from .bench import Bench
from .fill import write_keys

KEYS = 50_000
LOADS: list[dict[str, object]] = [
    {"via": via, "callers": 48 * depth, "connections": 48} for via in ("resp-cluster", "resp") for depth in (1, 32)
]
LOADS += [{"via": "unary"}, {"via": "smart"}, {"via": "http"}]


def train(binary: Path, directory: Path, durability: str, reads: str) -> None:
    with Bench(Namespace(binary=binary, data_dir=directory, keys=KEYS, seconds=1, threads=1), binary) as bench:
        settings = ["cluster.shard_size_max=16MiB", "shutdown.hand_over=1s"]
        cluster = bench.raftcache(durability=durability, reads=reads, settings=settings)
        write_keys(cluster.resp_ports(), b"{%d}:session", KEYS, 200, [b"EX", b"60"])
        for load in LOADS:
            for op in ("set", "get"):
                bench.run(cluster, {**load, "op": op, "warmup": 0})
        # Evicts.
        bench.run(cluster, {"via": "resp-cluster", "op": "set", "value_bytes": "4KiB-16KiB", "duration": 3})
        # A node writes its profile when it exits by itself.
        for node in range(cluster.size):
            cluster.stop(node, signal.SIGTERM)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        for mode in (("memory", "quorum"), ("wal", "lease")):
            train(Path(sys.argv[1]).absolute(), Path(temporary), *mode)
