"""Latency and failover beside etcd. raftcache places its leaders itself."""

from functools import partial
from typing import Any

from ..bench import Bench
from ..clusters import Cluster
from ..failover import kill_leader_ms
from .recorder import Recorder
from .results import Row

# More would take etcd longer to fill than to measure.
KEYS_MAX = 5000
FIXED_RATE = 1000
PERCENTILES = ("p50", "p99")


def _run(bench: Bench, cluster: Cluster, load: dict[str, object]) -> dict[str, Any]:
    keys = min(KEYS_MAX, bench.options.keys)
    bench.fill(cluster, keys)
    report: dict[str, Any] = bench.run(cluster, load | {"keys": keys, "warmup": "300ms"})
    if problems := {name: report[name] for name in ("errors", "unsent", "missed", "error_example") if report[name]}:
        raise RuntimeError(f"{cluster.name}: {problems}")
    return report


def _clusters(bench: Bench) -> dict[str, Cluster]:
    ours = bench.raftcache(shards=6, durability="wal")
    return {"raftcache, `wal`": ours, "etcd": bench.etcd(ours)}


def latency(recorder: Recorder) -> None:
    bench = recorder.bench
    memory = bench.raftcache()
    clusters = _clusters(bench) | {"raftcache, `memory`": memory, "Valkey Cluster": bench.redis(memory)}

    def measure(op: str) -> Row:
        load = {"via": "resp-cluster", "op": op, "callers": 50, "connections": 6, "rate": FIXED_RATE}
        load["duration"] = 2 * bench.options.seconds
        reports = bench.alternate(*((bench, cluster, load) for cluster in clusters.values()), run=_run)
        return {
            f"{name}: {percentile}": [run["latency_us"][percentile] / 1000 for run in runs]
            for name, runs in zip(clusters, reports, strict=True)
            for percentile in PERCENTILES
        }

    for title, op in (("write", "set"), ("read", "get")):
        recorder.record(title, partial(measure, op))


def failover(recorder: Recorder) -> None:
    clusters = _clusters(recorder.bench)
    for title, is_silent in (("is killed (`SIGKILL`)", False), ("is silent (`SIGSTOP`)", True)):
        recorder.compare(title, {column: partial(kill_leader_ms, cluster, "key", is_silent) for column, cluster in clusters.items()})
