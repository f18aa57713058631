"""Starts the clusters of one row, and lets them take turns. An error or a wrong reply raises RuntimeError."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from ..bench import Bench
from ..clusters import Cluster, Etcd, Primary, Raftcache
from ..counters import Counters
from ..protocols import resp
from ..shapes import workloads
from ..shapes.network import Network
from ..shapes.workloads import Side, Turn
from .rows import GATHER_S, ONE, SIX, Calls, Rival, Row
from .zookeeper import ZooKeeper

KEYS = 5000
CONNECTIONS = 6
# shape_load has the same share.
WARM_UP_SHARE = 0.2
# Java compiles the hot code meanwhile.
ZOOKEEPER_WARM_UP_TURNS = 10
MASTER_LEADS_S = 15


@dataclass
class Contender:
    name: str
    cluster: Cluster
    # SIX or ONE. A rival has none.
    kind: str | None = None
    turns: list[Turn] = field(default_factory=list)
    # The turns after which six had gathered its slots, or the master of one led.
    settled_turns: int = 0


@dataclass(frozen=True)
class Result:
    row: Row
    # By kind: our cluster, and the rival or the other build.
    pairs: dict[str, tuple[Contender, Contender]]

    @property
    def contenders(self) -> list[Contender]:
        """Ours come first."""
        return list({pair[side].name: pair[side] for side in (0, 1) for pair in self.pairs.values()}.values())


class Contest:
    def __init__(self, bench: Bench, program: Path, row: Row) -> None:
        self.bench, self.options, self.program, self.row = bench, bench.options, program, row
        self.link = Network(bench, program, row.round_trip_ms).link
        self.shapes = workloads.shapes(program)
        # Before the turns of a side. It does not count.
        self.first_load_s = max(self.options.seconds / 3, 0.3)

    def measure(self) -> Result:
        """The clusters end with the context of the bench."""
        rival = None if self.options.against else Contender(self.row.rival.value, self._rival())
        result = Result(self.row, {
            kind: (self._ours(kind, kind, self.options.binary), rival or self._ours(f"other {kind}", kind, self.options.against))
            for kind in self.options.clusters
        })
        with ThreadPoolExecutor(len(result.contenders)) as pool:
            list(pool.map(self.bench.start, (contender.cluster for contender in result.contenders)))
        if rival:
            is_java = isinstance(rival.cluster, ZooKeeper)
            self._load(rival, ZOOKEEPER_WARM_UP_TURNS * self.options.seconds if is_java else self.first_load_s)
        # A pair of builds takes adjacent turns.
        order = result.contenders if rival else [contender for pair in result.pairs.values() for contender in pair]
        self.bench.alternate(*((contender,) for contender in order), run=self._turn)
        return result

    def _rival(self) -> Cluster:
        directory = self.options.data_dir
        match self.row.rival:
            case Rival.ZOOKEEPER:
                return ZooKeeper(directory)
            case Rival.ETCD:
                return Etcd(directory, self.link)
            case Rival.VALKEY:
                return Primary(directory, is_durable=True, link=self.link)

    def _ours(self, name: str, kind: str, binary: Path) -> Contender:
        cluster = Raftcache(
            self.options.data_dir, binary, durability="wal", shards="auto" if kind == ONE else "default", has_sentinels=kind == ONE,
            # The server's default, which the other benchmarks turn off.
            settings=["resp.standalone=true"], link=self.link,
        )
        return Contender(name, cluster, kind)

    def _warm_up(self, ours: Contender) -> None:
        is_gathering = ours.kind == SIX and self.row.spans_shards
        self._load(ours, GATHER_S / (1 + WARM_UP_SHARE) if is_gathering else self.first_load_s)
        deadline = time.monotonic() + MASTER_LEADS_S
        has_master_clients = ours.kind == ONE and not isinstance(self.row.load, Calls)
        while has_master_clients and not ours.cluster.master_leads() and time.monotonic() < deadline:
            self._load(ours, 1)

    def _turn(self, contender: Contender) -> None:
        if contender.kind and not contender.turns:
            self._warm_up(contender)
        contender.turns.append(self._load(contender, self.options.seconds))
        if contender.kind:
            cluster = contender.cluster
            contender.settled_turns += cluster.master_leads() if contender.kind == ONE else cluster.slot_layout() == "gathered"

    def _load(self, contender: Contender, seconds: float) -> Turn:
        cluster, load = contender.cluster, self.row.load
        if isinstance(cluster, ZooKeeper):
            command: list[object] = [self.program, "zookeeper", CONNECTIONS, KEYS]
            return workloads.generate(command, cluster, cluster.ports, seconds, self.row.clients, self.options.value_bytes)
        return self._calls(cluster, load, seconds) if isinstance(load, Calls) else self._shape(contender, load, seconds)

    def _calls(self, cluster: Cluster, load: Calls, seconds: float) -> Turn:
        flags = {
            "via": load.via, "op": load.op, "callers": self.row.clients, "connections": CONNECTIONS, "keys": KEYS,
            "value_bytes": self.options.value_bytes, "pids": ",".join(map(str, cluster.pids())),
            "warmup": f"{seconds * WARM_UP_SHARE * 1000:.0f}ms", "duration": f"{seconds * 1000:.0f}ms",
        }
        counters = Counters(cluster)
        report = self.bench.finish(self.bench.spawn(cluster, flags))
        used = counters.used()
        # The first run of a row that reads has written the keys.
        cluster.filled_keys = KEYS
        if not report["operations"] and not report["errors"]:
            raise RuntimeError(f"{cluster.name} answered nothing within {seconds:.2g} s; give more --seconds")
        if report["errors"] or report["missed"]:
            problems = {name: report[name] for name in ("errors", "missed", "error_example")}
            raise RuntimeError(f"{cluster.name}: {problems}")
        # The report leaves out the operations of the warm-up, which the nodes have counted.
        costs = used.per(used.client_operations or report["operations"])
        return Turn(report["operations_per_second"], costs._replace(cpu_us=report["cpu_us_per_operation"]))

    def _shape(self, contender: Contender, name: str, seconds: float) -> Turn:
        cluster, kind = contender.cluster, contender.kind
        master_port = cluster.ports["resp_sentinel"][cluster.master()] if kind == ONE else None
        side = Side(contender.name, cluster, waits=kind is None, through=master_port, is_spread=kind == SIX)
        resp(side.port, "FLUSHALL SYNC")
        turn = replace(self.shapes[name], clients=self.row.clients, value_bytes=self.options.value_bytes).run(side, seconds)
        if isinstance(cluster, Primary):
            # Replicas that lag would take CPU time from the next side.
            cluster.wait(cluster.has_replicated)
        return turn
