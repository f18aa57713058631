"""A client that repeats one step at a fixed pace, and tells rejected, unknown and unexpected outcomes apart."""

import itertools
import random
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPException
from typing import Any

from benches.local_cluster import PATIENCE_S, Node
from tests.libraries.failover.wire import Connection, ErrorReply
from tests.soak.register import Register, Violation
from tests.soak.tally import Tally

# A line that is split at spaces, or its words.
Command = str | tuple[str, ...]
KEYS = 200
# A client that was held up makes up for at most this many steps.
BACKLOG_STEPS = 5


class Rejected(Exception):
    """The request was not applied."""


class Unknown(Exception):
    """The request may have been applied, or may be applied later."""


def encode(*commands: Command) -> bytes:
    lines = []
    for command in commands:
        words = command.split() if isinstance(command, str) else command
        lines += [f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]
    return "".join(lines).encode("ascii")


def checked(reply: Any) -> Any:
    """Raises the first error in the reply. Only those of a failover or of overload are expected."""
    if isinstance(reply, ErrorReply):
        text = str(reply)
        if text.removeprefix("ERR ").startswith(("TRYAGAIN", "CLUSTERDOWN")):
            raise Rejected(text)
        # RESP names the reason `internal` only in the text.
        if text.startswith("UNKNOWN") and "internal" not in text:
            raise Unknown(text)
        raise Violation(f"unexpected error: {text}")
    if isinstance(reply, list):
        for element in reply:
            checked(element)
    return reply


def expect(seen: object, expected: object) -> None:
    if seen != expected:
        raise Violation(f"got {seen!r:.300}, expected {expected!r:.300}")


class Client:
    """Writes at the node `home`, and reads at any node. Connections last until they fail."""

    def __init__(self, name: str, nodes: Sequence[Node], home: Node, spared: Node, tally: Tally) -> None:
        self.name, self.nodes, self.home, self.spared, self.tally = name, nodes, home, spared, tally
        self.random = random.Random(name)
        self.numbers = itertools.count(1)
        self.registers: dict[str, Register] = {}
        self.connections: dict[tuple[int, str], Connection] = {}

    def any_node(self) -> Node:
        return self.random.choice(self.nodes)

    def unique(self) -> str:
        return str(next(self.numbers))

    def any_key(self) -> str:
        """Some keys are hot, and others so cold that they are evicted between two uses."""
        return f"{self.name}:{int(KEYS * self.random.random() ** 4)}"

    def recent_key(self) -> str:
        """A hash tag that changes each minute, so that growing values are left to eviction."""
        return f"{{{self.name}:{self.tally.now_s() // 60:.0f}}}"

    def register(self, key: str) -> Register:
        return self.registers.setdefault(key, Register(key))

    def observe(self, key: str, value: str | None) -> None:
        register = self.register(key)
        absence = "reads of a still absent key" if register.value is None else "reads of a newly absent key"
        self.tally.count(absence if value is None else "reads of a value")
        register.read(value)

    @contextmanager
    def writing(self, *keys: str) -> Iterator[str]:
        """Yields a new value for the keys. The write counts as acknowledged unless the block raises."""
        value = self.unique()
        for key in keys:
            self.register(key).sent(value)
        try:
            yield value
        except Rejected:
            for key in keys:
                self.register(key).rejected(value)
            raise
        for key in keys:
            self.register(key).acknowledged(value)

    @contextmanager
    def reaching(self, node: Node) -> Iterator[None]:
        """Turns a network error into an outcome. A busy machine explains a time-out, but only a kill explains the others."""
        try:
            yield
        except (OSError, HTTPException) as error:
            text = f"node {node.number}: {error!r}"
            if node is self.spared and not isinstance(error, TimeoutError):
                raise Violation(text) from error
            raise (Rejected if isinstance(error, ConnectionRefusedError) else Unknown)(text) from error

    @contextmanager
    def connection(self, node: Node, purpose: str = "commands") -> Iterator[Connection]:
        """Closes the connection if the block raises, because replies may be outstanding."""
        with self.reaching(node):
            connection = self.connections.pop((node.number, purpose), None) or Connection(node.port["resp"], PATIENCE_S)
            try:
                yield connection
            except BaseException:
                connection.socket.close()
                raise
            self.connections[node.number, purpose] = connection

    def send(self, connection: Connection, *commands: Command) -> None:
        self.tally.count("commands", len(commands))
        connection.socket.sendall(encode(*commands))

    def exchange(self, connection: Connection, *commands: Command) -> list[Any]:
        self.send(connection, *commands)
        return [connection.read() for _ in commands]

    def pipeline(self, node: Node, *commands: Command) -> list[Any]:
        """The replies, which may be errors."""
        with self.connection(node) as connection:
            return self.exchange(connection, *commands)

    def ask(self, node: Node, *commands: Command) -> Any:
        """The last reply. Raises if any is an error."""
        return checked(self.pipeline(node, *commands))[-1]

    def run(self, step: Callable[["Client"], None], interval_s: float, stop: threading.Event) -> None:
        due = time.monotonic() + self.random.random() * interval_s
        while not stop.wait(max(due - time.monotonic(), 0)):
            try:
                step(self)
                self.tally.completed_step(self.name)
            except (Rejected, Unknown) as error:
                outcome = type(error).__name__.lower()
                self.tally.count(f"steps {outcome}")
                self.tally.log(f"{self.name}: {outcome}: {error}")
            except Exception as error:  # noqa: BLE001 - A reply of the wrong form can raise anything, and fails the run.
                self.tally.fail(f"{self.name}: {error!r}")
                self.tally.log(traceback.format_exc())
            due = max(due + interval_s, time.monotonic() - BACKLOG_STEPS * interval_s)
        for connection in self.connections.values():
            connection.socket.close()
