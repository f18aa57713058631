"""Sends commands to one process, and measures its CPU time and the waits of other clients."""

import os
import re
import select
import socket
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

from ..raw_client import encode

TIMEOUT_S = 60
CHUNK_BYTES = 1 << 18
# A probe's pause. Shorter work meets no probe, and is not charged for any.
PROBE_INTERVAL_S = 0.002
# A process is idle if it uses less than this share of a core during this time.
IDLE_SHARE = 0.25
IDLE_S = 0.006
# Replies are not parsed, because that would delay the probes. This one follows the last.
END = b"end-of-the-replies"
ERROR = re.compile(rb"(?:\A|\r\n)-(?!inf)([A-Za-z]{3}[ -~]*)\r\n")

Command = Sequence[bytes]


class Refused(Exception):
    """A command got an error."""


class Waits(NamedTuple):
    """The longest wait of each probe."""

    ping_s: float = 0.0
    # A linearizable read, which needs a round of Raft. Peers get none.
    raft_s: float = 0.0

    def longest(self, other: "Waits") -> "Waits":
        return Waits(*map(max, self, other))


@dataclass(frozen=True)
class Usage:
    cpu_s: float
    waits: Waits


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@lru_cache(maxsize=4096)
def bulk(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)


def pipeline(commands: Iterable[Command]) -> bytes:
    return b"".join([b"*%d\r\n%b" % (len(command), b"".join(map(bulk, command))) for command in [*commands, [b"ECHO", END]]])


def receive(name: str, connection: socket.socket) -> bytes:
    if not (chunk := connection.recv(CHUNK_BYTES)):
        raise ConnectionError(f"{name} closed the connection")
    return chunk


class Probe:
    """Another client, which repeats one command with a short reply."""

    def __init__(self, name: str, port: int, command: Command) -> None:
        self.name, self.connection, self.request = name, connect(port), encode(*command)
        self.is_waiting = False
        self.restart()

    def fileno(self) -> int:
        return self.connection.fileno()

    def restart(self) -> None:
        self.since, self.longest_s = time.monotonic(), 0.0

    def send(self) -> None:
        self.since, self.is_waiting = time.monotonic(), True
        self.connection.sendall(self.request)

    def send_if_due(self) -> None:
        if not self.is_waiting and time.monotonic() >= self.since + PROBE_INTERVAL_S:
            self.send()

    def receive(self) -> None:
        if (reply := receive(self.name, self.connection)).startswith(b"-"):
            raise Refused(f"{self.name}, to another client: {reply[1:].decode().strip()}")
        now = time.monotonic()
        self.since, self.longest_s, self.is_waiting = now, max(self.longest_s, now - self.since), False


class Meter:
    def __init__(self, name: str, port: int, pid: int, greeting: Sequence[Command] = (), read_key: str | None = None) -> None:
        self.name, self.port, self.pid, self.greeting = name, port, pid, greeting
        self.probe_commands = [[b"PING"], *([[b"GET", read_key.encode()]] if read_key else [])]
        self._connect()
        self.flags = self._command_flags()

    def _connect(self) -> None:
        self.client = connect(self.port)
        self.probes = [Probe(self.name, self.port, command) for command in self.probe_commands]
        self.client.setblocking(False)
        self.send(pipeline(self.greeting))

    def reconnect(self) -> None:
        """Drops unread replies and the state of the connections."""
        self.client.close()
        for probe in self.probes:
            probe.connection.close()
        self._connect()

    def _command_flags(self) -> dict[str, set[str]]:
        """By name, such as `get` or `object|encoding`. A command that only holds subcommands is left out."""
        rows = [row for command in self.ask(b"COMMAND") for row in [command, *command[9]]]
        return {row[0].decode().lower(): {flag.decode() for flag in row[2]} for row in rows if not row[9] or row[1] == -1}

    def ask(self, *command: bytes) -> Any:
        """One command with its parsed reply."""
        connection = self.probes[0].connection
        connection.sendall(encode(*command))
        with connection.makefile("rb") as stream:

            def reply() -> Any:
                line = stream.readline()
                kind, rest = line[:1], line[1:-2]
                if kind in (b"-", b""):
                    raise Refused(f"{self.name}: {rest.decode() or 'the connection was closed'}")
                if kind == b"*":
                    return [reply() for _ in range(int(rest))]
                if kind == b"$":
                    return None if rest == b"-1" else stream.read(int(rest) + 2)[:-2]
                return int(rest) if kind == b":" else rest

            return reply()

    def cpu_s(self) -> float:
        """Reads the clock that clock_getcpuclockid names. /proc counts in steps of 10 ms."""
        return time.clock_gettime(~self.pid << 3 | 2)

    def send(self, request: bytes) -> Waits:
        """Sends a `pipeline` and reads its replies. The probes ask meanwhile."""
        unsent, replies, deadline = memoryview(request), bytearray(), time.monotonic() + TIMEOUT_S
        readers: list[socket.socket | Probe] = [self.client, *self.probes]
        for probe in self.probes:
            probe.restart()
        while not replies.endswith(END + b"\r\n"):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.name} does not answer")
            for probe in self.probes:
                probe.send_if_due()
            readable, writable, _ = select.select(readers, [self.client] if unsent else [], [], PROBE_INTERVAL_S)
            for probe in self.probes:
                if probe in readable:
                    probe.receive()
            if writable:
                unsent = unsent[self.client.send(unsent[:CHUNK_BYTES]) :]
            if self.client in readable:
                replies += receive(self.name, self.client)
        waits = self._await_probes()
        if (replies.startswith(b"-") or b"\r\n-" in replies) and (error := ERROR.search(replies)):
            raise Refused(f"{self.name}: {error[1].decode()}")
        return waits

    def _await_probes(self) -> Waits:
        while waiting := [probe for probe in self.probes if probe.is_waiting]:
            if not (answered := select.select(waiting, [], [], TIMEOUT_S)[0]):
                raise TimeoutError(f"{self.name} does not answer another client")
            for probe in answered:
                probe.receive()
        return Waits(*(probe.longest_s for probe in self.probes))

    def settle(self) -> Usage:
        """Waits until the process is idle. Returns what its background work has cost."""
        cpu_s, waits, deadline = 0.0, Waits(), time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            before = self.cpu_s()
            for probe in self.probes:
                probe.restart()
                probe.send()
            waits = waits.longest(self._await_probes())
            time.sleep(IDLE_S)
            if (used := self.cpu_s() - before) < IDLE_SHARE * IDLE_S:
                return Usage(cpu_s, waits if cpu_s else Waits())
            cpu_s += used
        raise TimeoutError(f"{self.name} does not become idle")

    def measure(self, request: bytes, with_background: bool) -> Usage:
        before = self.cpu_s()
        waits = self.send(request)
        # The clock of another process lags while one of its threads runs. None does while this one is on its core.
        own_cores = os.sched_getaffinity(0)
        os.sched_setaffinity(0, os.sched_getaffinity(self.pid))
        cpu_s = self.cpu_s() - before
        os.sched_setaffinity(0, own_cores)
        later = self.settle() if with_background else Usage(0.0, Waits())
        return Usage(cpu_s + later.cpu_s, waits.longest(later.waits))
