"""Sends commands to one process, and measures its CPU time and the wait of another client's PING."""

import os
import re
import select
import socket
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from ..raw_client import encode

TIMEOUT_S = 60
CHUNK_BYTES = 1 << 18
# The bystander's pause. Shorter work meets no PING, and is not charged for any.
PING_INTERVAL_S = 0.002
# A process is idle if it uses less than this share of a core during this time.
IDLE_SHARE = 0.25
IDLE_S = 0.006
# Replies are not parsed, because that would delay the bystander. This one follows the last.
END = b"end-of-the-replies"
ERROR = re.compile(rb"(?:\A|\r\n)-(?!inf)([A-Za-z]{3}[ -~]*)\r\n")

Command = Sequence[bytes]


class Refused(Exception):
    """A command got an error."""


@dataclass(frozen=True)
class Usage:
    cpu_s: float
    wait_s: float


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@lru_cache(maxsize=4096)
def bulk(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)


def pipeline(commands: Iterable[Command]) -> bytes:
    return b"".join([b"*%d\r\n%b" % (len(command), b"".join(map(bulk, command))) for command in [*commands, [b"ECHO", END]]])


class Meter:
    def __init__(self, name: str, port: int, pid: int, greeting: Sequence[Command] = ()) -> None:
        self.name, self.port, self.pid, self.greeting = name, port, pid, greeting
        self._connect()
        self.flags = self._command_flags()

    def _connect(self) -> None:
        self.client, self.bystander = connect(self.port), connect(self.port)
        self.client.setblocking(False)
        self.send(pipeline(self.greeting))

    def reconnect(self) -> None:
        """Drops unread replies and the state of the connections."""
        self.client.close()
        self.bystander.close()
        self._connect()

    def _command_flags(self) -> dict[str, set[str]]:
        """By name, such as `get` or `object|encoding`. A command that only holds subcommands is left out."""
        rows = [row for command in self.ask(b"COMMAND") for row in [command, *command[9]]]
        return {row[0].decode().lower(): {flag.decode() for flag in row[2]} for row in rows if not row[9] or row[1] == -1}

    def ask(self, *command: bytes) -> Any:
        """One command with its parsed reply."""
        self.bystander.sendall(encode(*command))
        with self.bystander.makefile("rb") as stream:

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

    def send(self, request: bytes) -> float:
        """Sends a `pipeline` and reads its replies. Returns the longest wait of a PING meanwhile."""
        unsent, replies = memoryview(request), bytearray()
        began = time.monotonic()
        answered, longest = began, 0.0
        pinged: float | None = None
        while pinged is not None or not replies.endswith(END + b"\r\n"):
            now = time.monotonic()
            if now > began + TIMEOUT_S:
                raise TimeoutError(f"{self.name} does not answer")
            if pinged is None and now >= answered + PING_INTERVAL_S:
                self.bystander.sendall(b"PING\r\n")
                pinged = now
            readable, writable, _ = select.select([self.client, self.bystander], [self.client] if unsent else [], [], PING_INTERVAL_S)
            if self.bystander in readable:
                self._receive(self.bystander)
                answered = time.monotonic()
                longest, pinged = max(longest, answered - (pinged or answered)), None
            if writable:
                unsent = unsent[self.client.send(unsent[:CHUNK_BYTES]) :]
            if self.client in readable:
                replies += self._receive(self.client)
        if (replies.startswith(b"-") or b"\r\n-" in replies) and (error := ERROR.search(replies)):
            raise Refused(f"{self.name}: {error[1].decode()}")
        return longest

    def _receive(self, connection: socket.socket) -> bytes:
        if not (chunk := connection.recv(CHUNK_BYTES)):
            raise ConnectionError(f"{self.name} closed the connection")
        return chunk

    def settle(self) -> Usage:
        """Waits until the process is idle. Returns what its background work has cost."""
        cpu_s, wait_s, deadline = 0.0, 0.0, time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            before, began = self.cpu_s(), time.monotonic()
            self.bystander.sendall(b"PING\r\n")
            self._receive(self.bystander)
            wait_s = max(wait_s, time.monotonic() - began)
            time.sleep(IDLE_S)
            if (used := self.cpu_s() - before) < IDLE_SHARE * IDLE_S:
                return Usage(cpu_s, wait_s if cpu_s else 0.0)
            cpu_s += used
        raise TimeoutError(f"{self.name} does not become idle")

    def measure(self, request: bytes, with_background: bool) -> Usage:
        before = self.cpu_s()
        wait_s = self.send(request)
        # The clock of another process lags while one of its threads runs. None does while this one is on its core.
        own_cores = os.sched_getaffinity(0)
        os.sched_setaffinity(0, os.sched_getaffinity(self.pid))
        cpu_s = self.cpu_s() - before
        os.sched_setaffinity(0, own_cores)
        later = self.settle() if with_background else Usage(0.0, 0.0)
        return Usage(cpu_s + later.cpu_s, max(wait_s, later.wait_s))
