"""Measures a restart, a replacement and a backup with some keys, and with ten times as many.

The CPU time of a restart is that of the new process. The others add up all nodes and the command.
The exit code is 1 if a step fails. A missed target is only reported.
"""

import argparse
import resource
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from . import machine
from .clusters import Raftcache, addresses
from .fill import write_keys
from .protocols import http

FACTOR = 10
RATIO_MAX = 12
KEY_PATTERN = b"key:%012d"
VALUE_BYTES = 32
IN_FLIGHT = 12288
# The node that restarts, and that is replaced.
NODE = 2
STEP_TIMEOUT_S = 900
# Rare, because each answer costs the nodes CPU time.
POLL_S = 0.25
# A cluster that uses less of one core has ended its snapshots.
QUIET_CORES = 0.3


@dataclass
class Cost:
    cpu_s: float
    wall_s: float


def wait(cluster: Raftcache, what: str, condition: Callable[[], bool]) -> None:
    deadline, problem = time.monotonic() + STEP_TIMEOUT_S, ""
    while time.monotonic() < deadline and all(process.poll() is None for process in cluster.processes.values()):
        try:
            if condition():
                return
        except OSError as error:
            problem = str(error)
        time.sleep(POLL_S)
    logs = "\n".join(log.read_text()[-600:] for log in sorted(cluster.directory.glob("*.log")))
    raise RuntimeError(f"waited in vain until {what}; {problem}; the logs end with:\n{logs}")


def total(cluster: Raftcache, node: int, metric: str) -> float:
    return float(sum(cluster.metric(node, metric).values()))


def serves(cluster: Raftcache, node: int, keys: int) -> bool:
    """Whether the node is ready, has all keys, and votes in every shard."""
    http(cluster.ports["http"][node], "/ready")
    return total(cluster, node, "raftcache_shard_keys") == keys and total(cluster, node, "raftcache_shard_voter") == cluster.shards


