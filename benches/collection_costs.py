"""Speed and memory of collections beside Valkey (or else Redis) with two replicas, and the move of a large sorted set.

Usage: python3 benches/collection_costs.py BINARY [speed] [memory] [move]
"""

import csv
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from statistics import median

from local_cluster import READY_S, LocalCluster, free_ports, output, running

PEER = "valkey" if shutil.which("valkey-server") else "redis"
ONE_SHARD = ("cluster.shards=1",)
# Each test with the string command that it is compared with.
TESTS = {"SET": "SET", "GET": "GET", "HSET": "SET", "LPUSH": "SET", "LPOP": "SET", "SADD": "SET", "ZADD": "SET", "LRANGE_100": "GET"}
TURNS = 3
MEMBERS = 1_000_000
# For the purge of the log, and for the allocator to return free pages.
SETTLE_S = 12


def ask(port: int, *command: object) -> str:
    return output(f"{PEER}-cli", "-e", "-p", port, *command).strip()


@contextmanager
def peer(replicas: int) -> Iterator[tuple[int, int]]:
    """Yields the master's port and process id."""
    ports = free_ports()["resp"][: 1 + replicas]
    with ExitStack() as stack:
        processes = []
        for port in ports:
            command = [f"{PEER}-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--repl-diskless-sync-delay", "0"]
            command += ["--dir", stack.enter_context(tempfile.TemporaryDirectory())]
            command += ["--replicaof", "127.0.0.1", str(ports[0])] if port != ports[0] else []
            processes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)))
            stack.callback(processes[-1].kill)
        deadline = time.monotonic() + READY_S
        info = [f"{PEER}-cli", "-p", str(ports[0]), "INFO", "replication"]
        while not (text := subprocess.run(info, capture_output=True, check=False).stdout) or text.count(b"=online") < replicas:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{PEER} is not ready")
            time.sleep(0.1)
        yield ports[0], processes[0].pid


def leader_port(cluster: LocalCluster) -> int:
    with closing(HTTPConnection("127.0.0.1", cluster.ports["http"][0], timeout=30)) as http:
        http.request("GET", "/admin/cluster/status")
        return cluster.ports["resp"][int(json.load(http.getresponse())["shards"][0]["leader"]) - 1]


def rates(port: int, depth: int) -> dict[str, float]:
    ask(port, "FLUSHALL")
    requests = 30_000 if depth == 1 else 150_000
    table = output(f"{PEER}-benchmark", "-p", port, "-t", ",".join(TESTS), "-n", requests, "-P", depth, "-r", 100_000, "--csv")
    return {row["test"].split()[0]: float(row["rps"]) for row in csv.DictReader(table.splitlines()) if "needed" not in row["test"]}


def speed(binary: str) -> None:
    with running(binary, ONE_SHARD) as cluster, peer(2) as (peer_port, _):
        for depth in (1, 16):
            turns = defaultdict(list)
            for _ in range(TURNS):
                ours, theirs = rates(leader_port(cluster), depth), rates(peer_port, depth)
                for test in TESTS:
                    turns[test].append((ours[test], ours[test] / theirs[test]))
            ratios = {test: median(ratio for _, ratio in turns[test]) for test in TESTS}
            for test, base in TESTS.items():
                rate, relative = median(rate for rate, _ in turns[test]), ratios[test] / ratios[base]
                print(f"depth {depth:2} {test:10} {rate:9,.0f}/s, {ratios[test]:.2f} of {PEER}, {relative:.2f} of the ratio of {base}")


def load(port: int, commands: Iterable[bytes], depth: int = 100) -> float:
    """Sends commands that reply with an integer. Returns the longest wait for a pipeline, in seconds."""
    longest, rest = 0.0, iter(commands)
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection, connection.makefile("rb") as replies:
        while pipeline := list(islice(rest, depth)):
            started = time.monotonic()
            connection.sendall(b"\r\n".join([*pipeline, b""]))
            for _ in pipeline:
                if not (reply := replies.readline()).startswith(b":"):
                    raise RuntimeError(reply)
            longest = max(longest, time.monotonic() - started)
    return longest


def small_hashes() -> Iterator[bytes]:
    return (b"HSET user:%d name user%d mail user%d@example.org visits %d plan free" % (n, n, n, n) for n in range(100_000))


def member(number: int) -> bytes:
    return b"%d player:%d" % (number * 7919 % MEMBERS, number)


def sorted_set() -> Iterator[bytes]:
    return (b"ZADD scores " + b" ".join(map(member, range(first, first + 20))) for first in range(0, MEMBERS, 20))


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def memory(binary: str) -> None:
    for commands in (small_hashes, sorted_set):
        with running(binary, ONE_SHARD) as cluster, peer(0) as (peer_port, peer_pid):
            pids = [peer_pid, *(process.pid for process in cluster.processes)]
            before = list(map(resident_mib, pids))
            load(peer_port, commands())
            load(leader_port(cluster), commands())
            time.sleep(SETTLE_S)
            theirs, *ours = (resident_mib(pid) - mib for pid, mib in zip(pids, before, strict=True))
            print(f"{commands.__name__}: the largest node grew by {max(ours):.1f} MiB, {PEER} by {theirs:.1f}: {max(ours) / theirs:.2f}")


def move(binary: str) -> None:
    """Adds a shard and removes the first, so the set moves wherever its slot lies."""
    with running(binary, ONE_SHARD) as cluster:
        port, members = cluster.ports["resp"][0], MEMBERS
        load(port, sorted_set())

        def writes(order: subprocess.Popen[bytes]) -> Iterator[bytes]:
            nonlocal members
            while order.poll() is None:
                members += 1
                yield b"ZADD scores " + member(members)

        for words in (["add"], ["remove", "0"]):
            started, before = time.monotonic(), members
            with subprocess.Popen([binary, "shard", *words, f"--addr={cluster.addresses('grpc')}"], stdout=subprocess.DEVNULL) as order:
                longest = load(port, writes(order), depth=4)
            if order.returncode != 0 or ask(port, "ZCARD", "scores") != str(members):
                sys.exit(f"shard {words[0]} failed, or members are missing")
            print(f"shard {words[0]}: {time.monotonic() - started:.1f} s, {members - before} writes, longest wait {longest * 1000:.0f} ms")


if __name__ == "__main__":
    PARTS = {"speed": speed, "memory": memory, "move": move}
    for part in sys.argv[2:] or PARTS:
        PARTS[part](sys.argv[1])
