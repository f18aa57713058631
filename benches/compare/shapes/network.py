"""The links between nodes: loopback, or a delaying proxy before each port that nodes dial."""

import socket
import statistics
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from ..machine import free_ports
from ..protocols import TIMEOUT_S

PINGS = 200


def _ping_ms(port: int) -> float:
    times = []
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection, connection.makefile("rb") as replies:
        for _ in range(PINGS):
            began = time.perf_counter()
            connection.sendall(b"PING\r\n")
            if (reply := replies.readline()) != b"+PONG\r\n":
                raise RuntimeError(f"PING got {reply!r}")
            times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000


@dataclass(frozen=True)
class Network:
    stack: ExitStack
    program: Path
    round_trip_ms: float

    def link(self, target: int) -> int:
        """The port to dial for `target`. Its proxy ends with the stack."""
        if not self.round_trip_ms:
            return target
        port = int(free_ports(1)[0])
        command = [self.program, "proxy", round(self.round_trip_ms * 1000), port, target]
        proxy = self.stack.enter_context(subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE))
        self.stack.callback(proxy.kill)
        if not proxy.stdout or not proxy.stdout.readline():
            raise RuntimeError("the proxy did not start")
        return port

    def describe(self, resp_port: int) -> str:
        if not self.round_trip_ms:
            return "On loopback"
        added_ms = _ping_ms(self.link(resp_port)) - _ping_ms(resp_port)
        return f"With a round trip of {self.round_trip_ms:g} ms between nodes (without load, the proxy added {added_ms:.2f} ms)"
