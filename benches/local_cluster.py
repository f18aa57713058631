"""Launches raftcache processes on loopback, for the benchmarks and for the tests in Python."""

import binascii
import json
import random
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

LISTENERS = ("grpc", "http", "resp", "peer")
# Below the ephemeral ports, which any connection could take while a node is down, and above raftcache-jepsen's.
PORTS = range(30_100, 32_768)
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# Longest wait for any one thing. Far above a failover, so that a busy machine passes.
PATIENCE_S = 30
READY_S = 60
TURN_S = 2
SLOTS = 16_384


def slot_of(key: str) -> int:
    """For a key without a hash tag."""
    return binascii.crc_hqx(key.encode(), 0) % SLOTS


def unused_ports() -> Iterator[int]:
    for port in random.sample(PORTS, len(PORTS)):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield port


def free_ports() -> dict[str, list[int]]:
    """By listener, a port for each of three nodes."""
    ports = unused_ports()
    return {name: [next(ports) for _ in range(3)] for name in LISTENERS}


class Node:
    def __init__(self, number: int, ports: Iterator[int], directory: Path, listeners: Sequence[str] = (*LISTENERS, "resp_cluster")) -> None:
        self.number = number
        self.port = {name: next(ports) for name in listeners}
        self.address = {name: f"127.0.0.1:{port}" for name, port in self.port.items()}
        self.data = directory / f"node{number}"
        self.log = directory / f"node{number}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.headers = {"Content-Type": "application/json"}

    def request(self, path: str, body: object = None, headers: dict[str, str] | None = None) -> bytes:
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{self.address['http']}{path}"
        with HTTP.open(urllib.request.Request(url, data, self.headers | (headers or {})), timeout=PATIENCE_S) as reply:
            return bytes(reply.read())

    def metrics(self, name: str) -> dict[str, float]:
        """The series of a metric with labels."""
        lines = (line.rsplit(" ", 1) for line in self.request("/metrics").decode().splitlines() if line.startswith(f"raftcache_{name}{{"))
        return {series: float(value) for series, value in lines}

    def kill(self) -> None:
        if self.process:
            process, self.process = self.process, None
            process.kill()
            process.wait()

    def terminate(self) -> None:
        assert self.process, f"node {self.number} does not run"
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0, f"node {self.number} did not stop gracefully"
        self.process = None


