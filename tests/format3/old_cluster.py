#!/usr/bin/env python3
"""Fills three nodes of commit 4a3c642 (directory format 3) and leaves node 1 behind the others.

old_cluster.py OLD_BINARY --check NEW_BINARY   exports, restores and compares every key
old_cluster.py OLD_BINARY --keys 200 --shards 2 --fixture tests/format3/sled.tar.xz
"""

import argparse
import hashlib
import json
import random
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

Command = Sequence[bytes | str | int]
# By key, the value and the deadline in milliseconds since 1970, or -1.
Contents = dict[bytes, tuple[bytes, int]]

# The fixture's keys must outlive it; format 3 allows ten years.
TTL_S = 9 * 365 * 24 * 3600
PATIENCE_S = 120
PIPELINE = 100
# A cluster's log time follows the wall clock within this.
DEADLINE_SLACK_MS = 2000


class Redis:
    def __init__(self, port: int) -> None:
        self.stream = socket.create_connection(("127.0.0.1", port), PATIENCE_S).makefile("rwb")

    def read(self) -> object:
        line = self.stream.readline()
        kind, rest = line[:1], line[1:-2]
        if kind == b"-":
            return RuntimeError(rest.decode())
        if kind == b"+":
            return rest
        number = int(rest)
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"$":
            return self.stream.read(number + 2)[:-2]
        return [self.read() for _ in range(number)]

    def run(self, commands: Sequence[Command], may_fail: bool = False) -> list[object]:
        replies: list[object] = []
        for first in range(0, len(commands), PIPELINE):
            batch = commands[first : first + PIPELINE]
            for command in batch:
                words = [w if isinstance(w, bytes) else str(w).encode() for w in command]
                self.stream.write(b"*%d\r\n" % len(words))
                self.stream.writelines(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)
            self.stream.flush()
            replies += [self.read() for _ in batch]
        for reply in replies:
            if isinstance(reply, RuntimeError) and not may_fail:
                raise reply
        return replies

    def contents(self) -> Contents:
        keys: list[bytes] = []
        cursor = b"0"
        while True:
            [page] = self.run([("SCAN", cursor, "COUNT", 1000)])
            assert isinstance(page, list)
            cursor, keys = page[0], keys + page[1]
            if cursor == b"0":
                break
        values = self.run([("GET", key) for key in keys])
        deadlines = self.run([("PEXPIRETIME", key) for key in keys])
        contents: Contents = {}
        for key, value, deadline in zip(keys, values, deadlines, strict=True):
            assert isinstance(value, bytes) and isinstance(deadline, int), key
            contents[key] = (value, deadline)
        return contents

    def wait_until(self, command: Command, reply: object) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while (last := self.run([command], may_fail=True)) != [reply]:
            assert time.monotonic() < deadline, (command, last)
            time.sleep(0.05)


