"""Three raftcache processes on loopback, with durability `memory`."""

import json
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

LISTENERS = ("grpc", "http", "resp", "peer")
READY_S = 60
TURN_S = 2


@dataclass
class LocalCluster:
    ports: dict[str, list[int]]
    """By listener, the port of each node."""
    client_flags: Sequence[str]
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def addresses(self, listener: str) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports[listener])

    def kill(self, *indexes: int) -> None:
        for at in indexes:
            self.processes[at].kill()
            self.processes[at].wait()

    def start_again(self, *indexes: int) -> None:
        for at in indexes:
            self.processes[at] = subprocess.Popen(self.processes[at].args)


def output(*command: object, timeout_s: float | None = 300) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True, timeout=timeout_s).stdout


def bench(binary: str, cluster: LocalCluster, *load: str, seconds: int = TURN_S) -> dict[str, Any]:
    flags = ["--json", "--threads=1", "--keys=10000", "--warmup=500ms", f"--duration={seconds}", "--via=resp-cluster"]
    addresses = f"--addr={cluster.addresses('resp')}"
    report: dict[str, Any] = json.loads(output(binary, "bench", *flags, addresses, *cluster.client_flags, *load))
    return report


def free_ports() -> dict[str, list[int]]:
    with ExitStack() as held:
        return {
            name: [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
            for name in LISTENERS
        }


@contextmanager
def running(binary: str, settings: Sequence[str] = (), client_flags: Sequence[str] = ()) -> Iterator[LocalCluster]:
    cluster = LocalCluster(free_ports(), client_flags)
    with tempfile.TemporaryDirectory() as data, ExitStack() as nodes:
        for at in range(3):
            command = [binary, "serve", f"--node-id={at + 1}", f"--data-dir={data}/{at}", "--durability=memory"]
            command += [f"--seeds={cluster.addresses('peer')}", "--log-filter=error,openraft=off"]
            command += [f"--{name}=127.0.0.1:{ports[at]}" for name, ports in cluster.ports.items()]
            command += [f"--set={setting}" for setting in ("runtime.worker_threads=1", *settings)]
            cluster.processes.append(subprocess.Popen(command))
            nodes.callback(cluster.kill, at)
        deadline = time.monotonic() + READY_S
        for port in cluster.ports["grpc"]:
            size = [binary, "call", f"--addr=127.0.0.1:{port}", *client_flags, "DBSIZE"]
            while (asked := subprocess.run(size, capture_output=True, text=True, check=False)).returncode != 0:
                if time.monotonic() > deadline:
                    raise TimeoutError(asked.stderr)
                time.sleep(0.2)
        yield cluster
