"""Demos that start three nodes, show what they measure, and remove the nodes again: docs/guide/fault-tests.md#run-the-demos."""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any

from local_cluster import SLOTS, LocalCluster, output, running, slot_of

NODES = (1, 2, 3)
SHARDS = 6
BATCH = 500
WAIT_S = 60


class DemoError(Exception):
    """The cluster did not do what the demo shows."""


class UnavailableError(DemoError):
    """A request failed, and a retry may succeed."""


def say(text: str) -> None:
    print(f"\n== {text}", flush=True)


def show(text: str) -> None:
    for line in text.splitlines():
        print(f"   {line}", flush=True)


def wait_until(goal: str, is_reached: Callable[[], object]) -> float:
    """Returns the seconds that it took."""
    began, cause = time.monotonic(), ""
    while time.monotonic() - began < WAIT_S:
        try:
            if is_reached():
                return time.monotonic() - began
        except UnavailableError as error:
            cause = f" ({error})"
        time.sleep(0.02)
    raise DemoError(f"waited {WAIT_S} s for {goal}{cause}")


@dataclass
class Session:
    binary: str
    cluster: LocalCluster

    def http(self, method: str, path: str, body: object = None, node: int = 1) -> Any:
        with closing(HTTPConnection("127.0.0.1", self.cluster.ports["http"][node - 1], timeout=WAIT_S)) as http:
            http.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
            response = http.getresponse()
            reply = json.load(response)
        if response.status >= 400:
            kind = UnavailableError if response.status in (429, 503, 504) else DemoError
            raise kind(f"{method} {path}: {response.status}, {reply.get('detail', reply)}")
        return reply

    def cli(self, command: str) -> None:
        show(f"$ raftcache {command}")
        show(output(self.binary, *command.split(), f"--addr={self.cluster.addresses('grpc')}"))

    def status(self, node: int = 1) -> Any:
        return self.http("GET", "/admin/cluster/status", node=node)

    def write_keys(self, count: int) -> list[str]:
        """Each key gets its name as its value."""
        keys = [f"user:{number}" for number in range(count)]
        for at in range(0, count, BATCH):
            operations = [{"op": "set", "key": key, "value": key} for key in keys[at : at + BATCH]]
            for result in self.http("POST", "/cache/batch", {"operations": operations})["results"]:
                if result["status"] >= 400:
                    raise DemoError(f"a write failed: {result}")
        return keys

    def verify_keys(self, keys: list[str], node: int = 1) -> None:
        for at in range(0, len(keys), BATCH):
            part = keys[at : at + BATCH]
            reply = self.http("POST", "/cache/batch", {"operations": [{"op": "get", "key": key} for key in part]}, node)
            for key, result in zip(part, reply["results"], strict=True):
                if result.get("value") != key:
                    raise DemoError(f"{key} was read as {result}")
        show(f"all {len(keys):,} keys have their values")

    def measure(self, label: str, load: str, via: str = "resp", seconds: int = 2, warmup_s: float = 0.5) -> float:
        """Shows one row, and returns the operations a second."""
        listener = via if via in ("resp", "http") else "grpc"
        command = [self.binary, "bench", "--json", "--threads=1", f"--via={via}", f"--addr={self.cluster.addresses(listener)}"]
        command += [f"--warmup={warmup_s * 1000:.0f}ms", f"--duration={seconds}", *load.split()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        if not done.stdout:
            raise DemoError(done.stderr.strip())
        report = json.loads(done.stdout)
        if done.returncode != 0:
            raise DemoError(f"{label}: {report['errors']} operations failed: {report['error_example']}")
        rate, latency = float(report["operations_per_second"]), report["latency_us"]
        show(f"{label:<24}{rate:>10,.0f} op/s   p50 {latency['p50'] / 1000:6.2f} ms   p99 {latency['p99'] / 1000:6.2f} ms")
        for warning in report["warnings"]:
            show(f"warning: {warning}")
        return rate


def hot_key(session: Session) -> None:
    def listed() -> int:
        return len(session.http("GET", "/admin/hot-keys")["hot_keys"])

    say("A key counts as hot from 500 requests a second.")
    session.cli("hot-keys config --threshold 500 --window 5s")
    say("Clients read 10,000 keys evenly.")
    session.measure("uniform reads", "--op=get --keys=10000")
    show(f"hot keys: {listed()}")
    say("Now all clients read one 16 KiB value, through all nodes. Two nodes must fetch it from the leader.")
    load = "--op=get --keys=1 --value-bytes=16384 --callers=192 --depth=16"
    plain = session.measure("none", load, seconds=3, warmup_s=2)
    if not listed():
        raise DemoError("the key is not listed as hot")
    session.cli("hot-keys")
    say("With a strategy, each node returns its own copy, and waiting reads share it. Reads stay linearizable.")
    session.cli("hot-keys config --strategy replicate_and_coalesce")
    mitigated = session.measure("replicate_and_coalesce", load, seconds=3, warmup_s=2)
    show(f"{mitigated / plain:.1f} times the throughput")
    say("The clients stop.")
    show(f"the key left the list after {wait_until('an empty list', lambda: not listed()):.1f} s")


def consistent_hash(session: Session) -> None:
    say(f"A key hashes to one of {SLOTS:,} slots, and a ring assigns the slots to shards. Writing 10,000 keys.")
    keys = session.write_keys(10_000)
    before = session.cluster.owners(keys)
    for key, shard in zip(keys[:3], before, strict=False):
        show(f"{key} -> slot {slot_of(key)} -> shard {shard}")
    session.cli("shard list")
    say("A new shard takes its share of the slots.")
    began = time.monotonic()
    session.cli("shard add")
    wait_until("node 1 to see the last migration", lambda: session.http("GET", "/admin/placement")["slots"]["left"] == 0)
    show(f"the migrations took {time.monotonic() - began:.1f} s")
    session.cli("shard list")
    say("Comparing each key's shard with its shard before, and reading the keys back.")
    moved = sum(old != new for old, new in zip(before, session.cluster.owners(keys), strict=True))
    modulo = sum(slot_of(key) % SHARDS != slot_of(key) % (SHARDS + 1) for key in keys)
    show(f"{moved / len(keys):.1%} of the keys moved; the new shard's even share is {1 / (SHARDS + 1):.1%}")
    show(f"a hash modulo the number of shards would have moved {modulo / len(keys):.1%}")
    session.verify_keys(keys)


def replication(session: Session) -> None:
    def write(node: int) -> object:
        return session.http("PUT", "/cache/greeting", {"value": "hello"}, node)

    def group(node: int) -> Any:
        return next(one for one in session.status(node)["shards"] if one["shard"] == shard)

    def kill(node: int) -> None:
        session.cluster.processes[node - 1].kill()
        session.cluster.processes[node - 1].wait()

    say("Each shard has three replicas. Its leader acknowledges a write when two have it. Writing 1,000 keys.")
    keys = session.write_keys(1_000)
    session.cli("shard list")
    say("One more key is written through node 1, and read through each node.")
    show(f"written: {json.dumps(write(1))}")
    for node in NODES:
        show(f"node {node}:  {json.dumps(session.http('GET', '/cache/greeting', node=node))}")
    [shard] = session.cluster.owners(["greeting"])
    leader = group(1)["leader"]
    survivor, other = (node for node in NODES if node != leader)
    say(f"Node {leader} leads this key's shard. Killing it with SIGKILL.")
    kill(leader)
    show(f"the shard accepted a write again after {wait_until('a new leader', lambda: write(survivor)):.2f} s")
    wait_until("all elections", lambda: all(one["leader"] in (survivor, other) for one in session.status(survivor)["shards"]))
    show(f"node {group(survivor)['leader']} is its new leader")
    session.verify_keys(keys, survivor)
    say(f"Killing node {other} too. Node {survivor} has no quorum, so it must not acknowledge a write.")
    kill(other)
    try:
        write(survivor)
    except UnavailableError as error:
        show(str(error))
    else:
        raise DemoError("a write was acknowledged without a quorum")


def performance(session: Session) -> None:
    for text, load in (
        ("One Redis client waits for each reply. This shows the latency.", "--callers=1"),
        ("48 clients work at once. Concurrent writes share a log entry.", "--callers=48 --depth=1"),
        ("Six clients pipeline 64 commands each. Commands share system calls too.", "--callers=384 --depth=64"),
    ):
        say(text)
        for operation in ("set", "get"):
            session.measure(operation.upper(), f"--op={operation} --keys=10000 {load}")


def benchmark(session: Session) -> None:
    protocols = {"resp": "Redis protocol", "smart": "Rust client", "unary": "gRPC, unary", "http": "HTTP"}
    for operation, title in (("set", "Writes"), ("get", "Linearizable reads"), ("mixed", "Nine reads for each write")):
        say(f"{title}: 64 in flight, 10,000 keys, values of 64 bytes.")
        for via, label in protocols.items():
            session.measure(label, f"--op={operation} --keys=10000", via, seconds=3)


DEMOS = {demo.__name__.replace("_", "-"): demo for demo in (hot_key, consistent_hash, replication, performance, benchmark)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("demo", choices=DEMOS)
    parser.add_argument("binary")
    args = parser.parse_args()
    # These may be set for another cluster.
    for name in [name for name in os.environ if name.startswith("RAFTCACHE_")]:
        del os.environ[name]
    # An exit unwinds the stack, which stops the nodes.
    for stop in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, lambda number, _: sys.exit(128 + number))
    say(f"Starting three nodes with durability `memory` and one worker each. They share {os.cpu_count()} cores with the clients.")
    try:
        with running(args.binary, [f"cluster.shards={SHARDS}"]) as cluster:
            session = Session(args.binary, cluster)
            wait_until("a healthy cluster", lambda: session.status()["healthy"])
            DEMOS[args.demo](session)
    except (AssertionError, DemoError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")
    say("The nodes are stopped, and their data is removed.")


if __name__ == "__main__":
    main()
