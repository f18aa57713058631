"""Instructions and allocations of a Redis command in one node, from socket to socket, counted by callgrind.

`make bench-instructions` runs it with --check.
"""

import argparse
import platform
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from local_cluster import free_ports

KEYS = 1_024
ROUNDS = 5
VALUE = b"v" * 64
READY_S = 180
# Timers are rare, so that the count does not depend on the machine's speed.
SETTINGS = (
    "runtime.worker_threads=1", "cluster.shards=1", "cluster.replicas=1", "cluster.expected_nodes=1",
    "raft.heartbeat=1s", "raft.election_min=5s", "raft.election_max=8s",
)
ALLOCATIONS = re.compile(r"^cfn=mi_(?:malloc|zalloc|realloc)_aligned\ncalls=(\d+)", re.MULTILINE)


class Cost(NamedTuple):
    """Of one command."""

    instructions: float
    allocations: float


PIPELINED = 16
# Of pipelined commands: Rust 1.95 on x86-64, the server of the tests, built with CARGO_INCREMENTAL=0.
EXPECTED = {"SET": Cost(49_100, 4.1), "GET": Cost(10_600, 1.8)}
# Either way, so that a gain is recorded too.
INSTRUCTIONS_TOLERANCE = 0.12
ALLOCATIONS_TOLERANCE = 0.5


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def run_on_all_keys(connection: socket.socket, name: str, depth: int) -> None:
    arguments, reply = ([VALUE], b"+OK\r\n") if name == "SET" else ([], b"$64\r\n%s\r\n" % VALUE)
    with connection.makefile("rb") as replies:
        for first in range(0, KEYS, depth):
            keys = (b"key-%012d" % number for number in range(first, first + depth))
            connection.sendall(b"".join(encode(name.encode(), key, *arguments) for key in keys))
            if (received := replies.read(len(reply) * depth)) != reply * depth:
                raise RuntimeError(f"{name} was answered with {received!r}")


def connect_when_ready(node: subprocess.Popen[bytes], port: int) -> socket.socket:
    deadline = time.monotonic() + READY_S
    while node.poll() is None and time.monotonic() < deadline:
        connection = socket.socket()
        connection.settimeout(READY_S)
        if connection.connect_ex(("127.0.0.1", port)) == 0:
            connection.sendall(encode(b"DEL", b"absent"))
            if connection.recv(1024) == b":0\r\n":
                return connection
        connection.close()
        time.sleep(0.2)
    raise TimeoutError("the node did not become ready")


@contextmanager
def counted_node(binary: str, directory: Path) -> Iterator[tuple[int, socket.socket]]:
    ports = {name: ports[0] for name, ports in free_ports().items()}
    command = ["valgrind", "--quiet", "--tool=callgrind", "--compress-strings=no", f"--callgrind-out-file={directory}/dump"]
    command += [binary, "serve", "--node-id=1", f"--data-dir={directory}/data", "--durability=memory", "--log-filter=error"]
    command += [f"--{name}=127.0.0.1:{port}" for name, port in ports.items()]
    with subprocess.Popen(command + [f"--set={setting}" for setting in SETTINGS]) as node:
        try:
            with connect_when_ready(node, ports["resp"]) as connection:
                # Under valgrind every request is slow. A build without a slow log refuses this, which does no harm.
                connection.sendall(encode(b"CONFIG", b"SET", b"slowlog-log-slower-than", b"60000000"))
                connection.recv(1024)
                yield node.pid, connection
        finally:
            node.kill()


def dump_counts(pid: int, directory: Path) -> str:
    """The profile since the last call."""
    subprocess.run(["vgdb", f"--pid={pid}", "dump"], check=True, capture_output=True, timeout=READY_S)
    (file,) = directory.glob("dump.*")
    profile = file.read_text()
    file.unlink()
    return profile


def cost_of(profile: str) -> Cost:
    (instructions,) = re.findall(r"^totals: (\d+)", profile, re.MULTILINE)
    return Cost(int(instructions) / KEYS, sum(map(int, ALLOCATIONS.findall(profile))) / KEYS)


def by_function(profile: str) -> str:
    """Each function's own instructions for one command. callgrind_annotate misreads calls that span dumps."""
    own: Counter[str] = Counter()
    for function in re.sub(r"\ncalls=.*\n.*", "", profile).split("\nfn=")[1:]:
        own[function.partition("\n")[0]] += sum(map(int, re.findall(r"^[-+*\d]+ (\d+)$", function, re.MULTILINE)))
    return "".join(f"{count / KEYS:7.0f} {name}\n" for name, count in own.most_common())


def measure(binary: str, depths: list[int]) -> Iterator[tuple[str, int, Cost, str]]:
    """Command, depth, cost and profile of each row."""
    with tempfile.TemporaryDirectory() as directory, counted_node(binary, Path(directory)) as (pid, connection):
        for depth in depths:
            for name in EXPECTED:
                rounds, idle = [], []
                for _ in range(ROUNDS):
                    started = time.monotonic()
                    run_on_all_keys(connection, name, depth)
                    seconds = time.monotonic() - started
                    rounds.append(dump_counts(pid, Path(directory)))
                    # The node's timers add more on a slower machine. An idle time of the same length counts them.
                    time.sleep(seconds)
                    idle.append(cost_of(dump_counts(pid, Path(directory))))
                # Rare timers and first uses only add to a round.
                profile = min(rounds, key=cost_of)
                yield name, depth, Cost(*(total - timers for total, timers in zip(cost_of(profile), min(idle), strict=True))), profile


def is_near(cost: Cost, expected: Cost) -> bool:
    return (
        abs(cost.instructions - expected.instructions) <= INSTRUCTIONS_TOLERANCE * expected.instructions
        and abs(cost.allocations - expected.allocations) <= ALLOCATIONS_TOLERANCE
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("profiles", nargs="?", type=Path, help="a directory that receives a flat profile of each row")
    parser.add_argument("--check", action="store_true", help="fail if a pipelined command is off its expected cost")
    options = parser.parse_args()
    off = {}
    for name, depth, cost, profile in measure(options.binary, [PIPELINED] if options.check else [PIPELINED, 1]):
        print(f"{name}, {depth:2} in flight: {cost.instructions:7.0f} instructions, {cost.allocations:6.2f} allocations")
        if options.profiles:
            options.profiles.mkdir(parents=True, exist_ok=True)
            (options.profiles / f"{name}-{depth}").write_text(by_function(profile))
        if options.check and not is_near(cost, EXPECTED[name]):
            off[name] = EXPECTED[name]
    if options.check and platform.machine() != "x86_64":
        print("not compared: the expected costs are those of x86-64")
    elif off:
        sys.exit(f"off the costs that {__file__} expects: {off}")


if __name__ == "__main__":
    main()
