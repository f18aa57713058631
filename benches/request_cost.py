"""Instructions, misses of the instruction cache and allocations of a Redis command in three nodes together, counted by callgrind.

The instructions and the misses leave out openraft's own functions. During the count, the nodes' clocks advance only by fixed steps.
In real time, their timers would add the more, the slower the machine is.
`make bench-instructions` runs it with --check. If that fails, it prints the counts in the form of EXPECTED.
"""

import argparse
import json
import os
import platform
import re
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from local_cluster import LocalCluster, Node, output, running_as

KEYS = 256
# A checked row has 40 batches and steps: one cycle of the followers' pauses in crates/raft/src/replication/follower_pacing.rs.
ROW_COMMANDS = 5 * KEYS
STEP_NS = 5_000_000
# The least of so many counts stands: a rare timer, or work left from the row before, adds a tenth to the count that it falls into.
COUNTS = 3
# Linux's ids, up to CLOCK_BOOTTIME, and those that count a process's or thread's own time.
CLOCKS = range(8)
CPU_CLOCKS = (2, 3)
VALUE = b"v" * 64
READY_S = 180
# The cluster forms at valgrind's speed, without elections or refusals. The watchdog would take stopped clocks for a stall.
SETTINGS: dict[str, object] = {
    "cluster.shards": 1, "raft.heartbeat": "1s", "raft.election_min": "5s", "raft.election_max": "8s",
    "raft.queue_delay_target": "1m", "admission.delay_target": "1m", "slowlog.threshold": "1m", "memory.verify_every": "0ms",
    "runtime.watchdog_stall": "10m", "runtime.watchdog_abort": "0ms",
}
# In the dev profile, openraft's checks of its own state cost more than all the rest of a write.
UNCOUNTED = re.compile(r"<?(openraft|validit)::")
RUSTIX_CLOCK = re.compile(r"^(\w+) [bB] \w*rustix\w*13CLOCK_GETTIME", re.MULTILINE)
# Bytes, ways and bytes of a line. callgrind would otherwise simulate the caches of this machine.
CACHES = ["--I1=32768,8,64", "--D1=32768,8,64", "--LL=8388608,16,64"]
# After a position come the events Ir, Dr, Dw, I1mr and others. callgrind leaves out zeros at the end.
INSTRUCTIONS = re.compile(r"^[-+*\d]+ (\d+)", re.MULTILINE)
MISSES = re.compile(r"^[-+*\d]+ \d+ \d+ \d+ (\d+)", re.MULTILINE)
ALLOCATIONS = re.compile(r"^cfn=mi_w?(?:m|z|re)alloc(?:_small|_aligned)?\ncalls=(\d+)", re.MULTILINE)


class Cost(NamedTuple):
    """Of one command."""

    instructions: float
    misses: float
    allocations: float


class Command(NamedTuple):
    key_prefix: bytes
    arguments: tuple[bytes, ...]
    reply: bytes
    writes: bool


VALUE_REPLY = b"$64\r\n%s\r\n" % VALUE
COMMANDS = {
    "SET": Command(b"key", (VALUE,), b"+OK\r\n", writes=True),
    "GET": Command(b"key", (), VALUE_REPLY, writes=False),
    "HGET": Command(b"map", (b"field",), VALUE_REPLY, writes=False),
    # Only creates the hashes.
    "HSET": Command(b"map", (b"field", VALUE), b":1\r\n", writes=True),
}
COUNTED = ("SET", "GET", "HGET")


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
# Rust 1.100 on x86-64, the server of the tests, built incrementally.
EXPECTED = {
    ("SET", "pipelined"): Cost(41_500, 1015, 4.2),
    ("GET", "pipelined"): Cost(10_800, 218, 1.2),
    ("SET", "unpipelined"): Cost(76_000, 4354, 9.5),
    ("GET", "unpipelined"): Cost(34_000, 2731, 4.5),
    ("HGET", "unpipelined"): Cost(40_200, 3111, 11.5),
    ("SET", "forwarded"): Cost(83_600, 4431, 9.6),
    ("GET", "forwarded"): Cost(41_100, 2562, 7.3),
}
# Either way, so that a gain is recorded too.
INSTRUCTIONS_TOLERANCE = 0.03
# The misses also depend on where the linker puts each function.
MISSES_TOLERANCE = 0.15
# Below one more allocation a command.
ALLOCATIONS_TOLERANCE = 0.8


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


