"""What all clients share. A subclass has a `library`, `start`, `add(token)`, and `remove(token)` unless it runs jobs."""

import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from failover.wire import HOST
from programs import spawned
from servers import BY_SENTINEL, CLUSTER, PLAIN
from tally import REFUSAL

HERE = Path(__file__).resolve().parent


class Failure(Exception):
    """Another process reports that a call failed."""


class Client(ExitStack):
    modes = (PLAIN, BY_SENTINEL, CLUSTER)
    runs_jobs, pause_s, prefix = False, 0.05, "token"
    # Whether the library may send a command again after a lost connection.
    resends = True
    # Whether it stores its data as a cache stores pages, so that a full cache evicts it.
    needs_noeviction = False

    def __init__(self, servers, mode=PLAIN, node=None):
        super().__init__()
        self.servers, self.mode, self.name = servers, mode, f"{self.library}, {f'node {node.number}' if node else mode}"
        # The nodes to which it may connect.
        self.nodes = [node or servers.nodes[0]] if mode == PLAIN else servers.nodes
        self.ports = [servers.port_of(node, mode) for node in self.nodes]
        self.addresses = [f"{HOST}:{port}" for port in self.ports]
        self.directory = Path(tempfile.mkdtemp(prefix=f"{self.library}-{mode}-", dir=servers.directory))
        self.log = self.directory / "log"
        self.process, self.log_read = None, 0
        self.log.touch()

    def spawn(self, command, **options):
        with self.log.open("ab") as log:
            self.process = self.enter_context(spawned(command, cwd=self.directory, **{"stdout": log, "stderr": log, **options}))

    def await_ready(self):
        """For a client that refuses calls while it starts."""

    def has_exited(self):
        return self.process is not None and self.process.poll() is not None

    def logged_refusals(self):
        """The error replies that the process has logged since the last call."""
        text = self.log.read_text(errors="replace")[self.log_read :]
        self.log_read += len(text)
        return [found[0] for found in REFUSAL.finditer(text)]

    def counts(self, tokens):
        """How often each token was added. By default it is the key of a counter."""
        with self.servers.connect() as connection:
            return [int(value or 0) for value in connection.ask(f"MGET {' '.join(tokens)}")]


class Program(Client):
    """A process that prints "ready", then answers each line `add TOKEN` or `remove TOKEN` with "ok" or the failure."""

    def converse(self, command, env):
        target = {"MODE": self.mode, "ADDRESSES": ",".join(self.addresses), "MASTER": self.servers.master_name}
        self.spawn(command, env=env | target, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def await_ready(self):
        assert self.process.stdout.readline() == "ready\n", self.log.read_text()

    def call(self, verb, token):
        print(verb, token, file=self.process.stdin, flush=True)
        if (line := self.process.stdout.readline()) != "ok\n":
            raise Failure(line or "the program has exited")

    def add(self, token):
        self.call("add", token)

    def remove(self, token):
        self.call("remove", token)
