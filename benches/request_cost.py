"""Instructions and allocations of a Redis command in three nodes together, from socket to socket, counted by callgrind.

The instructions leave out openraft's own functions.

A leader sends more messages when a batch is slow, as it is on a busy machine. So every batch here outlasts those timers: both
followers confirm each batch of reads at the leader, and get each entry and its commit index in an append of their own.

`make bench-instructions` runs it with --check. If that fails, it prints the counts in the form of EXPECTED.
"""

import argparse
import json
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from local_cluster import LocalCluster, Node, running_as

KEYS = 256
ROW_BATCHES = 64
IDLE_S = 4
# Above HEDGE_AFTER of crates/raft/src/replica/confirm.rs, and SHARD_LAG_US of crates/raft/src/spare.rs.
HEDGE_S = 0.006
COMMIT_LAG_S = 0.03
VALUE = b"v" * 64
READY_S = 180
# Timers are rare and no request counts as slow, so that the count does not depend on the machine's speed.
SETTINGS: dict[str, object] = {
    "cluster.shards": 1, "raft.heartbeat": "1s", "raft.election_min": "5s", "raft.election_max": "8s",
    "raft.queue_delay_target": "1m", "admission.delay_target": "1m", "slowlog.threshold": "1m", "memory.verify_every": "0ms",
    "cluster.spread_by_load": "false",
    # The first command waits for valgrind to translate its code.
    "clients.deadline_default": "1m", "peer.keepalive_timeout": "1m",
}
# In the dev profile, openraft's checks of its own state cost more than all the rest of a write.
UNCOUNTED = re.compile(r"<?(openraft|validit)::")
# The work of this periodic task is a profile's clock. Wall time is none: vgdb is late, and a starved node skips ticks.
CLOCK_TASK = "raftcache_node::memory_guard::"
OWN_COUNTS = re.compile(r"^[-+*\d]+ (\d+)$", re.MULTILINE)
ALLOCATIONS = re.compile(r"^cfn=mi_(?:malloc|zalloc|realloc)_aligned\ncalls=(\d+)", re.MULTILINE)


class Cost(NamedTuple):
    """Of one command, or of the timers for each instruction of CLOCK_TASK."""

    instructions: float
    allocations: float


class Load(NamedTuple):
    connections: int
    depth: int
    at_leader: bool


