"""A web request on a network, and single reads that cost more than they should. Each row has clusters of its own."""

import signal
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from copy import copy
from dataclasses import dataclass
from functools import partial
from statistics import median

from ..bench import Bench
from ..clusters import Cluster, Primary, Raftcache
from ..costs.meter import connect
from ..haproxy import Haproxy
from ..protocols import resp
from ..raw_client import encode
from ..shapes import workloads
from ..shapes.network import Network
from ..shapes.workloads import Shape, Side
from .beside_valkey import VALKEY
from .recorder import Recorder
from .results import Row

OURS = "raftcache"
TURNS = 5
SECONDS = 3
ROUND_TRIP_MS = 1
AFTER_RESTART_S = 60
# How long the load runs at most before the turns, until the master of a new cluster leads.
SETTLE_S = 15
TTL_MS = 5
# Log time and the client's clock round differently.
EXPIRED_FOR_MS = 2


@dataclass(frozen=True)
class Measure:
    title: str
    run: Callable[[Bench], Row]


def in_turns(bench: Bench, ours: Callable[[], float], peer: Callable[[], float]) -> Row:
    return dict(zip((OURS, VALKEY), bench.alternate((ours,), (peer,), run=lambda side: side()), strict=True))


def _shape(bench: Bench, name: str) -> Shape:
    return workloads.shapes(workloads.build(bench.options.data_dir))[name]


def _kill_master(cluster: Raftcache, balancer: Haproxy) -> None:
    """Starts it again once the others take writes."""
    node = cluster.master()
    cluster.stop(node, signal.SIGKILL)
    balancer.wait(lambda: resp(balancer.port, "SET after-the-kill 1"))
    cluster.restart(node)


def _web(bench: Bench, *, has_leases: bool, kills: bool = False) -> Row:
    """Requests a second. A client reaches HAProxy over the delay, and HAProxy reaches the servers without."""
    directory, seconds, shape = bench.options.data_dir, bench.options.seconds, _shape(bench, "web")
    link = Network(bench, shape.program, ROUND_TRIP_MS).link
    start = partial(bench.raftcache, durability="wal", link=link)
    cluster = start(shards="auto", reads="lease", has_sentinels=True) if has_leases else start(shards="default")
    if has_leases:
        cluster.master()
    balancer = bench.start(Haproxy.to_master(cluster) if has_leases else Haproxy.spreading(directory, cluster.resp_ports()))
    ours = Side(OURS, cluster, through=link(balancer.port))
    primary = bench.start(Primary(directory, is_durable=True, link=link))
    peer = Side(VALKEY, primary, through=link(bench.start(Haproxy.spreading(directory, primary.resp_ports())).port))
    settled = time.monotonic() + SETTLE_S
    while has_leases and not cluster.master_leads() and time.monotonic() < settled:
        shape.run(ours, 1)
    if kills:
        shape.run(ours, seconds)
        _kill_master(cluster, balancer)
        # With its warm-up, a turn is a fifth longer.
        shape.run(ours, AFTER_RESTART_S / 1.2)
    row = in_turns(bench, lambda: shape.run(ours, seconds).per_second, lambda: shape.run(peer, seconds).per_second)
    if has_leases and not cluster.master_leads():
        raise RuntimeError("the master does not lead")
    return row


def _on_loopback(bench: Bench, turn: Callable[[Cluster], float]) -> Row:
    cluster = bench.raftcache(durability="wal", shards="default")
    primary = bench.start(Primary(bench.options.data_dir, is_durable=True))
    return in_turns(bench, partial(turn, cluster), partial(turn, primary))


def _transaction_cpu_ms(bench: Bench, cluster: Cluster) -> float:
    return _shape(bench, "hgets").run(Side("hgets", cluster), bench.options.seconds).costs.cpu_us / 1000


def _expired_get_ms(bench: Bench, cluster: Cluster) -> float:
    """The median of a turn. No write follows the SET, so none has advanced log time. One key keeps all ticks in one shard."""
    times_ms: list[float] = []
    end = time.monotonic() + bench.options.seconds / 3
    with closing(connect(cluster.resp_ports()[0])) as connection, connection.makefile("rb") as replies:

        def ask(expected: bytes, *words: bytes) -> None:
            connection.sendall(encode(*words))
            if (reply := replies.readline()) != expected:
                raise RuntimeError(f"{words[0].decode()} got {reply!r}")

        while not times_ms or time.monotonic() < end:
            ask(b"+OK\r\n", b"SET", b"expiring", b"value", b"PX", b"%d" % TTL_MS)
            time.sleep((TTL_MS + EXPIRED_FOR_MS) / 1000)
            began = time.perf_counter()
            ask(b"$-1\r\n", b"GET", b"expiring")
            times_ms.append((time.perf_counter() - began) * 1000)
    return median(times_ms)


WEB = {
    "default": Measure("default settings, clients spread over the nodes", partial(_web, has_leases=False)),
    "lease": Measure("one shard, leases, clients at the master", partial(_web, has_leases=True)),
    "restart": Measure("the same, a minute after the master's kill and restart", partial(_web, has_leases=True, kills=True)),
}
READS = {
    "hgets": Measure("CPU time of a `MULTI` of 1,200 `HGET`s", lambda bench: _on_loopback(bench, partial(_transaction_cpu_ms, bench))),
    "expired": Measure("p50 of a `GET` of a key that has just expired", lambda bench: _on_loopback(bench, partial(_expired_get_ms, bench))),
}


def record(recorder: Recorder, measures: Iterable[Measure], turns: int = TURNS, seconds: int = SECONDS) -> None:
    options = copy(recorder.bench.options)
    options.rounds, options.seconds = turns, seconds

    def run(measure: Measure) -> Row:
        with Bench(options, options.binary) as bench:
            return measure.run(bench)

    for measure in measures:
        recorder.record(measure.title, partial(run, measure))
