"""Measures what idle clients cost a cluster of three nodes, and one Valkey server.

CPU time is that of all server processes, above their time without clients. Clients take the nodes in turn, so most are not at their
key's leader. The exit code is 1 if a target is missed.
"""

import argparse
import selectors
import signal
import socket
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from . import machine
from .__main__ import path, positive
from .clusters import Cluster, Raftcache, SingleServer
from .raw_client import CONNECT_TIMEOUT_S, encode, raise_file_limit
from .resident import settled_bytes

CORE_PERCENT_MAX = 2
CONNECTION_BYTES_MAX = 6 * 1024
NIL = b"*-1\r\n"
# Each client sends its commands, with its number in the place of `#`, and again after each nil.
WORKERS = {
    "same-key": ["BRPOP jobs 0"],
    "own-keys": ["BRPOP jobs:# 0"],
    "timeout-5": ["BRPOP jobs 5"],
    "own-keys-timeout-5": ["BRPOP jobs:# 5"],
    "three-queues-timeout-2": ["BRPOP high default low 2"],
    "timeout-1": ["BRPOP jobs 1"],
    "sorted-set": ["BZPOPMIN delayed 0"],
    "stream": ["XREAD BLOCK 0 STREAMS events $"],
    "subscribers": ["SUBSCRIBE news:#"],
    "tracking": ["HELLO 3", "CLIENT TRACKING ON", "GET cached:#"],
}
# Each connection sends this once, and then a PING.
CONNECTIONS = {
    "ping": b"",
    "large-command": encode(b"ECHO", b"v" * 100_000),
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-idle", description=__doc__)
    add, rows = parser.add_argument, [*WORKERS, *CONNECTIONS]
    add("--binary", type=path, default=machine.ROOT / "target/release/raftcache", help="the server")
    add("--rows", nargs="+", choices=rows, default=rows, metavar="ROW", help=f"of {', '.join(rows)}")
    add("--workers", type=positive, default=2_000, help="(2000)")
    add("--connections", type=positive, default=10_000, help="(10000)")
    add("--seconds", type=positive, default=10, help="of each measurement of CPU time (10)")
    add("--shards", type=positive, default=6, help="(6)")
    add("--data-dir", type=path, default=machine.ROOT / "target", help="(target)")
    return parser.parse_args()


def cpu_s(server: Cluster) -> float:
    """The scheduler's count: ticks of 10 ms would miss threads that run briefly."""
    threads = [thread for pid in server.pids() for thread in Path(f"/proc/{pid}/task").iterdir()]
    total_ns = 0
    for thread in threads:
        try:
            total_ns += int((thread / "schedstat").read_text().split()[0])
        except (FileNotFoundError, ProcessLookupError):
            continue  # The thread has ended.
    return total_ns / 1e9


def repeat_commands(workers: selectors.BaseSelector, seconds: float) -> None:
    end = time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:
        for ready, _ in workers.select(left):
            connection, commands = ready.data
            reply = connection.recv(4096)
            if not reply or reply.startswith(b"-"):
                raise ConnectionError(f"a worker got {reply!r}")
            if reply == NIL:
                connection.sendall(commands)


def core_percent(server: Cluster, workers: selectors.BaseSelector, seconds: int) -> float:
    began, before = time.monotonic(), cpu_s(server)
    repeat_commands(workers, seconds)
    return (cpu_s(server) - before) / (time.monotonic() - began) * 100


def connection_to(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), CONNECT_TIMEOUT_S)


def workers_percent(server: Cluster, lines: list[str], count: int, seconds: int) -> float:
    """The workers start evenly over their timeout, as unrelated processes would."""
    ports = server.resp_ports()
    last_word = lines[-1].split()[-1]
    timeout_s = int(last_word) if last_word.isdecimal() else 0
    with ExitStack() as stack, selectors.DefaultSelector() as workers:
        # The servers are still busy with their start.
        repeat_commands(workers, 2)
        idle = core_percent(server, workers, seconds)
        began = time.monotonic()
        for number in range(count):
            connection = stack.enter_context(connection_to(ports[number % len(ports)]))
            commands = b"".join(encode(*line.replace("#", str(number)).encode().split()) for line in lines)
            connection.sendall(commands)
            workers.register(connection, selectors.EVENT_READ, (connection, commands))
            repeat_commands(workers, began + timeout_s * number / count - time.monotonic())
        repeat_commands(workers, 3 + timeout_s)
        return core_percent(server, workers, seconds) - idle


def connection_bytes(server: Cluster, commands: bytes, count: int) -> float:
    ports = server.resp_ports()
    [before] = settled_bytes(server)
    with ExitStack() as stack:
        for number in range(count):
            connection = stack.enter_context(connection_to(ports[number % len(ports)]))
            connection.sendall(commands + encode(b"PING"))
            with connection.makefile("rb") as replies:
                while (reply := replies.readline()) != b"+PONG\r\n":
                    if not reply or reply.startswith(b"-"):
                        raise ConnectionError(f"a connection got {reply!r}")
        [after] = settled_bytes(server)
    return float((after - before) * len(server.pids()) / count)


def measure(options: argparse.Namespace, row: str, server: Cluster) -> float:
    with server:
        if row in WORKERS:
            return workers_percent(server, WORKERS[row], options.workers, options.seconds)
        return connection_bytes(server, CONNECTIONS[row], options.connections)


def main() -> int:
    options = arguments()
    # Unwinds, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    raise_file_limit()
    options.data_dir.mkdir(parents=True, exist_ok=True)
    print(f"{machine.describe()}; {options.workers:,} workers, {options.connections:,} connections\n")
    print(f"| clients | unit | raftcache | {SingleServer(options.data_dir).name} | target met |\n| --- | --- | ---: | ---: | --- |")
    has_missed = False
    for row in options.rows:
        ours = measure(options, row, Raftcache(options.data_dir, options.binary, shards=options.shards))
        peer = measure(options, row, SingleServer(options.data_dir))
        if row in WORKERS:
            cells, is_met = f"`{'; '.join(WORKERS[row])}` | % of a core | {ours:.1f} | {peer:.1f}", ours < CORE_PERCENT_MAX
        else:
            cells, is_met = f"idle after {row} | bytes each | {ours:,.0f} | {peer:,.0f}", ours < CONNECTION_BYTES_MAX
        print(f"| {cells} | {'yes' if is_met else 'no'} |", flush=True)
        has_missed |= not is_met
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
