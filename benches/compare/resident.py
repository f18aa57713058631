"""Resident memory of a server process that holds all keys. Each of --fills turns starts new processes."""

import statistics
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import machine, pairs
from .bench import Bench
from .clusters import Cluster
from .figures import figure, line, rate
from .fill import write_keys

MIB = 2**20
# As `raftcache bench` names them.
KEY_OF_16_BYTES = b"key-%012d"
# A node trims its logs within two seconds, and returns the memory within one more.
SETTLE_S = 4
NO_EVICTION = ["cluster.shard_size_max=1GiB"]
# Three replicas of a key with a value of 64 bytes, and room for logs.
MEMORY_A_KEY_BYTES = 700


def _process_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0]) * 1024


def settled_bytes(*clusters: Cluster) -> list[float]:
    """For each cluster, the mean of its processes."""
    time.sleep(SETTLE_S)
    return [statistics.fmean(map(_process_bytes, cluster.pids())) for cluster in clusters]


class Footprint(NamedTuple):
    idle_mib: float
    key_bytes: float


def measure_fill(clusters: Sequence[Cluster], keys: int, *, expires: bool) -> dict[Cluster, Footprint]:
    """Fills empty clusters with keys of 16 bytes and values of 32."""
    idle = settled_bytes(*clusters)
    for cluster in clusters:
        write_keys(cluster.resp_ports(), KEY_OF_16_BYTES, keys, 32, [b"EX", b"3600"] if expires else [])
    grown = zip(clusters, idle, settled_bytes(*clusters), strict=True)
    return {cluster: Footprint(before / MIB, (after - before) / keys) for cluster, before, after in grown}


def _note_method(bench: Bench) -> None:
    bench.systems.add(f"resident memory of one process, its code included, after {SETTLE_S} s without load")


def key_memory(bench: Bench, *, expires: bool = False) -> Iterator[dict[str, Any]]:
    _note_method(bench)
    keys = 10 * bench.options.keys
    # By the place in --shards: the turns of raftcache, and those of its peer.
    idle_mib: dict[int, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    key_bytes = idle_mib.copy()
    for _ in range(bench.options.fills):
        both = [(ours, bench.single_server(ours)) for ours in pairs.clusters(bench)]
        sides = list({side for pair in both for side in pair})
        footprints = measure_fill(sides, keys, expires=expires)
        for place, pair in enumerate(both):
            for at, side in enumerate(pair):
                idle_mib[place][at].append(footprints[side].idle_mib)
                key_bytes[place][at].append(footprints[side].key_bytes)
        bench.close()
    work = f"memory a key, {keys:,} keys of 16 + 32 bytes"
    kinds = [(work, "B", key_bytes, "<= 1.2x"), ("memory of an idle node", "MiB", idle_mib, "<= 30")]
    for name, unit, turns, target in [(f"{work}, with a TTL", "B", key_bytes, "<= 1.1x")] if expires else kinds:
        for place, (ours, peer) in enumerate(both):
            figures = map(figure, (ours.name, peer.name), turns[place])
            yield pairs.of_cluster(ours, pairs.paired(line(name, unit, *figures, target), *turns[place]))


def ttl_memory(bench: Bench) -> Iterator[dict[str, Any]]:
    return key_memory(bench, expires=True)


def size_shift(bench: Bench) -> Iterator[dict[str, Any]]:
    _note_method(bench)
    keys = bench.options.keys
    before: list[float] = []
    large: list[float] = []
    after: list[float] = []
    for _ in range(bench.options.fills):
        ours = bench.raftcache(settings=NO_EVICTION)
        for value_bytes, mib in ((100, before), (4096, large), (100, after)):
            write_keys(ours.resp_ports(), KEY_OF_16_BYTES, keys, value_bytes)
            mib.append(settled_bytes(ours)[0] / MIB)
        bench.close()
    yield line(f"memory after {keys:,} values grew from 100 B to 4 KiB", "MiB", figure("raftcache", large))
    yield line("memory after they shrank to 100 B", "MiB", figure("raftcache", after), figure("at first", before), "<= 1.3x")


def many_keys(bench: Bench) -> Iterator[dict[str, Any]]:
    """One fill of each cluster, whatever --fills says."""
    _note_method(bench)
    counts = (100 * bench.options.keys, 10 * bench.options.keys)
    needed_bytes = sum(counts) * MEMORY_A_KEY_BYTES
    if machine.memory_bytes("MemAvailable") < needed_bytes:
        raise machine.LeftOut(f"{counts[0]:,} keys need {needed_bytes / 2**30:.0f} GiB of free memory")
    names = ("raftcache", f"{counts[1]:,} keys")
    clusters = [bench.raftcache(settings=NO_EVICTION) for _ in counts]
    idle = settled_bytes(*clusters)
    for cluster, keys in zip(clusters, counts, strict=True):
        write_keys(cluster.resp_ports(), KEY_OF_16_BYTES, keys, 64)
        cluster.filled_keys = keys
    grown = zip(names, idle, settled_bytes(*clusters), counts, strict=True)
    sides = (figure(name, [(after - before) / keys]) for name, before, after, keys in grown)
    yield line(f"memory a key, {counts[0]:,} keys, one fill", "B", *sides, "<= 1.3x")
    for op in ("get", "set"):
        load = {"via": "resp-cluster", "op": op, "callers": 51 * 16, "connections": 51}
        runs = bench.alternate(*((cluster, {**load, "keys": cluster.filled_keys}) for cluster in clusters))
        work = f"RESP {op.upper()}, 16 in flight, {counts[0]:,} keys"
        # 1.3 times the time an operation.
        yield line(work, "op/s", *map(rate, names, runs), ">= 0.77x")
