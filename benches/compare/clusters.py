"""Clusters of local processes. Each is a context manager that leaves no process and no file behind."""

import base64
import binascii
import json
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from . import machine
from .protocols import http, resp

START_TIMEOUT_S = 120
WORKER_THREADS = (machine.CORES + 2) // 3


def addresses(ports):
    return ",".join(f"127.0.0.1:{port}" for port in ports)


def direct(port: int) -> int:
    """The default `link` of a cluster. A link maps the port of a node to the port that other nodes dial."""
    return port


def version(program):
    return re.search(r"\d+\.\d+\.\d+", machine.output(program, "--version"))[0]


def series(page: str, name: str) -> dict[str, float]:
    """The values of a metric by the text of their labels."""
    return {labels: float(value) for labels, value in re.findall(rf"^{name}(?:{{(.*)}})? (\S+)$", page, re.M)}


class Cluster:
    """A subclass has a `name`, and the methods `command`, `ready`, `target` and `describe`."""

    size = 3
    # The node that plain clients connect to.
    entry = 0

    def __init__(self, parent):
        self.parent = parent
        self.directory = None
        self.processes = {}
        self.filled_keys = 0

    def __enter__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="bench-", dir=self.parent))
        try:
            for node in range(self.size):
                self.start(node)
            self.form()
            self.wait(self.ready)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.processes:
            self.stop(node, signal.SIGKILL)
        shutil.rmtree(self.directory)

    def form(self):
        """Joins nodes that do not find each other by themselves."""

    def start(self, node):
        with open(self.directory / f"{node}.log", "ab") as log:
            self.processes[node] = subprocess.Popen(
                list(map(str, self.command(node))),
                cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )

    def stop(self, node, how):
        self.processes[node].send_signal(how)
        self.processes[node].wait(START_TIMEOUT_S)

    def restart(self, node):
        self.start(node)
        self.wait(self.ready)

    def pids(self):
        return [process.pid for process in self.processes.values()]

    def wait(self, condition):
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and all(p.poll() is None for p in self.processes.values()):
            try:
                if condition():
                    return
            except OSError:
                pass  # A node does not listen or serve yet.
            time.sleep(0.1)
        logs = "\n".join(log.read_text()[-600:] for log in sorted(self.directory.glob("*.log")))
        raise RuntimeError(f"{self.name} is not ready; its logs end with:\n{logs}")


