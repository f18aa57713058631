"""The clusters of one row, and runs of `raftcache bench` against them."""

import json
import subprocess
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from . import machine
from .clusters import Etcd, Primary, Raftcache, RedisCluster, SingleServer

WARMUP_S = 1
RUN_TIMEOUT_S = 1800


class Bench(ExitStack):
    """A load is a dict of flags of `raftcache bench`. Leaving the context ends all that was started."""

    def __init__(self, options, server):
        super().__init__()
        self.options, self.server = options, server
        self.systems = set()
        self.peers = {}
        self.failures = []

    @contextmanager
    def noting_failure(self, work: str) -> Iterator[None]:
        """Prints and records an error, so that the run goes on. The row then counts as broken."""
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            self.failures.append(f"{work}: {error}".partition("\n")[0])

    def start(self, cluster):
        self.systems.add(cluster.describe())
        return self.enter_context(cluster)

    def raftcache(self, **settings):
        return self.start(Raftcache(self.options.data_dir, self.server, **settings))

    def _peer(self, ours, make, kind):
        key = ours if self.options.against else kind
        if key not in self.peers:
            self.peers[key] = self.start(ours.with_binary(self.options.against) if key is ours else make())
            self.callback(self.peers.pop, key)
        return self.peers[key]

    def etcd(self, ours):
        """The peer of `ours`: etcd, or with --against the other build."""
        return self._peer(ours, lambda: Etcd(ours.parent if ours.durability == "wal" else machine.tmpfs()), Etcd)

    def redis(self, ours):
        """The peer of `ours`: a cluster of Valkey or Redis, or with --against the other build."""
        return self._peer(ours, lambda: RedisCluster(ours.parent), RedisCluster)

    def primary(self, ours: Raftcache) -> Raftcache | Primary:
        """The peer of `ours`: Valkey or Redis with two replicas, or with --against the other build."""
        return self._peer(ours, lambda: Primary(ours.parent, ours.durability == "wal"), ours.durability)

    def single_server(self, ours: Raftcache) -> Raftcache | SingleServer:
        """The peer of `ours`: one process of Valkey or Redis, or with --against the other build."""
        return self._peer(ours, lambda: SingleServer(ours.parent), SingleServer)

    def spawn(self, cluster, load):
        options = self.options
        flags = {"keys": options.keys, "warmup": WARMUP_S, "duration": options.seconds, **load}
        command = [options.binary, "bench", "--json", f"--threads={options.threads}"]
        command += cluster.target(flags.pop("via"))
        if "node" in flags:
            command[-1] = command[-1].split(",")[flags.pop("node")]
        command += [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        if cluster.filled_keys >= flags["keys"]:
            command.append("--no-fill")
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    @staticmethod
    def finish(process):
        # The exit code is also 1 after failed operations; those are in the report.
        report, progress = process.communicate(timeout=RUN_TIMEOUT_S)
        if not report:
            raise RuntimeError(f"raftcache bench: {progress.strip()}")
        return json.loads(report)

    def fill(self, cluster, keys):
        if cluster.filled_keys < keys:
            load = dict(via="resp-cluster", op="get", keys=keys, rate=1, warmup=0, duration=1)
            self.finish(self.spawn(cluster, load))
            cluster.filled_keys = keys

    def run(self, cluster, load, background=None):
        """The generator's report. That of a second load at the same time is under "background"."""
        if load["op"] != "set":
            self.fill(cluster, load.get("keys", self.options.keys))
        second = background and self.spawn(cluster, background)
        report = self.finish(self.spawn(cluster, {**load, "pids": ",".join(map(str, cluster.pids()))}))
        if second:
            report["background"] = self.finish(second)
        return report

    def alternate(self, *sides, run=None):
        """Runs each side (arguments of `run`) once a round. Returns a list of reports for each side."""
        reports = [[] for _ in sides]
        order = list(zip(sides, reports))
        for _ in range(self.options.rounds):
            for side, runs in order:
                runs.append((run or self.run)(*side))
            order.reverse()
        return reports
