"""Consumer groups, HyperLogLog and geo beside the peer, each held against the ratio that SET or GET has in the same run."""

import random
from collections.abc import Iterator

from . import machine, pairs, plain_client
from .bench import Bench
from .clusters import Cluster, Raftcache
from .pairs import Comparison, Line, Report
from .peer_generator import GET, SET, Load, PeerGenerator
from .protocols import resp

# Of the ratio that the baseline command has.
TARGET_SHARE = 0.7
# The generator cannot read an id from a reply, so it acknowledges the ids in sequence. It stays this many deliveries
# behind, or a fast client would acknowledge an entry before its delivery.
PENDING = 2000
PLACES_A_COMMAND = 500


def _load(text: str, *flags: str) -> Load:
    return Load(tuple(text.split()), flags=flags)


QUEUE_STEPS = (
    "xadd jobs maxlen ~ 100000 1-* body __data__",
    "xreadgroup group workers one count 1 streams jobs >",
    "xack jobs workers 1-__rand_int__",
)
SEQUENTIAL = ("--sequential", "-r", "1000000000")
# One phase for each command, over the same entries.
QUEUE_PHASES = tuple(Load(tuple(step.split()), flags=SEQUENTIAL, count=30_000) for step in QUEUE_STEPS)
QUEUE_PIPELINE = (_load(" ; ".join(QUEUE_STEPS), *SEQUENTIAL),)
WRITES = {
    "XADD, XREADGROUP and XACK of an entry, three round trips": QUEUE_PHASES,
    "XADD, XREADGROUP and XACK of an entry, one pipeline": QUEUE_PIPELINE,
    "PFADD of new elements to one dense key": _load("pfadd visitors __rand_int__:__rand_int__"),
    "PFADD to many sparse keys": _load("pfadd visitors:__rand_int__ __rand_int__"),
}
READS = {
    "GEOSEARCH of the 10 nearest within 1 km":
        _load("geosearch places frommember place:__rand_int__ byradius 1 km asc count 10 withdist"),
}


def _port(cluster: Cluster) -> int:
    return int(cluster.resp_ports()[cluster.entry])


def _add_places(cluster: Cluster, count: int) -> None:
    """In a square of one degree. Of 100,000 places, about 40 are within a kilometre of each."""
    draw = random.Random(0).random
    places = [f"{13 + draw():.6f} {52 + draw():.6f} place:{number:012}" for number in range(count)]
    for first in range(0, count, PLACES_A_COMMAND):
        resp(_port(cluster), f"GEOADD places {' '.join(places[first:first + PLACES_A_COMMAND])}")


def _reset_queue(port: int) -> None:
    resp(port, "DEL jobs")
    resp(port, "XGROUP CREATE jobs workers 0 MKSTREAM")
    resp(port, f"""EVAL "for _ = 1, {PENDING} do redis.call('xadd', KEYS[1], '1-*', 'body', '') end" 1 jobs""")
    resp(port, "XREADGROUP GROUP workers one STREAMS jobs >")


def _run_queue(generator: PeerGenerator, cluster: Cluster, phases: tuple[Load, ...]) -> Report:
    """An operation is one entry through all phases."""
    _reset_queue(_port(cluster))
    reports = [generator.run(cluster, phase) for phase in phases]
    pending = resp(_port(cluster), "XPENDING jobs workers")[0]
    if abs(pending - PENDING) > PENDING / 2:
        raise RuntimeError(f"{cluster.name}: {pending} entries are pending, not about {PENDING}")
    return reports[0] | {
        "operations_per_second": 1 / sum(1 / report["operations_per_second"] for report in reports),
        "cpu_us_per_operation": sum(report["cpu_us_per_operation"] for report in reports),
    }


def rates(bench: Bench) -> Iterator[Line]:
    generator = pairs.generator(bench, is_plain=True)
    if not (generator.has_sequences and generator.has_duration):
        raise machine.LeftOut("needs the valkey-benchmark of Valkey 9.1")

    def run(cluster: Cluster, load: Load | tuple[Load, ...]) -> Report:
        return generator.run(cluster, load) if isinstance(load, Load) else _run_queue(generator, cluster, load)

    comparison = Comparison(bench, bench.primary, run)
    generator.fill(comparison.clusters)
    for cluster in comparison.clusters:
        _add_places(cluster, bench.options.keys)
    plain_client.attract_leaders(bench, [side for side in comparison.clusters if isinstance(side, Raftcache)], "before the rows")
    for name, command, loads in (("SET", SET, WRITES), ("GET", GET, READS)):
        baselines = list(comparison.lines(name, Load(command), None))
        yield from baselines
        targets = {line["shards"]: f">= {TARGET_SHARE * line['ratio']:.3f}x" for line in baselines if line["ratio"]}
        for work, load in loads.items():
            for line in comparison.lines(work, load, None):
                yield line | {"target": targets.get(line["shards"])}
    plain_client.note_leaders(bench, "last", comparison)