def cpu_s(cluster: Raftcache) -> float:
    """Of the running nodes, and of the child processes that have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return float(sum(map(machine.cpu_s, cluster.pids()))) + ended.ru_utime + ended.ru_stime


def settle(cluster: Raftcache, keys: int) -> None:
    def is_quiet() -> bool:
        before = cpu_s(cluster)
        time.sleep(1)
        return cpu_s(cluster) - before < QUIET_CORES

    wait(cluster, "all nodes have all keys", lambda: all(serves(cluster, node, keys) for node in range(cluster.size)))
    wait(cluster, "the cluster is quiet", is_quiet)


def restart(cluster: Raftcache, keys: int) -> Cost:
    cluster.stop(NODE, signal.SIGTERM)
    began = time.monotonic()
    cluster.start(NODE)
    wait(cluster, "the node has restarted", lambda: serves(cluster, NODE, keys))
    return Cost(machine.cpu_s(cluster.processes[NODE].pid), time.monotonic() - began)


def replacement(cluster: Raftcache, keys: int) -> Cost:
    cluster.stop(NODE, signal.SIGTERM)
    del cluster.processes[NODE]
    shutil.rmtree(cluster.directory / f"data{NODE}")
    before, began = cpu_s(cluster), time.monotonic()
    cluster.start(NODE)
    wait(cluster, "the node is replaced", lambda: serves(cluster, NODE, keys))
    wall_s = time.monotonic() - began
    # The new replicas may still write snapshots.
    settle(cluster, keys)
    return Cost(cpu_s(cluster) - before, wall_s)


def run_backup_command(cluster: Raftcache, verb: str, directory: Path, keys: int) -> Cost:
    before, began = cpu_s(cluster), time.monotonic()
    summary = machine.output(cluster.binary, "backup", verb, directory, "--addr", addresses(cluster.ports["grpc"]))
    if f"{keys} keys" not in summary:
        raise RuntimeError(f"backup {verb} of {keys} keys: {summary}")
    return Cost(cpu_s(cluster) - before, time.monotonic() - began)


def measure(options: argparse.Namespace, keys: int) -> Iterator[tuple[str, Cost]]:
    def new_cluster() -> Raftcache:
        return Raftcache(options.data_dir, options.binary, durability="wal", shards=options.shards, settings=options.set)

    with new_cluster() as cluster:
        before, began = cpu_s(cluster), time.monotonic()
        write_keys(cluster.resp_ports(), KEY_PATTERN, keys, VALUE_BYTES, in_flight=IN_FLIGHT)
        yield "fill", Cost(cpu_s(cluster) - before, time.monotonic() - began)
        settle(cluster, keys)
        # Replay costs more than a snapshot, so its share explains a part of the ratio.
        snapshots_mib = total(cluster, NODE, "raftcache_storage_snapshot_bytes") / 2**20
        print(f"{keys:,} keys: {snapshots_mib:.0f} MiB are in snapshots, and the rest is replayed", file=sys.stderr)
        yield "restart", restart(cluster, keys)
        settle(cluster, keys)
        yield "replacement", replacement(cluster, keys)
        # Last, because it leaves newer snapshots.
        backup = cluster.directory / "backup"
        yield "backup", run_backup_command(cluster, "create", backup, keys)
        if options.restore:
            for node in list(cluster.processes):
                cluster.stop(node, signal.SIGKILL)
            with new_cluster() as empty:
                yield "restore", run_backup_command(empty, "restore", backup, keys)


def table(keys: int, small: dict[str, Cost], large: dict[str, Cost]) -> Iterator[str]:
    sizes = [f"{keys:,} keys", f"{FACTOR * keys:,} keys", "ratio"]
    yield "| " + " | ".join(["step", *(f"{kind}, {size}" for kind in ("CPU s", "wall s") for size in sizes), f"at most {RATIO_MAX}"]) + " |"
    yield "| --- |" + " ---: |" * 6 + " --- |"
    for step, more in large.items():
        less = small[step]
        ratio = more.cpu_s / less.cpu_s
        figures = (less.cpu_s, more.cpu_s, ratio, less.wall_s, more.wall_s, more.wall_s / less.wall_s)
        verdict = "-" if step == "fill" else "yes" if ratio <= RATIO_MAX else "no"
        yield "| " + " | ".join([step, *(f"{figure:.2f}" for figure in figures), verdict]) + " |"


def path(text: str) -> Path:
    return Path(text).absolute()


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-growth", description=__doc__)
    add = parser.add_argument
    add("--binary", type=path, default=machine.ROOT / "target/release/raftcache", help="the server")
    add("--keys", type=int, default=1_000_000, help="of the smaller cluster (1000000); the larger needs 6 GiB of memory")
    add("--shards", type=int, default=6, help="of each cluster (6)")
    add("--restore", action="store_true", help="also restore each backup, which takes longer than the fill")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every node; may be repeated")
    add("--data-dir", type=path, default=machine.ROOT / "target", help="a directory on the disk to measure (target)")
    options = parser.parse_args()
    if min(options.keys, options.shards) < 1:
        parser.error("--keys and --shards must be positive")
    return options


def main() -> None:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    options.data_dir.mkdir(parents=True, exist_ok=True)
    small: dict[str, Cost] = {}
    large: dict[str, Cost] = {}
    for keys, costs in ((options.keys, small), (FACTOR * options.keys, large)):
        for step, cost in measure(options, keys):
            costs[step] = cost
            print(f"{keys:,} keys: {step}: {cost.cpu_s:.2f} s of CPU in {cost.wall_s:.1f} s", file=sys.stderr)
    print(f"{machine.describe()}; three nodes, durability wal, shards: {options.shards}, values of {VALUE_BYTES} bytes\n")
    print("\n".join(table(options.keys, small, large)))


if __name__ == "__main__":
    main()
