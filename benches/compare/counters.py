"""The work that all nodes of a cluster do during a load, from /proc and /metrics."""

from typing import NamedTuple

from .clusters import Cluster, Raftcache, series
from .machine import cpu_s

# In the order of the last fields of `Costs`.
SUMMED = (
    "raftcache_wal_flush_seconds_count", "raftcache_peer_frames_total", "raftcache_peer_messages_total",
    "raftcache_client_operations_total",
)


class Costs(NamedTuple):
    """Other systems than raftcache have only the CPU time."""

    cpu_us: float
    # Of the shards' logs. An entry counts once, not for each replica.
    entries: float
    flushes: float
    frames: float
    messages: float
    # As the nodes count them: a pipeline has several.
    client_operations: float

    def per(self, operations: float) -> "Costs":
        return Costs(*(amount / operations for amount in self))


class Counters:
    """Counts from its creation. The CPU time leaves out that of its own requests for the metrics."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.applied, self.sums = self._read_metrics()
        self.cpu_s = self._read_cpu_s()

    def _read_cpu_s(self) -> float:
        return float(sum(map(cpu_s, self.cluster.pids())))

    def _read_metrics(self) -> tuple[dict[str, float], list[float]]:
        """The highest applied index of each shard, and the sum of each of SUMMED."""
        cluster = self.cluster
        pages = [cluster.metrics_page(node) for node in range(cluster.size)] if isinstance(cluster, Raftcache) else []
        applied = sorted(pair for page in pages for pair in series(page, "raftcache_shard_applied_index").items())
        return dict(applied), [sum(sum(series(page, name).values()) for page in pages) for name in SUMMED]

    def used(self) -> Costs:
        cpu_us = (self._read_cpu_s() - self.cpu_s) * 1e6
        applied, sums = self._read_metrics()
        entries = sum(index - self.applied.get(shard, 0) for shard, index in applied.items())
        return Costs(cpu_us, entries, *(now - then for now, then in zip(sums, self.sums, strict=True)))
