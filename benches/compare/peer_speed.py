"""Rates by the peer's own load generator, and latency at a fixed rate."""

import csv
import re
import subprocess
from collections.abc import Iterator
from typing import Any

from . import machine
from .bench import Bench
from .clusters import Cluster
from .figures import latency_ms, line, rate
from .protocols import resp

CLIENTS = 51
SLOTS = 16384
# Random writes for each key. They leave about one key in 500 unwritten.
FILL_WRITES = 10
MISSED_SHARE_MAX = 0.01
RUN_TIMEOUT_S = 600
FIXED_RATE = 5000
# By operation and depth, the target for each kind of reads.
TARGETS = {
    ("get", 1): {"quorum": ">= 0.9x", "lease": ">= 1.0x"},
    ("set", 1): {"quorum": ">= 0.8x"},
    ("get", 16): {"quorum": ">= 0.9x", "lease": ">= 1.1x"},
    ("set", 16): {"quorum": ">= 0.8x"},
}


def _counters(cluster: Cluster) -> tuple[float, int, int]:
    """CPU seconds of all processes; commands and misses of those that serve clients."""
    stats = "".join(resp(port, "INFO stats") for port in cluster.resp_ports())
    commands, misses = (
        sum(map(int, re.findall(rf"^{name}:(\d+)", stats, re.MULTILINE)))
        for name in ("total_commands_processed", "keyspace_misses")
    )
    return sum(map(machine.cpu_s, cluster.pids())), commands, misses


class PeerGenerator:
    """valkey-benchmark, or else redis-benchmark."""

    def __init__(self, keys: int, seconds: int) -> None:
        self.program = machine.peer_program("benchmark")
        # With --cluster, each pipeline gets the hash tag of a random slot. A large -r would make nearly all reads miss.
        self.keys_a_slot = max(1, keys // SLOTS)
        self.seconds = seconds
        usage = subprocess.run([self.program, "--help"], capture_output=True, text=True, check=False)
        self.has_duration = "--duration" in usage.stdout

    def _rate(self, cluster: Cluster, op: str, depth: int, *length: object) -> float:
        command = [self.program, "-h", "127.0.0.1", "-p", cluster.resp_ports()[0], "--cluster", "--csv"]
        command += ["-c", CLIENTS, "-P", depth, "-t", op, "-d", 64, "-r", self.keys_a_slot, *length]
        done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False)
        rates = [row[1] for row in csv.reader(done.stdout.splitlines()) if row[:1] == [op.upper()]]
        if done.returncode or not rates or "Error" in done.stderr:
            raise RuntimeError(f"{self.program} against {cluster.name}: {done.stderr or done.stdout}")
        return float(rates[0])

    def fill(self, cluster: Cluster) -> None:
        self._rate(cluster, "set", self.keys_a_slot, "-n", FILL_WRITES * SLOTS * self.keys_a_slot)

    def run(self, cluster: Cluster, op: str, depth: int) -> dict[str, Any]:
        """A report with the fields of `raftcache bench --json`. An error reply raises RuntimeError."""
        length = ("--duration", self.seconds)
        if not self.has_duration:
            length = ("-n", int(self.seconds * self._rate(cluster, op, depth, "-n", 20_000 * depth)))
        before = _counters(cluster)
        per_second = self._rate(cluster, op, depth, *length)
        cpu_s, commands, misses = (now - then for now, then in zip(_counters(cluster), before, strict=True))
        return {
            "operations_per_second": per_second,
            "cpu_us_per_operation": cpu_s * 1e6 / commands,
            "missed": misses if misses > MISSED_SHARE_MAX * commands else 0,
            "errors": 0,
            "unsent": 0,
            "error_example": None,
        }


def throughput(bench: Bench) -> Iterator[dict[str, Any]]:
    generator = PeerGenerator(bench.options.keys, bench.options.seconds)
    bench.systems.add(f"load by {generator.program} --cluster -r {generator.keys_a_slot}, with its own threads")
    ours = {reads: bench.raftcache(reads=reads) for reads in ("quorum", "lease")}
    pairs = {reads: (cluster, bench.redis(cluster)) for reads, cluster in ours.items()}
    for cluster in {cluster for pair in pairs.values() for cluster in pair}:
        generator.fill(cluster)
    for (op, depth), targets in TARGETS.items():
        clusters = list(dict.fromkeys(cluster for reads in targets for cluster in pairs[reads]))
        runs = bench.alternate(*((cluster, op, depth) for cluster in clusters), run=generator.run)
        found = {cluster: rate(cluster.name, its) for cluster, its in zip(clusters, runs, strict=True)}
        for reads, target in targets.items():
            work = f"{op.upper()}, {CLIENTS} clients, {depth} in flight" + (f", {reads}" if op == "get" else "")
            yield line(work, "op/s", *(found[cluster] for cluster in pairs[reads]), target)


def latency(bench: Bench) -> Iterator[dict[str, Any]]:
    bench.systems.add("load by raftcache bench, in an open loop")
    ours = bench.raftcache()
    peer = bench.redis(ours)
    for op, target in (("get", "<= 1.5x"), ("set", "<= 3x")):
        load = {"via": "resp-cluster", "op": op, "callers": CLIENTS, "connections": CLIENTS, "rate": FIXED_RATE}
        our_runs, peer_runs = bench.alternate((ours, load), (peer, load))
        work = f"{op.upper()} at {FIXED_RATE:,} op/s, p99"
        yield line(work, "ms", latency_ms(ours.name, our_runs), latency_ms(peer.name, peer_runs), target)