class Raftcache(Cluster):
    def __init__(
        self, parent, binary, reads="quorum", durability="memory", shards=6, settings=(), size=3, is_column=False, link=direct,
        has_sentinels=False,
    ):
        super().__init__(parent)
        self.name = "raftcache"
        # The table names its shards.
        self.is_column = is_column
        self.binary, self.reads, self.durability = binary, reads, durability
        self.shards, self.settings, self.size = shards, settings, size
        listeners = ("grpc", "http", "peer", "resp", *(("sentinel", "resp_sentinel") if has_sentinels else ()))
        self.ports = {listener: machine.free_ports(size) for listener in listeners}
        self.dialled = list(map(link, self.ports["peer"]))

    def with_binary(self, binary):
        other = Raftcache(self.parent, binary, self.reads, self.durability, self.shards, self.settings, self.size)
        other.name = "other build"
        return other

    def command(self, node):
        return [
            self.binary, "serve", "--node-id", node + 1, "--zone", f"zone{node}",
            "--durability", self.durability, "--data-dir", self.directory / f"data{node}",
            "--expected-nodes", self.size, "--seeds", addresses(self.dialled),
            f"--set=advertise.peer=127.0.0.1:{self.dialled[node]}",
            *(f"--set=listen.{listener}=127.0.0.1:{ports[node]}" for listener, ports in self.ports.items()),
            f"--set=runtime.worker_threads={WORKER_THREADS}",
            # Plain and cluster clients share the port, as they do at the peers.
            "--set=resp.standalone=false",
            *([] if self.shards == "default" else [f"--set=cluster.shards={self.shards}"]),
            f"--set=cluster.linearizable_reads={self.reads}",
            *(f"--set={setting}" for setting in self.settings),
        ]

    def ready(self):
        for port in self.ports["http"]:
            http(port, "/ready")
        return True

    def form(self):
        # A leader that moves during a run makes cluster clients fail with MOVED.
        self.wait(self.balanced)

    def led(self) -> list[int]:
        """The number of shards that each node leads."""
        return [int(sum(self.metric(node, "raftcache_shard_leader").values())) for node in range(self.size)]

    def balanced(self):
        led = self.led()
        return (sum(led) > 0 if self.shards in ("auto", "default") else sum(led) == self.shards) and max(led) - min(led) <= 1

    def _choose_leader(self, shard: int, node: int) -> None:
        """The cluster does not move leaders that an operator chose."""
        address = addresses([self.ports["grpc"][self.entry]])
        machine.output(self.binary, "leader", "transfer", shard, "--to", node + 1, "--addr", address)

    def pin_leaders(self) -> None:
        """Keeps each leader where it is. Otherwise the leaders follow steady clients."""
        for node in range(self.size):
            for labels, leads in self.metric(node, "raftcache_shard_leader").items():
                if leads:
                    self._choose_leader(int(re.findall(r'shard="(\d+)"', labels)[0]), node)

    def gather_leaders(self) -> None:
        """Makes the entry node lead every shard."""
        for shard in range(self.shards):
            self._choose_leader(shard, self.entry)
        self.wait(self.has_gathered_leaders)

    def has_gathered_leaders(self) -> bool:
        return sum(self.metric(self.entry, "raftcache_shard_leader").values()) == self.shards

    def master(self) -> int:
        """Waits until exactly one node is the master. Needs `has_sentinels`."""
        def masters() -> list[int]:
            return [node for node, port in enumerate(self.ports["resp_sentinel"]) if resp(port, "ROLE")[0] == "master"]

        self.wait(lambda: len(masters()) == 1)
        return masters()[0]

    def master_leads(self) -> bool:
        return bool(self.led()[self.master()])

    def slot_layout(self) -> str:
        table = json.loads(http(self.ports["http"][self.entry], "/status"))["table"]
        return str(table.get("slot_layout", {}).get("state", "not gathered"))

    def metrics_page(self, node: int) -> str:
        return http(self.ports["http"][node], "/metrics")

    def metric(self, node, name):
        return series(self.metrics_page(node), name)

    def target(self, via):
        return ["--via", via, "--addr", addresses(self.ports["resp" if "resp" in via else "http" if via == "http" else "grpc"])]

    def resp_ports(self) -> list[int]:
        return self.ports["resp"]

    def leader(self, key):
        slot = binascii.crc_hqx(key.encode(), 0) % 16384
        for first, last, leader, *_ in resp(self.ports["resp"][0], "CLUSTER SLOTS"):
            if first <= slot <= last:
                return self.ports["resp"].index(leader[1])
        raise RuntimeError(f"slot {slot} has no leader")

    def write(self, node, key):
        http(self.ports["http"][node], f"/cache/{key}", "PUT", {"value": "value"})

    def describe(self):
        disk = "" if self.durability == "memory" else f" on {machine.file_system(self.parent)}"
        shards = "" if self.is_column else f"shards: {self.shards}, "
        return (
            f"{self.name} {version(self.binary)}: {self.durability}{disk}, a write waits for 2 of 3 replicas, "
            f"{shards}worker threads a node: {WORKER_THREADS}"
        )


class Etcd(Cluster):
    name = "etcd"

    def __init__(self, parent, link=direct):
        machine.require("etcd")
        super().__init__(parent)
        self.ports = machine.free_ports(3)
        self.peer_ports = machine.free_ports(3)
        self.peers = [f"http://127.0.0.1:{link(port)}" for port in self.peer_ports]

    def command(self, node):
        client, peer = f"http://127.0.0.1:{self.ports[node]}", self.peers[node]
        return [
            "etcd", "--name", f"e{node}", "--data-dir", f"data{node}",
            "--logger", "zap", "--log-level", "error", "--quota-backend-bytes", 8 * 2**30,
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", f"http://127.0.0.1:{self.peer_ports[node]}", "--initial-advertise-peer-urls", peer,
            "--initial-cluster", ",".join(f"e{i}={url}" for i, url in enumerate(self.peers)),
        ]

    def ready(self):
        return all("true" in http(port, "/health") for port in self.ports)

    def target(self, _via):
        return ["--target", "etcd", "--addr", addresses(self.ports)]

    def leader(self, _key):
        for node, port in enumerate(self.ports):
            status = json.loads(http(port, "/v3/maintenance/status", "POST", {}))
            if status.get("leader") == status["header"]["member_id"]:
                return node
        raise RuntimeError("etcd has no leader")

    def write(self, node, key):
        encoded = base64.b64encode(key.encode()).decode()
        http(self.ports[node], "/v3/kv/put", "POST", {"key": encoded, "value": encoded})

    def describe(self):
        disk = machine.file_system(self.parent)
        return f"etcd {version('etcd')}: flushed to {disk}, a write waits for 2 of 3 members, linearizable reads"


