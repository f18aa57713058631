"""Instructions and allocations of a Redis command in three nodes together, from socket to socket, counted by callgrind.

The instructions leave out openraft's own functions.
`make bench-instructions` runs it with --check. If that fails, it prints the counts in the form of EXPECTED.
"""

import argparse
import platform
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from local_cluster import LocalCluster, Node, running_as

KEYS = 256
# A row takes at least this long, and this many commands.
ROW_S = 2
ROW_COMMANDS = 4 * KEYS
IDLE_S = 4
VALUE = b"v" * 64
READY_S = 180
# Timers are rare and no request counts as slow, so that the count does not depend on the machine's speed.
SETTINGS: dict[str, object] = {
    "cluster.shards": 1, "raft.heartbeat": "1s", "raft.election_min": "5s", "raft.election_max": "8s",
    "raft.queue_delay_target": "1m", "admission.delay_target": "1m", "slowlog.threshold": "1m", "memory.verify_every": "0ms",
}
# In the dev profile, openraft's checks of its own state cost more than all the rest of a write.
UNCOUNTED = re.compile(r"<?(openraft|validit)::")
OWN_COUNTS = re.compile(r"^[-+*\d]+ (\d+)$", re.MULTILINE)
ALLOCATIONS = re.compile(r"^cfn=mi_(?:malloc|zalloc|realloc)_aligned\ncalls=(\d+)", re.MULTILINE)


class Cost(NamedTuple):
    """Of one command, or of one idle second."""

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
# The mean of two runs: on a slow machine, the counts of one binary differ by up to 17 %.
EXPECTED = {
    ("SET", "pipelined"): Cost(45_900, 5.9),
    ("GET", "pipelined"): Cost(10_900, 1.4),
    ("SET", "unpipelined"): Cost(79_900, 14.2),
    ("GET", "unpipelined"): Cost(41_700, 10.8),
    ("SET", "forwarded"): Cost(90_300, 14.8),
    ("GET", "forwarded"): Cost(42_600, 10.5),
}
INSTRUCTIONS_TOLERANCE = 0.12
ALLOCATIONS_TOLERANCE = 0.5
# The slower follower gets fewer appends on a faster machine.
ALLOCATIONS_SHARE = 0.06
# A gain of this many tolerances fails too, so that it is recorded. A fast machine alone counts almost one less.
GAIN_TOLERANCES = 2


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


class CountedCluster(LocalCluster):
    def program(self, node: Node) -> list[str | Path]:
        flags = ["--quiet", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no"]
        return ["valgrind", *flags, f"--callgrind-out-file={node.data}-dump", self.binary]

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


def run_on_all_keys(node: Node, connections: list[socket.socket], name: str, depth: int) -> None:
    assert node.process
    arguments, reply = ([VALUE], b"+OK\r\n") if name == "SET" else ([], b"$64\r\n%s\r\n" % VALUE)
    keys = (b"key-%012d" % number for number in range(KEYS))
    for _ in range(KEYS // len(connections) // depth):
        # The node finds all commands at once, so the size of a batch does not depend on the scheduler.
        node.process.send_signal(signal.SIGSTOP)
        for connection in connections:
            connection.sendall(b"".join(encode(name.encode(), next(keys), *arguments) for _ in range(depth)))
        node.process.send_signal(signal.SIGCONT)
        for connection in connections:
            with connection.makefile("rb") as replies:
                if (received := replies.read(len(reply) * depth)) != reply * depth:
                    raise RuntimeError(f"{name} was answered with {received!r}")


def by_function(profile: str) -> Counter[str]:
    """Each function's own instructions. callgrind_annotate misreads calls that span dumps."""
    own: Counter[str] = Counter()
    for function in re.sub(r"\ncalls=.*\n.*", "", profile).split("\nfn=")[1:]:
        own[function.partition("\n")[0]] += sum(map(int, OWN_COUNTS.findall(function)))
    return own


def cost_of(profile: str, units: float) -> Cost:
    instructions = sum(count for name, count in by_function(profile).items() if not UNCOUNTED.match(name))
    return Cost(instructions / units, sum(map(int, ALLOCATIONS.findall(profile))) / units)


def idle_cost(cluster: CountedCluster) -> Cost:
    """The nodes' timers, which add more to a command on a slower machine."""
    # Valgrind first translates their code.
    time.sleep(ROW_S)
    started = time.monotonic()
    cluster.control("zero")
    time.sleep(IDLE_S)
    seconds = time.monotonic() - started
    return cost_of(cluster.dump_counts(), seconds)


def measure(cluster: CountedCluster, node: Node, name: str, load: Load, idle: Cost) -> tuple[Cost, str]:
    """The cost of one command, and its flat profile."""
    with ExitStack() as stack:
        address = ("127.0.0.1", node.port["resp"])
        connections = [stack.enter_context(socket.create_connection(address, READY_S)) for _ in range(load.connections)]
        # First uses cost more.
        run_on_all_keys(node, connections, name, load.depth)
        started, commands = time.monotonic(), 0
        cluster.control("zero")
        while (seconds := time.monotonic() - started) < ROW_S or commands < ROW_COMMANDS:
            run_on_all_keys(node, connections, name, load.depth)
            commands += KEYS
        profile = cluster.dump_counts()
    cost = Cost(*(total - timers * seconds / commands for total, timers in zip(cost_of(profile, commands), idle, strict=True)))
    return cost, "".join(f"{count / commands:7.0f} {function}\n" for function, count in by_function(profile).most_common())


def is_near(cost: Cost, expected: Cost) -> bool:
    tolerances = Cost(INSTRUCTIONS_TOLERANCE * expected.instructions, ALLOCATIONS_TOLERANCE + ALLOCATIONS_SHARE * expected.allocations)
    return all(-GAIN_TOLERANCES <= (found - wanted) / unit <= 1 for found, wanted, unit in zip(cost, expected, tolerances, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("profiles", nargs="?", type=Path, help="a directory that receives a flat profile of each row")
    parser.add_argument("--check", action="store_true", help="fail if a command is off its expected cost")
    options = parser.parse_args()
    rows = list(EXPECTED) if options.check else [(name, load) for load in LOADS for name in ("SET", "GET")]
    costs = {}
    with running_as(CountedCluster, options.binary, SETTINGS, READY_S) as cluster:
        by_role = {any(node.metrics("shard_leader").values()): node for node in cluster.nodes}
        cluster.control("instrumentation", "on")
        idle = idle_cost(cluster)
        for name, load in rows:
            cost, profile = measure(cluster, by_role[LOADS[load].at_leader], name, LOADS[load], idle)
            costs[name, load] = cost
            print(f"{name}, {load + ':':20} {cost.instructions:7.0f} instructions, {cost.allocations:6.2f} allocations", flush=True)
            if options.profiles:
                options.profiles.mkdir(parents=True, exist_ok=True)
                (options.profiles / f"{name}-{load}").write_text(profile)
    if options.check and platform.machine() != "x86_64":
        print("not compared: the expected costs are those of x86-64")
    elif options.check and (off := [row for row in rows if not is_near(costs[row], EXPECTED[row])]):
        for (name, load), cost in costs.items():
            print(f'    ("{name}", "{load}"): Cost({round(cost.instructions, -2):_.0f}, {cost.allocations:.1f}),')
        sys.exit(f"off the costs that {__file__} expects: {off}")


if __name__ == "__main__":
    main()
