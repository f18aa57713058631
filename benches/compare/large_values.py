"""The CPU time of RENAME, COPY and RESTORE of a large sorted set, and the delay of other keys meanwhile."""

import argparse
import itertools
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from .clusters import Raftcache

TIMEOUT_S = 80
MEMBERS_PER_COMMAND = 1000
PROBE_INTERVAL_S = 0.005
# Followers apply a command after its reply.
SETTLED_S = 0.2


class Connection:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self.stream = self.socket.makefile("rb")

    def call(self, *args: object) -> bytes:
        """Returns a reply that is no array."""
        words = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))
        line = self.stream.readline().rstrip()
        if not line or line.startswith(b"-"):
            raise OSError(f"{args[0]}: {line.decode()}")
        return self.stream.read(int(line[1:]) + 2)[:-2] if line.startswith(b"$") else line[1:]


def cpu_s(cluster: Raftcache) -> float:
    """Reads the CPU clocks of the processes, as clock_getcpuclockid names them. /proc counts in steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in cluster.pids())


def settle(cluster: Raftcache) -> None:
    def is_idle() -> bool:
        before = cpu_s(cluster)
        time.sleep(SETTLED_S)
        return cpu_s(cluster) - before < SETTLED_S / 8

    cluster.wait(is_idle)


def cost(cluster: Raftcache, work: Callable[[], object]) -> str:
    settle(cluster)
    before, began = cpu_s(cluster), time.monotonic()
    work()
    seconds = time.monotonic() - began
    settle(cluster)
    return f"{seconds:6.2f} s {cpu_s(cluster) - before:7.3f} CPU-s"


def probe(port: int, command: tuple[str, ...], stop: threading.Event) -> list[float]:
    """A stall also counts for the requests that were due during it, as in HdrHistogram's correction."""
    connection = Connection(port)
    delays: list[float] = []
    while not delays or not stop.wait(PROBE_INTERVAL_S):
        began = time.monotonic()
        connection.call(*command)
        delay = time.monotonic() - began
        delays.extend(delay - missed * PROBE_INTERVAL_S for missed in range(1 + int(delay / PROBE_INTERVAL_S)))
    return delays


def delays_beside(cluster: Raftcache, keys: list[str], work: Callable[[], object]) -> str:
    commands: list[tuple[str, ...]] = [(name, f"{{{key}}}other") for key in keys for name in ("INCR", "STRLEN")]
    commands.append(("MSET", *(word for key in keys for word in (f"{{{key}}}both", "1"))))
    stop = threading.Event()
    with ThreadPoolExecutor(len(commands)) as pool:
        probes = [pool.submit(probe, port, command, stop) for port, command in zip(itertools.cycle(cluster.resp_ports()), commands)]
        try:
            work()
        finally:
            stop.set()
    delays = sorted(delay * 1000 for one in probes for delay in one.result())
    return f"other keys: p99 {delays[len(delays) * 99 // 100]:.1f} ms, max {delays[-1]:.1f} ms of {len(delays)}"


def measure(cluster: Raftcache, members: int) -> None:
    call = Connection(cluster.resp_ports()[0]).call
    source = "built"
    target = next(key for key in map("live{}".format, range(100)) if cluster.leader(key) != cluster.leader(source))

    def build() -> None:
        for first in range(0, members, MEMBERS_PER_COMMAND):
            numbers = range(first, min(members, first + MEMBERS_PER_COMMAND))
            call("ZADD", source, *(word for n in numbers for word in (n * 7919 % 1_000_003, f"member:{n:07}")))

    def report(name: str, alone: tuple[object, ...], beside_probes: tuple[object, ...]) -> None:
        used = cost(cluster, lambda: call(*alone))
        delays = delays_beside(cluster, [source, target], lambda: call(*beside_probes))
        print(f"{members:>9,} {name:8}{used}  {delays}", flush=True)

    print(f"{members:>9,} {'ZADD':8}{cost(cluster, build)}", flush=True)
    idle = partial(time.sleep, 1)
    print(f"{members:>9,} {'idle':8}{cost(cluster, idle)}  {delays_beside(cluster, [source, target], idle)}", flush=True)
    payload = call("DUMP", source)
    report("RENAME", ("RENAME", source, target), ("RENAME", target, source))
    report("COPY", ("COPY", source, target), ("COPY", target, source, "REPLACE"))
    if call("DUMP", source) != payload:
        raise RuntimeError("the value has changed on its way")
    call("DEL", source, target)
    report("RESTORE", ("RESTORE", source, 0, payload), ("RESTORE", target, 0, payload))
    call("DEL", source, target)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, required=True)
    parser.add_argument("--members", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--nodes", type=int, default=3)
    options = parser.parse_args()
    with Raftcache(Path(tempfile.gettempdir()), options.binary.resolve(), size=options.nodes) as cluster:
        for members in options.members:
            measure(cluster, members)


if __name__ == "__main__":
    main()