@contextmanager
def paused(nodes: list[Node]) -> Iterator[None]:
    pids = [node.process.pid for node in nodes if node.process]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    for pid in pids:
        # The signal takes effect only when the process gets a CPU.
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def is_runnable(pid: int) -> bool:
    try:
        return any(") R " in (thread / "stat").read_text() for thread in Path(f"/proc/{pid}/task").iterdir())
    except (FileNotFoundError, ProcessLookupError):
        # A thread has just ended.
        return True


class CountedCluster(LocalCluster):
    @property
    def clock_file(self) -> Path:
        return self.nodes[0].data.with_name("stopped_clock")

    @cached_property
    def clock_library(self) -> Path:
        self.clock_file.write_bytes(bytes(8 * len(CLOCKS)))
        source, library = Path(__file__).with_name("stopped_clock.c"), self.clock_file.with_suffix(".so")
        if not (pointer := RUSTIX_CLOCK.search(output("nm", self.binary))):
            raise RuntimeError(f"{self.binary} has no symbol that matches {RUSTIX_CLOCK.pattern}")
        defines = [f'-DSTOPPED_CLOCK="{self.clock_file}"', f"-DRUSTIX_CLOCK=0x{pointer[1]}"]
        output("cc", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", *defines, source, "-o", library)
        return library

    def set_stops(self, stops_ns: list[int]) -> None:
        self.stops_ns = stops_ns
        with self.clock_file.open("r+b") as file:
            file.write(struct.pack(f"{len(CLOCKS)}q", *(0 if clock in CPU_CLOCKS else stops_ns[clock] for clock in CLOCKS)))

    def stop_clocks(self) -> None:
        with paused(self.nodes):
            self.set_stops([time.clock_gettime_ns(clock) for clock in CLOCKS])
        self.until_idle()

    def step_clocks(self) -> None:
        # The pause also interrupts `epoll_wait`, so that the nodes look at their timers.
        with paused(self.nodes):
            self.set_stops([stop + STEP_NS for stop in self.stops_ns])
        self.until_idle()

    def until_idle(self) -> None:
        """The slower follower would otherwise get several entries in one append."""
        deadline = time.monotonic() + READY_S
        # Twice, because a node may wake one that was looked at before it.
        while any(is_runnable(process.pid) for process in 2 * self.processes):
            if time.monotonic() > deadline:
                raise TimeoutError("the nodes never become idle")
            time.sleep(0.002)

    def program(self, node: Node) -> list[str | Path]:
        flags = ["--quiet", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no", "--cache-sim=yes", *CACHES]
        return ["env", f"LD_PRELOAD={self.clock_library}", "valgrind", *flags, f"--callgrind-out-file={node.data}-dump", self.binary]

    def preferred_leader(self) -> Node:
        """Waits until it leads. Another winner of the first election would hand over during the count."""
        (shard,) = json.loads(self.nodes[0].request("/status"))["table"]["shards"]
        node: Node = self.nodes[shard["replicas"][0]["node"] - 1]
        self.wait("the preferred leader", lambda: any(node.metrics("shard_leader").values()) and self.key_count(node), READY_S)
        return node

    def control(self, *command: str) -> None:
        calls = [subprocess.Popen(["vgdb", f"--pid={node.pid}", *command], stderr=subprocess.DEVNULL) for node in self.processes]
        if any(call.wait(READY_S) for call in calls):
            raise RuntimeError(f"vgdb failed to send {command}")

    def dump_counts(self) -> str:
        """The profiles of all nodes since the last dump or `zero`."""
        self.control("dump")
        profiles = ""
        for node in self.nodes:
            (file,) = node.data.parent.glob(f"{node.data.name}-dump.*")
            profiles += file.read_text()
            file.unlink()
        return profiles


def receive(cluster: CountedCluster, connection: socket.socket, size: int) -> bytes:
    """Up to `size` bytes. Steps the clocks while they wait for a timer."""
    received, deadline = b"", time.monotonic() + READY_S
    while len(received) < size and time.monotonic() < deadline:
        if not select.select([connection], [], [], 0)[0]:
            cluster.step_clocks()
        elif part := connection.recv(size):
            received += part
        else:
            break
    return received


def run_on_all_keys(cluster: CountedCluster, node: Node, connections: list[socket.socket], name: str, depth: int) -> None:
    key_prefix, arguments, reply, writes = COMMANDS[name]
    keys = (b"%s-%012d" % (key_prefix, number) for number in range(KEYS))
    for _ in range(KEYS // len(connections) // depth):
        # The node finds all commands at once, so the size of a batch does not depend on the scheduler.
        with paused([node]):
            for connection in connections:
                connection.sendall(b"".join(encode(name.encode(), next(keys), *arguments) for _ in range(depth)))
        cluster.until_idle()
        # A spare follower gets its entries by a timer.
        if writes:
            cluster.step_clocks()
        for connection in connections:
            if (received := receive(cluster, connection, len(reply) * depth)) != reply * depth:
                raise RuntimeError(f"{name} was answered with {received!r}")


def by_function(profile: str, event: re.Pattern[str] = INSTRUCTIONS) -> Counter[str]:
    """Each function's own count of an event. callgrind_annotate misreads calls that span dumps."""
    own: Counter[str] = Counter()
    for function in re.sub(r"\ncalls=.*\n.*", "", profile).split("\nfn=")[1:]:
        own[function.partition("\n")[0]] += sum(map(int, event.findall(function)))
    return own


def cost_of(profile: str, units: float) -> Cost:
    def counted(event: re.Pattern[str]) -> float:
        return sum(count for name, count in by_function(profile, event).items() if not UNCOUNTED.match(name)) / units

    return Cost(counted(INSTRUCTIONS), counted(MISSES), sum(map(int, ALLOCATIONS.findall(profile))) / units)


def measure(cluster: CountedCluster, node: Node, name: str, load: Load) -> tuple[Cost, str]:
    """The cost of one command, and its flat profile."""
    with ExitStack() as stack:
        address = ("127.0.0.1", node.port["resp"])
        connections = [stack.enter_context(socket.create_connection(address, READY_S)) for _ in range(load.connections)]
        # First uses cost more.
        run_on_all_keys(cluster, node, connections, name, load.depth)
        cluster.control("zero")
        profiles = []
        for _ in range(COUNTS):
            for _ in range(ROW_COMMANDS // KEYS):
                run_on_all_keys(cluster, node, connections, name, load.depth)
            profiles.append(cluster.dump_counts())
    cost, profile = min((cost_of(profile, ROW_COMMANDS), profile) for profile in profiles)
    return cost, "".join(f"{count / ROW_COMMANDS:7.0f} {function}\n" for function, count in by_function(profile).most_common())


def create_hashes(cluster: CountedCluster, leader: Node) -> None:
    with socket.create_connection(("127.0.0.1", leader.port["resp"]), READY_S) as connection:
        run_on_all_keys(cluster, leader, [connection], "HSET", LOADS["pipelined"].depth)


def is_near(cost: Cost, expected: Cost) -> bool:
    tolerances = Cost(INSTRUCTIONS_TOLERANCE * expected.instructions, MISSES_TOLERANCE * expected.misses, ALLOCATIONS_TOLERANCE)
    return all(abs(found - wanted) <= tolerance for found, wanted, tolerance in zip(cost, expected, tolerances, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("profiles", nargs="?", type=Path, help="a directory that receives a flat profile of each row")
    parser.add_argument("--check", action="store_true", help="fail if a command is off its expected cost")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS, help="without --check, count only these")
    options = parser.parse_args()
    rows = list(EXPECTED) if options.check else [(name, load) for load in options.loads for name in COUNTED]
    costs = {}
    with running_as(CountedCluster, options.binary, SETTINGS, READY_S) as cluster:
        leader = cluster.preferred_leader()
        by_role = {node is leader: node for node in cluster.nodes}
        cluster.stop_clocks()
        create_hashes(cluster, leader)
        cluster.control("instrumentation", "on")
        for name, load in rows:
            cost, profile = measure(cluster, by_role[LOADS[load].at_leader], name, LOADS[load])
            costs[name, load] = cost
            counts = f"{cost.instructions:7.0f} instructions, {cost.misses:5.0f} misses, {cost.allocations:6.2f} allocations"
            print(f"{f'{name}, {load}:':26} {counts}", flush=True)
            if options.profiles:
                options.profiles.mkdir(parents=True, exist_ok=True)
                (options.profiles / f"{name}-{load}").write_text(profile)
    if options.check and platform.machine() != "x86_64":
        print("not compared: the expected costs are those of x86-64")
    elif options.check and (off := [row for row in rows if not is_near(costs[row], EXPECTED[row])]):
        for (name, load), cost in costs.items():
            print(f'    ("{name}", "{load}"): Cost({round(cost.instructions, -2):_.0f}, {cost.misses:.0f}, {cost.allocations:.1f}),')
        sys.exit(f"off the costs that {__file__} expects: {off}")


if __name__ == "__main__":
    main()
