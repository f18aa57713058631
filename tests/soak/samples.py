"""Measures the nodes, and writes each sample to a TSV file at once. Needs Linux's /proc."""

import csv
import os
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import TextIO

from benches.local_cluster import Node
from tests.soak.levels import Series

MIB = 1 << 20
# By column, the metric and its divisor.
METRICS = {
    "cache_mib": ("shard_bytes", MIB),
    "memory_log_mib": ("shard_log_bytes", MIB),
    "evictions": ("cache_evictions_total", 1),
    "expirations": ("cache_expirations_total", 1),
    "coordinated": ("coordinated_operations_total", 1),
    "gathered": ("cluster_slots_gathered", 1),
    "leaders": ("shard_leader", 1),
}
COLUMNS = ("seconds", "node", "memory_mib", "files", "threads", "disk_mib", "disk_log_mib", "rewrite_mib", "cpu_s", *METRICS)


def metric_sums(node: Node) -> dict[str, float]:
    """Each metric without its prefix, summed over its labels."""
    sums: dict[str, float] = defaultdict(float)
    for line in node.request("/metrics").decode().splitlines():
        if line.startswith("raftcache_"):
            series, value = line.removeprefix("raftcache_").rsplit(" ", 1)
            sums[series.partition("{")[0]] += float(value)
    return dict(sums)


def size_mib(files: Iterable[Path]) -> float:
    total = 0
    for file in files:
        with suppress(FileNotFoundError):
            total += file.stat().st_blocks * 512
    return total / MIB


def resources(pid: int, data: Path) -> dict[str, float]:
    process = Path(f"/proc/{pid}")
    status = {name: values for name, *values in map(str.split, (process / "status").read_text().splitlines())}
    user_ticks, system_ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    files = [Path(directory, name) for directory, _, names in os.walk(data) for name in names]
    return {
        # Without the pages of the binary, which the kernel loads and drops as it likes.
        "memory_mib": (int(status["RssAnon:"][0]) + int(status["VmSwap:"][0])) / 1024,
        "files": len(list((process / "fd").iterdir())),
        "threads": int(status["Threads:"][0]),
        "disk_mib": size_mib(file for file in files if file.suffix != ".rewrite"),
        "disk_log_mib": size_mib(file for file in files if file.suffix == ".raftlog"),
        "rewrite_mib": size_mib(file for file in files if file.suffix == ".rewrite"),
        "cpu_s": (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK"),
    }


class Samples:
    def __init__(self, file: TextIO) -> None:
        self.rows: list[dict[str, float]] = []
        self.writer = csv.DictWriter(file, COLUMNS, delimiter="\t", lineterminator="\n")
        self.writer.writeheader()

    def take(self, node: Node, at_s: float) -> None:
        """Columns stay empty if the node is down, starting or too slow."""
        row = {"seconds": at_s, "node": node.number}
        if node.process:
            with suppress(OSError, HTTPException, KeyError):
                row |= resources(node.process.pid, node.data)
                sums = metric_sums(node)
                row |= {column: sums[name] / divisor for column, (name, divisor) in METRICS.items() if name in sums}
        self.rows.append(row)
        self.writer.writerow({column: f"{value:.1f}".removesuffix(".0") for column, value in row.items()})

    def series(self, node: Node, column: str) -> Series:
        return [(row["seconds"], row[column]) for row in self.rows if row["node"] == node.number and column in row]