LOADS = {
    "pipelined": Load(1, 32, at_leader=True),
    "unpipelined": Load(32, 1, at_leader=True),
    "forwarded": Load(32, 1, at_leader=False),
    "alone": Load(1, 1, at_leader=True),
    "alone and forwarded": Load(1, 1, at_leader=False),
}
# Rust 1.95 on x86-64, the server of the tests, built with CARGO_INCREMENTAL=0.
EXPECTED = {
    ("SET", "pipelined"): Cost(53_000, 9.4),
    ("GET", "pipelined"): Cost(14_600, 2.8),
    ("SET", "unpipelined"): Cost(88_700, 18.2),
    ("GET", "unpipelined"): Cost(51_500, 14.8),
    ("SET", "forwarded"): Cost(93_800, 17.2),
    ("GET", "forwarded"): Cost(49_000, 13.0),
}
# Either way, so that a gain is recorded too.
INSTRUCTIONS_TOLERANCE = 0.12
ALLOCATIONS_TOLERANCE = 0.5
ALLOCATIONS_SHARE = 0.06


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class CountedCluster(LocalCluster):
    def program(self, node: Node) -> list[str | Path]:
        flags = ["--quiet", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no"]
        return ["valgrind", *flags, f"--callgrind-out-file={node.data}-dump", self.binary]

    def preferred_leader(self) -> Node:
        """Waits until it leads. Another winner of the first election would hand over during the count."""
        (shard,) = json.loads(self.nodes[0].request("/status"))["table"]["shards"]
        node: Node = self.nodes[shard["replicas"][0]["node"] - 1]
        self.wait("the preferred leader", lambda: any(node.metrics("shard_leader").values()), READY_S)
        return node

    def control(self, *command: str) -> None:
        calls = [subprocess.Popen(["vgdb", f"--pid={node.pid}", *command], stderr=subprocess.DEVNULL) for node in self.processes]
        if any(call.wait(READY_S) for call in calls):
            raise RuntimeError(f"vgdb failed to send {command}")

    def dump_counts(self) -> str:
        """The profiles of all nodes since the last `zero`."""
        self.control("dump")
        profiles = ""
        for node in self.nodes:
            (file,) = node.data.parent.glob(f"{node.data.name}-dump.*")
            profiles += file.read_text()
            file.unlink()
        return profiles


@contextmanager
def stopped(nodes: list[Node]) -> Iterator[None]:
    pids = [node.process.pid for node in nodes if node.process]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    for pid in pids:
        # The signal takes effect only when the process gets a CPU.
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def is_runnable(node: Node) -> bool:
    assert node.process
    try:
        return any(") R " in (thread / "stat").read_text() for thread in Path(f"/proc/{node.process.pid}/task").iterdir())
    except (FileNotFoundError, ProcessLookupError):
        # A thread has just ended.
        return True


def outlast_timers(nodes: list[Node], seconds: float) -> None:
    """The nodes finish their work, and then that of the timers which it has set."""
    deadline = time.monotonic() + READY_S
    for pause in (0, seconds):
        time.sleep(pause)
        for node in nodes:
            while is_runnable(node):
                if time.monotonic() > deadline:
                    raise TimeoutError(f"node {node.number} never becomes idle")
                time.sleep(0.001)


def run_on_all_keys(cluster: CountedCluster, node: Node, connections: list[socket.socket], name: str, load: Load) -> None:
    depth = load.depth
    late = [other for other in cluster.nodes if other is not node] if name == "GET" and load.at_leader else []
    arguments, reply = ([VALUE], b"+OK\r\n") if name == "SET" else ([], b"$64\r\n%s\r\n" % VALUE)
    keys = (b"key-%012d" % number for number in range(KEYS))
    for _ in range(KEYS // len(connections) // depth):
        with stopped(late):
            # The node finds all commands at once, so the size of a batch does not depend on the scheduler.
            with stopped([node]):
                for connection in connections:
                    connection.sendall(b"".join(encode(name.encode(), next(keys), *arguments) for _ in range(depth)))
            if late:
                outlast_timers([node], HEDGE_S)
        for connection in connections:
            with connection.makefile("rb") as replies:
                if (received := replies.read(len(reply) * depth)) != reply * depth:
                    raise RuntimeError(f"{name} was answered with {received!r}")
        outlast_timers(cluster.nodes, COMMIT_LAG_S if name == "SET" else 0)


def by_function(profile: str) -> Counter[str]:
    """Each function's own instructions. callgrind_annotate misreads calls that span dumps."""
    own: Counter[str] = Counter()
    for function in re.sub(r"\ncalls=.*\n.*", "", profile).split("\nfn=")[1:]:
        own[function.partition("\n")[0]] += sum(map(int, OWN_COUNTS.findall(function)))
    return own


def cost_of(profile: str, units: float) -> Cost:
    instructions = sum(count for name, count in by_function(profile).items() if not UNCOUNTED.match(name))
    return Cost(instructions / units, sum(map(int, ALLOCATIONS.findall(profile))) / units)


def clock_of(profile: str) -> int:
    count = sum(count for name, count in by_function(profile).items() if CLOCK_TASK in name)
    if not count:
        raise RuntimeError(f"the profile has no function of {CLOCK_TASK}")
    return count


def idle_cost(cluster: CountedCluster) -> Cost:
    """The nodes' timers, which add more to a command on a slower machine."""
    cluster.control("zero")
    time.sleep(IDLE_S)
    profile = cluster.dump_counts()
    return cost_of(profile, clock_of(profile))


def measure(cluster: CountedCluster, node: Node, name: str, load: Load) -> tuple[str, int]:
    """A profile, and the number of its commands."""
    with ExitStack() as stack:
        address = ("127.0.0.1", node.port["resp"])
        connections = [stack.enter_context(socket.create_connection(address, READY_S)) for _ in range(load.connections)]
        # First uses cost more.
        run_on_all_keys(cluster, node, connections, name, load)
        commands = 0
        cluster.control("zero")
        while commands < ROW_BATCHES * load.connections * load.depth:
            run_on_all_keys(cluster, node, connections, name, load)
            commands += KEYS
        return cluster.dump_counts(), commands


def per_command(profile: str, commands: int, idle: Cost) -> tuple[Cost, str]:
    """The cost of one command without the timers, and its flat profile with them."""
    clock = clock_of(profile) / commands
    cost = Cost(*(total - timers * clock for total, timers in zip(cost_of(profile, commands), idle, strict=True)))
    return cost, "".join(f"{count / commands:7.0f} {function}\n" for function, count in by_function(profile).most_common())


def is_near(cost: Cost, expected: Cost) -> bool:
    return (
        abs(cost.instructions - expected.instructions) <= INSTRUCTIONS_TOLERANCE * expected.instructions
        and abs(cost.allocations - expected.allocations) <= ALLOCATIONS_TOLERANCE + ALLOCATIONS_SHARE * expected.allocations
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("profiles", nargs="?", type=Path, help="a directory that receives a flat profile of each row")
    parser.add_argument("--check", action="store_true", help="fail if a command is off its expected cost")
    options = parser.parse_args()
    rows = list(EXPECTED) if options.check else [(name, load) for load in LOADS for name in ("SET", "GET")]
    costs = {}
    with running_as(CountedCluster, options.binary, SETTINGS, READY_S) as cluster:
        leader = cluster.preferred_leader()
        by_role, terms = {node is leader: node for node in cluster.nodes}, leader.metrics("shard_term")
        cluster.control("instrumentation", "on")
        counted = {(name, load): measure(cluster, by_role[LOADS[load].at_leader], name, LOADS[load]) for name, load in rows}
        # Last, when valgrind has translated the code of all timers.
        idle = idle_cost(cluster)
        for name, load in rows:
            cost, profile = per_command(*counted[name, load], idle)
            costs[name, load] = cost
            print(f"{name}, {load + ':':20} {cost.instructions:7.0f} instructions, {cost.allocations:6.2f} allocations", flush=True)
            if options.profiles:
                options.profiles.mkdir(parents=True, exist_ok=True)
                (options.profiles / f"{name}-{load}").write_text(profile)
        if leader.metrics("shard_term") != terms:
            sys.exit("an election has disturbed the count")
    if options.check and platform.machine() != "x86_64":
        print("not compared: the expected costs are those of x86-64")
    elif options.check and (off := [row for row in rows if not is_near(costs[row], EXPECTED[row])]):
        for (name, load), cost in costs.items():
            print(f'    ("{name}", "{load}"): Cost({round(cost.instructions, -2):_.0f}, {cost.allocations:.1f}),')
        sys.exit(f"off the costs that {__file__} expects: {off}")


if __name__ == "__main__":
    main()