class LocalCluster:
    """Isolated nodes get an empty environment and write to their log files. Others share both with this process."""

    def __init__(self, binary: str | Path, nodes: list[Node], flags: Sequence[str], *, isolated: bool) -> None:
        self.binary, self.nodes, self.flags, self.isolated = binary, nodes, flags, isolated
        self.client_flags: Sequence[str] = ()
        self.defaults: dict[str, object] = {"runtime.worker_threads": 1}
        # Further settings of every node.
        self.settings: dict[str, object] = {}
        # Keeps a restart from following `stop`, which another thread calls.
        self.lock, self.stopped = threading.Lock(), False

    @property
    def ports(self) -> dict[str, list[int]]:
        """By listener, the port of each node."""
        return {name: [node.port[name] for node in self.nodes] for name in LISTENERS}

    @property
    def processes(self) -> list[subprocess.Popen[bytes]]:
        return [node.process for node in self.nodes if node.process]

    def addresses(self, listener: str) -> str:
        return ",".join(node.address[listener] for node in self.nodes)

    def owners(self, keys: list[str]) -> list[int]:
        ranges = json.loads(self.nodes[0].request("/admin/placement"))["ranges"]
        shards = {slot: one["shard"] for one in ranges for slot in range(one["first"], one["last"] + 1)}
        return [shards[slot_of(key)] for key in keys]

    def key_of_each_shard(self) -> list[str]:
        keys = [f"k{number}" for number in range(200)]
        return [key for _, key in sorted(dict(zip(self.owners(keys), keys, strict=True)).items())]

    def program(self, node: Node) -> list[str | Path]:
        return [self.binary]

    def launch(self, node: Node) -> None:
        command = [*self.program(node), "serve", f"--node-id={node.number}", f"--data-dir={node.data}", f"--seeds={self.addresses('peer')}"]
        listen = {f"listen.{name}": address for name, address in node.address.items()}
        command += [*self.flags, *(f"--set={key}={value}" for key, value in (listen | self.defaults | self.settings).items())]
        with self.lock, ExitStack() as files:
            assert not self.stopped, "the cluster has stopped"
            log = files.enter_context(node.log.open("ab")) if self.isolated else None
            node.process = subprocess.Popen(command, env={} if self.isolated else None, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, *indexes: int) -> None:
        for at in indexes:
            self.nodes[at].kill()

    def start_again(self, *indexes: int) -> None:
        for at in indexes:
            self.launch(self.nodes[at])

    def stop(self) -> None:
        with self.lock:
            self.stopped = True
            for node in self.nodes:
                node.kill()

    def assert_alive(self) -> None:
        for node in self.nodes:
            if node.process and node.process.poll() is not None:
                tail = node.log.read_text(errors="replace")[-2000:] if self.isolated else "see its output above"
                raise AssertionError(f"node {node.number} exited with {node.process.returncode}:\n{tail}")

    def wait(self, what: str, condition: Callable[[], object], seconds: int = PATIENCE_S) -> None:
        deadline, error = time.monotonic() + seconds, None
        while time.monotonic() < deadline:
            self.assert_alive()
            try:
                if condition():
                    return
            except OSError as failure:
                error = failure
            time.sleep(0.1)
        raise AssertionError(f"waited {seconds} s for {what}; last error: {error}")

    def key_count(self, node: Node) -> str:
        command = [self.binary, "call", f"--addr={node.address['grpc']}", *self.client_flags, "DBSIZE"]
        asked = subprocess.run(command, capture_output=True, text=True, check=False)
        if asked.returncode != 0:
            raise ConnectionError(asked.stderr)
        return asked.stdout


def output(*command: object, timeout_s: float | None = 300) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True, timeout=timeout_s).stdout


def bench(binary: str, cluster: LocalCluster, *load: str, seconds: int = TURN_S) -> dict[str, Any]:
    flags = ["--json", "--threads=1", "--keys=10000", "--warmup=500ms", f"--duration={seconds}", "--via=resp-cluster"]
    addresses = f"--addr={cluster.addresses('resp')}"
    report: dict[str, Any] = json.loads(output(binary, "bench", *flags, addresses, *cluster.client_flags, *load))
    return report


AnyCluster = TypeVar("AnyCluster", bound=LocalCluster)


@contextmanager
def running_as(
    kind: type[AnyCluster], binary: str, settings: dict[str, object], ready_s: int, client_flags: Sequence[str] = (), count: int = 3
) -> Iterator[AnyCluster]:
    """Nodes with durability `memory`, once each of them reaches every shard."""
    with tempfile.TemporaryDirectory() as data, ExitStack() as stack:
        ports = unused_ports()
        nodes = [Node(number, ports, Path(data), LISTENERS) for number in range(1, count + 1)]
        cluster = kind(binary, nodes, ["--durability=memory", "--log-filter=error,openraft=off"], isolated=False)
        cluster.client_flags = client_flags
        cluster.settings = settings
        stack.callback(cluster.stop)
        for node in nodes:
            cluster.launch(node)
        for node in nodes:
            cluster.wait(f"node {node.number} to answer", partial(cluster.key_count, node), ready_s)
        yield cluster


@contextmanager
def running(binary: str, settings: Sequence[str] = (), client_flags: Sequence[str] = (), count: int = 3) -> Iterator[LocalCluster]:
    """As `running_as`, with settings in the form KEY=VALUE. The plain port also serves the cluster client of `bench`."""
    pairs = (setting.split("=", 1) for setting in ("resp.standalone=false", *settings))
    with running_as(LocalCluster, binary, {key: value for key, value in pairs}, READY_S, client_flags, count) as cluster:
        yield cluster
