"""Measures overload: many bulk loaders against few, a single GET beside them, and gRPC and Redis clients beside each other.

After an error reply to a Redis client, the exit code is 1.
"""

import argparse
import asyncio
import json
import math
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path

from .bench_load import Load, running
from .clusters import Primary, Raftcache
from .machine import describe
from .raw_client import RawClient, connected, encode, raise_file_limit

FEW_LOADERS = 16
FEW_CALLERS = 64
# All loads write the same keys: those of this many pipelines.
PIPELINES = 100
GET_PAUSE_S = 0.01
# For a load to build its queues before the one beside it is measured.
RAMP_S = 1
HANG_S = 300


def after(seconds: float) -> Callable[[], bool]:
    deadline = time.monotonic() + seconds
    return lambda: time.monotonic() > deadline


def time_gets(port: int, seconds: float) -> list[tuple[float, bytes]]:
    """The milliseconds and the reply of each GET. Runs in its own process, so that it waits only for the server."""

    async def run(client: RawClient) -> list[tuple[float, bytes]]:
        await asyncio.sleep(RAMP_S)
        is_over = after(seconds)
        samples: list[tuple[float, bytes]] = []
        while not is_over():
            started = time.monotonic()
            reply = await client.exchange(encode(b"GET", b"absent:%d" % len(samples)), 1)
            samples.append((1000 * (time.monotonic() - started), reply))
            await asyncio.sleep(GET_PAUSE_S)
        return samples

    with connected([port], 1) as [client]:
        return asyncio.run(asyncio.wait_for(run(client), seconds + HANG_S))