class RedisCluster(Cluster):
    size = 6

    def __init__(self, parent):
        self.server, self.cli = machine.peer_program("server"), machine.peer_program("cli")
        self.name = f"{self.server.removesuffix('-server').title()} Cluster"
        super().__init__(parent)
        self.ports = machine.free_ports(self.size)

    def command(self, node):
        return [
            self.server, "--bind", "127.0.0.1", "--port", self.ports[node],
            "--save", "", "--appendonly", "no", "--dbfilename", f"{node}.rdb",
            "--cluster-enabled", "yes", "--cluster-config-file", f"{node}.conf",
            "--repl-diskless-sync-delay", 0,
            # With the default limit, large values can make a master drop its replica.
            "--client-output-buffer-limit", "replica", "2gb", 0, 0,
        ]

    def form(self):
        self.wait(lambda: all(resp(port, "PING") for port in self.ports))
        nodes = addresses(self.ports).split(",")
        machine.output(self.cli, "--cluster", "create", *nodes, "--cluster-replicas", 1, "--cluster-yes")

    def ready(self):
        replicas = sum("state=online" in resp(port, "INFO replication") for port in self.ports)
        return replicas == 3 and all("cluster_state:ok" in resp(port, "CLUSTER INFO") for port in self.ports)

    def target(self, _via):
        return ["--target", "redis-cluster", "--addr", addresses(self.ports[:3])]

    def resp_ports(self) -> list[int]:
        return self.ports[:3]

    def describe(self):
        return (
            f"{self.name} {version(self.server)}: memory, 3 masters and 3 asynchronous replicas, "
            "a write waits for no replica"
        )


class Primary(Cluster):
    """Node 0 is the primary of the two others."""

    def __init__(self, parent: Path, is_durable: bool, link: Callable[[int], int] = direct) -> None:
        super().__init__(parent)
        self.server, self.ports = machine.peer_program("server"), machine.free_ports(self.size)
        self.name, self.is_durable = self.server.removesuffix("-server").title(), is_durable
        self.dialled = link(self.ports[0])

    def command(self, node: int) -> list[object]:
        (self.directory / f"data{node}").mkdir(exist_ok=True)
        return [
            self.server, "--bind", "127.0.0.1", "--port", self.ports[node], "--dir", f"data{node}",
            "--save", "", "--repl-diskless-sync-delay", 0,
            *(["--appendonly", "yes", "--appendfsync", "always"] if self.is_durable else []),
            *(["--replicaof", "127.0.0.1", self.dialled] if node else []),
            # With the default limit, large values can make the primary drop a replica.
            "--client-output-buffer-limit", "replica", "2gb", 0, 0,
        ]

    def ready(self) -> bool:
        return resp(self.ports[0], "INFO replication").count("state=online") == self.size - 1

    def has_replicated(self) -> bool:
        """Whether both replicas have applied all that the primary had when asked."""
        first, *others = (int(re.search(r"master_repl_offset:(\d+)", resp(port, "INFO replication"))[1]) for port in self.ports)
        return min(others) >= first

    def resp_ports(self) -> list[int]:
        return self.ports[:1]

    def describe(self) -> str:
        return f"{self.name} {version(self.server)}: a primary and 2 asynchronous replicas; beside wal, all with appendfsync always"


class SingleServer(Cluster):
    size = 1

    def __init__(self, parent: Path) -> None:
        super().__init__(parent)
        self.server, self.ports = machine.peer_program("server"), machine.free_ports(1)
        self.name = self.server.removesuffix("-server").title()

    def command(self, node: int) -> list[object]:
        return [self.server, "--bind", "127.0.0.1", "--port", self.ports[node], "--save", ""]

    def ready(self) -> bool:
        return resp(self.ports[0], "PING") == "PONG"

    def resp_ports(self) -> list[int]:
        return self.ports

    def describe(self) -> str:
        return f"{self.name} {version(self.server)}: one process, without replicas"