class Node:
    def __init__(self) -> None:
        with ExitStack() as stack:
            listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(4)]
            self.grpc, self.http, self.resp, self.peer = (s.getsockname()[1] for s in listeners)
        self.process: subprocess.Popen[bytes]

    def request(self, path: str, body: bytes | None = None, kind: str = "") -> None:
        url = f"http://127.0.0.1:{self.http}{path}"
        method = "GET" if body is None else "PUT"
        request = urllib.request.Request(url, body, {"Content-Type": kind}, method=method)
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_S).close()

    def wait_ready(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                self.request("/ready")
                return
            except OSError:
                if time.monotonic() > deadline or self.process.poll() is not None:
                    raise
                time.sleep(0.1)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@contextmanager
def cluster(binary: str, root: Path, flags: list[str]) -> Iterator[list[Node]]:
    """Three nodes, killed at the end."""
    nodes = [Node() for _ in range(3)]
    seeds = ",".join(f"127.0.0.1:{node.peer}" for node in nodes)
    root.mkdir()
    with ExitStack() as stack:
        for number, node in enumerate(nodes, 1):
            command = [binary, "serve", f"--node-id={number}", f"--data-dir={root}/node{number}"]
            command += [f"--seeds={seeds}", "--expected-nodes=3", "--durability=wal", "--log-filter=error"]
            command += [f"--{name}=127.0.0.1:{getattr(node, name)}" for name in ("grpc", "http", "resp", "peer")]
            node.process = subprocess.Popen(command + flags, env={})
            stack.callback(node.kill)
        for node in nodes:
            node.wait_ready()
        yield nodes


def mixed(rng: random.Random, count: int) -> list[Command]:
    """Commands whose effect depends on the state. Some of them fail."""
    commands: list[Command] = []
    for n in range(count):
        tag = rng.randrange(8)
        key, other = (f"{{{tag}}}{rng.randrange(8)}" for _ in range(2))
        ttl = TTL_S - rng.randrange(100_000)
        choices: list[list[Command]] = [
            [("SET", key, n, rng.choice(["NX", "XX", "GET", "KEEPTTL"]))],
            [("SET", key, n, "EX", ttl)],
            [("INCRBY", key, n)],
            [("INCRBYFLOAT", key, "0.25")],
            [("APPEND", key, n % 10)],
            [("SETRANGE", key, rng.randrange(6), "7")],
            [("EXPIRE", key, ttl, rng.choice(["NX", "XX", "GT", "LT"]))],
            [rng.choice([("PERSIST", key), ("GETEX", key, "EX", ttl), ("GET", key)])],
            [rng.choice([("DEL", key), ("GETDEL", key), ("EXPIREAT", key, 1)])],
            [(rng.choice(["COPY", "RENAME", "RENAMENX"]), key, other)],
            [("WATCH", key), ("MULTI",), ("INCR", key), ("GET", key), ("STRLEN", other), ("EXEC",)],
            [("WATCH", key), ("SET", key, n), ("MULTI",), ("SET", other, "aborted"), ("EXEC",)],
        ]
        commands += rng.choice(choices)
    return commands


def fill(nodes: list[Node], args: argparse.Namespace) -> Contents:
    rng, redis, half = random.Random(args.seed), Redis(nodes[2].resp), args.keys // 2
    sets: list[Command] = [("SET", f"key {n}", f"value {n}", *(("EX", TTL_S) if n % 2 else ())) for n in range(args.keys)]
    redis.run([*sets[:half], ("SET", "deleted", 1), ("SET", "expired", 1)])
    redis.run(mixed(rng, 300), may_fail=True)
    # More than 1 MiB of log for each shard, so that each takes a snapshot.
    for _ in range(6):
        redis.run([("SET", f"padding {n}", bytes(8192)) for n in range(32 * args.shards)])
    if not args.evict:
        redis.run([("DEL", f"padding {n}") for n in range(32 * args.shards)])
    nodes[0].kill()
    for n in range(16 * args.shards):
        redis.wait_until(("DEL", f"probe {n}"), 0)
    redis.run([*sets[half:], ("DEL", "deleted"), ("PEXPIRE", "expired", 1)])
    redis.run(mixed(rng, 300), may_fail=True)
    nodes[2].request("/cache/text", b'{"value": "same"}', "application/json")
    nodes[2].request("/cache/bytes", b"same", "application/octet-stream")
    redis.wait_until(("EXISTS", "expired"), 0)
    contents = redis.contents()
    written = sum(key.startswith(b"key ") for key in contents)
    assert (written < args.keys) == args.evict, f"{written} of {args.keys} keys are left"
    return contents


def fingerprint(root: Path) -> dict[Path, tuple[int, str]]:
    return {
        path: (path.stat().st_mtime_ns, hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "")
        for path in root.rglob("*")
    }


def check(binary: str, root: Path, expected: Contents) -> None:
    before, backup = fingerprint(root / "old"), str(root / "backup")
    directories = ",".join(f"{root}/old/node{number}" for number in (1, 2, 3))
    subprocess.run([binary, "store", "export", "--data-dir", directories, "--to", backup], check=True)
    assert fingerprint(root / "old") == before, "the export changed a data directory"
    subprocess.run([binary, "backup", "verify", backup], check=True)
    with cluster(binary, root / "new", ["--shards=3"]) as nodes:
        subprocess.run([binary, "backup", "restore", backup, f"--addr=127.0.0.1:{nodes[0].grpc}"], check=True)
        found = Redis(nodes[0].resp).contents()
    assert found.keys() == expected.keys(), sorted(found.keys() ^ expected.keys())[:20]
    for key, (value, deadline) in expected.items():
        assert found[key][0] == value, (key, found[key][0], value)
        assert abs(found[key][1] - deadline) <= DEADLINE_SLACK_MS, (key, found[key][1], deadline)
    expiring = sum(deadline > 0 for _, deadline in expected.values())
    print(f"all {len(expected)} keys are equal, {expiring} of them with a time to live")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("old_binary")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--check", metavar="NEW_BINARY")
    action.add_argument("--fixture", metavar="TAR_XZ")
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--engine", choices=["sled", "raft-engine"], default="sled")
    parser.add_argument("--evict", action="store_true", help="shards of 1 MiB; use with --shards 1")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    flags = [f"--shards={args.shards}", f"--set=wal.engine={args.engine}", "--set=raft.snapshot_log_bytes=1048576"]
    flags += ["--shard-bytes-max=1048576"] if args.evict else []
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        with cluster(args.old_binary, root / "old", flags) as nodes:
            contents = fill(nodes, args)
        assert len(list(root.glob("old/node3/snapshots/*.snap"))) == args.shards, "a shard has no snapshot"
        if args.check:
            check(args.check, root, contents)
        else:
            rows = [(key.decode(), value.decode(), deadline) for key, (value, deadline) in sorted(contents.items())]
            (root / "old/expected.json").write_text(json.dumps(rows))
            subprocess.run(["tar", "--sparse", "-cJf", args.fixture, "-C", str(root / "old"), "."], check=True)


if __name__ == "__main__":
    main()