class Loaders:
    """Each connection sends a pipeline of SETs, reads its replies, and sends the next."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.errors: Counter[bytes] = Counter()
        self.pipelines = [
            b"".join(encode(b"SET", b"bulk:%d:%d" % (number, at), b"value") for at in range(length)) for number in range(PIPELINES)
        ]

    async def _load(self, client: RawClient, number: int, is_over: Callable[[], bool]) -> int:
        written = 0
        while True:
            replies = await asyncio.wait_for(client.exchange(self.pipelines[number % PIPELINES], self.length), HANG_S)
            written += replies.count(b"+OK\r\n")
            self.note_errors(replies)
            number += 1
            if is_over():
                return written

    def note_errors(self, replies: bytes) -> None:
        if b"-" in replies:
            self.errors.update(line for line in replies.splitlines() if line.startswith(b"-"))

    def rate(self, clients: list[RawClient], is_over: Callable[[], bool]) -> float:
        """Acknowledged writes a second, up to the last reply. A fixed window would miss the pipelines in flight."""

        async def run() -> int:
            return sum(await asyncio.gather(*(self._load(client, number, is_over) for number, client in enumerate(clients))))

        started = time.monotonic()
        return asyncio.run(run()) / (time.monotonic() - started)


def bulk_load(cluster: Raftcache | Primary, loaders: Loaders, options: argparse.Namespace) -> tuple[float, float]:
    """Prints a line for few loaders and for many. Returns the median and the longest GET beside many."""
    port = cluster.resp_ports()[0]
    with connected([port], PIPELINES) as clients:
        loaders.rate(clients, lambda: True)
    rates = []
    for count in (FEW_LOADERS, options.loaders):
        with connected([port], count) as clients, ProcessPoolExecutor(1) as pool:
            gets = pool.submit(time_gets, port, options.seconds)
            rates.append(loaders.rate(clients, gets.done))
        waits_ms = [wait_ms for wait_ms, _ in gets.result()]
        loaders.note_errors(b"".join(reply for _, reply in gets.result()))
        p50_ms = statistics.median(waits_ms)
        print(f"{cluster.name}, {count} loaders: {rates[-1]:,.0f} SET/s", end="; ")
        print(f"{len(waits_ms)} GETs beside them: p50 {p50_ms:.1f} ms, max {max(waits_ms):.1f} ms")
    print(f"{cluster.name}, rate of {options.loaders} loaders over that of {FEW_LOADERS}: {rates[1] / rates[0]:.2f}")
    return p50_ms, max(waits_ms)


def grpc_load(cluster: Raftcache, callers: int, seconds: float) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return running(cluster, Load("pipeline", callers, max(callers // 256, 1)), 0, RAMP_S, seconds)


def grpc_result(process: subprocess.Popen[bytes]) -> str:
    output, progress = process.communicate(timeout=HANG_S)
    if not output:
        raise RuntimeError(f"raftcache bench: {progress.decode()}")
    report = json.loads(output)
    return f"{report['operations_per_second']:,.0f} SET/s, {report['errors']:,} failed"


def both_protocols(cluster: Raftcache, loaders: Loaders, options: argparse.Namespace) -> None:
    ports = cluster.resp_ports()[:1]
    with grpc_load(cluster, FEW_CALLERS, options.seconds) as grpc:
        print(f"{FEW_CALLERS} gRPC callers alone: {grpc_result(grpc)}")
    with connected(ports, options.loaders) as clients, grpc_load(cluster, FEW_CALLERS, options.seconds) as grpc:
        rate = loaders.rate(clients, lambda: grpc.poll() is not None)
        print(f"{FEW_CALLERS} gRPC callers beside {options.loaders} loaders: {grpc_result(grpc)} (the loaders: {rate:,.0f} SET/s)")
    with connected(ports, FEW_LOADERS) as clients:
        print(f"{FEW_LOADERS} loaders alone: {loaders.rate(clients, after(options.seconds)):,.0f} SET/s")
        with grpc_load(cluster, options.callers, options.seconds + RAMP_S) as grpc:
            time.sleep(RAMP_S)
            rate = loaders.rate(clients, after(options.seconds))
            print(f"{FEW_LOADERS} loaders beside {options.callers} gRPC callers: {rate:,.0f} SET/s (the callers: {grpc_result(grpc)})")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m benches.compare.overload", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, required=True, help="the server")
    add("--seconds", type=float, default=6, help="of each of the eight measurements (6)")
    add("--loaders", type=int, default=1000, help="Redis connections that overload the node (1000)")
    add("--pipeline", type=int, default=1000, help="commands of a loader's pipeline (1000)")
    add("--callers", type=int, default=20_000, help="gRPC operations in flight that overload the node (20000)")
    add("--durability", choices=("memory", "wal"), default="memory", help="beside wal, Valkey has appendfsync always (memory)")
    add("--no-pin", action="store_true", help="do not move all leaders to the clients' node first; they may then move during the run")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every node; may be repeated")
    options = parser.parse_args()
    if not all(0 < value < math.inf for value in (options.seconds, options.loaders, options.pipeline, options.callers)):
        parser.error("--seconds, --loaders, --pipeline and --callers must be positive")
    return options


def main() -> int:
    options = arguments()
    # Unwinds, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    raise_file_limit()
    loaders = Loaders(options.pipeline)
    parent = Path(tempfile.gettempdir())
    with Primary(parent, is_durable=options.durability == "wal") as peer:
        peer_p50_ms, peer_max_ms = bulk_load(peer, loaders, options)
    with Raftcache(parent, options.binary.absolute(), durability=options.durability, settings=options.set) as ours:
        if not options.no_pin:
            ours.gather_leaders()
        p50_ms, max_ms = bulk_load(ours, loaders, options)
        print(f"GET beside {options.loaders} loaders, over {peer.name}'s: p50 {p50_ms / peer_p50_ms:.2f}, max {max_ms / peer_max_ms:.2f}")
        both_protocols(ours, loaders, options)
    for note in (describe(), peer.describe(), ours.describe(), *options.set):
        print(f"- {note}")
    if loaders.errors:
        print(f"- **failed:** {loaders.errors.total():,} error replies, most often {loaders.errors.most_common(1)[0][0].decode()}")
    return int(bool(loaders.errors))


if __name__ == "__main__":
    sys.exit(main())
