"""Closed loops by the peer's own load generator: valkey-benchmark, or else redis-benchmark."""

import csv
import re
import subprocess
from dataclasses import dataclass
from typing import Any

from . import machine
from .clusters import Cluster
from .fill import SLOTS
from .protocols import resp

CLIENTS = 50
# By default it has a thread for each leading node, which would give the sides different loads.
CLUSTER_THREADS = 3
# Random writes for each key. They leave about one key in 500 unwritten.
FILL_WRITES = 10
MISSED_SHARE_MAX = 0.01
RUN_TIMEOUT_S = 600
ATTEMPTS_MAX = 3
SET, GET = ("-t", "set"), ("-t", "get")


@dataclass(frozen=True)
class Load:
    # Commands that ";" separates count as one operation.
    command: tuple[str, ...]
    clients: int = CLIENTS
    depth: int = 1
    # For the generator. They override its other flags.
    flags: tuple[str, ...] = ()
    # Ends a run after this many commands, instead of after a time.
    count: int | None = None


def _counters(cluster: Cluster, name: str) -> tuple[float, int, int]:
    """CPU seconds of all processes; calls of a command and misses at those that serve clients."""
    stats = "".join(resp(port, f"INFO {part}") for port in cluster.resp_ports() for part in ("stats", "commandstats"))
    calls, misses = (
        sum(map(int, re.findall(rf"^{field}(\d+)", stats, re.MULTILINE)))
        for field in (f"cmdstat_{name}:calls=", "keyspace_misses:")
    )
    return sum(map(machine.cpu_s, cluster.pids())), calls, misses


class PeerGenerator:
    """Plain clients all connect to the cluster's `entry` node."""

    def __init__(self, keys: int, seconds: int, *, is_plain: bool) -> None:
        self.program, self.seconds = machine.peer_program("benchmark"), seconds
        # With --cluster, each pipeline gets the hash tag of a random slot. A large -r would make nearly all reads miss.
        keys_a_slot = max(1, keys // SLOTS)
        self.flags = f"-r {keys}" if is_plain else f"--cluster --threads {CLUSTER_THREADS} -r {keys_a_slot}"
        self.keys, self.fill_depth = (keys, 64) if is_plain else (SLOTS * keys_a_slot, keys_a_slot)
        usage = subprocess.run([self.program, "--help"], capture_output=True, text=True, check=False).stdout
        self.has_duration, self.has_sequences = "--duration" in usage, "';'" in usage

    def describe(self) -> str:
        return f"load by {self.program} {self.flags}"

    def _rate(self, cluster: Cluster, load: Load, *length: object) -> float:
        command = [self.program, "-h", "127.0.0.1", "-p", cluster.resp_ports()[cluster.entry], *self.flags.split()]
        command += ["--csv", "-c", load.clients, "-P", load.depth, "-d", 64, *length, *load.flags, *load.command]
        for _ in range(ATTEMPTS_MAX):
            done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False)
            # The generator counts a redirection as an operation, so a run during which a leader moved is void.
            if "MOVED" not in done.stderr:
                break
        if done.returncode or '"rps"' not in done.stdout or "Error" in done.stderr:
            raise RuntimeError(f"{self.program} against {cluster.name}: {done.stderr or done.stdout}")
        return float(list(csv.reader(done.stdout.strip().splitlines()))[-1][1])

    def fill(self, clusters: set[Cluster]) -> None:
        for cluster in clusters:
            self._rate(cluster, Load(SET, depth=self.fill_depth), "-n", FILL_WRITES * self.keys)

    def run(self, cluster: Cluster, load: Load) -> dict[str, Any]:
        """A report with the fields of `raftcache bench --json`. An error reply raises RuntimeError."""
        length = ("--duration", self.seconds)
        if load.count:
            length = ("-n", load.count)
        elif not self.has_duration:
            length = ("-n", int(self.seconds * self._rate(cluster, load, "-n", 400 * load.clients * load.depth)))
        name = next(word for word in load.command if word != "-t")
        before = _counters(cluster, name)
        per_second = self._rate(cluster, load, *length) / (1 + load.command.count(";"))
        cpu_s, commands, misses = (now - then for now, then in zip(_counters(cluster, name), before, strict=True))
        return {
            "operations_per_second": per_second,
            "cpu_us_per_operation": cpu_s * 1e6 / commands if commands else None,
            "missed": misses if load.command == GET and misses > MISSED_SHARE_MAX * commands else 0,
            "errors": 0,
            "unsent": 0,
            "error_example": None,
        }
