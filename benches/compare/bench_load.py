"""Loads of `raftcache bench` beside a measurement."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from .clusters import Raftcache


class Load(NamedTuple):
    """Closed loops of `SET`s. A refused caller retries at once."""

    via: str
    callers: int
    connections: int

    @classmethod
    def parse(cls, text: str) -> "Load":
        via, callers, connections = text.split(":")
        return cls(via, int(callers), int(connections))

    def __str__(self) -> str:
        return ":".join(map(str, self))


@contextmanager
def running(cluster: Raftcache, load: Load, node: int, warmup_s: float, seconds: float) -> Iterator[subprocess.Popen[bytes]]:
    port = cluster.ports[load.via if load.via in ("resp", "http") else "grpc"][node]
    command = [cluster.binary, "bench", "--json", "--threads=1", f"--via={load.via}", f"--addr=127.0.0.1:{port}"]
    command += [f"--callers={load.callers}", f"--connections={load.connections}"]
    command += [f"--warmup={warmup_s}", f"--duration={seconds * 1000:.0f}ms"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()
