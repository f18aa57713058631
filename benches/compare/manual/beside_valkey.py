"""Single commands, shapes and job queues beside a Valkey primary with two replicas."""

from dataclasses import dataclass, replace
from functools import partial

from ..clusters import Primary, Raftcache
from ..peer_generator import GET, SET, Load
from ..plain_client import KEY
from ..shapes import workloads
from ..shapes.__main__ import turn
from ..shapes.network import Network
from ..shapes.workloads import LIBRARIES, Library, Shape, Side
from .plain_load import PlainLoad
from .recorder import Recorder


@dataclass(frozen=True)
class CommandRow:
    title: str
    load: Load
    # The clients' node leads only its share of the shards.
    is_spread: bool = False


SIX = "six shards"
ONE = "one shard"
VALKEY = "Valkey"
WAITING = "Valkey with `WAIT`"
COMMANDS = {
    "set": CommandRow("`SET` (50)", Load(SET)),
    "get": CommandRow("`GET` (50)", Load(GET)),
    "spread-set": CommandRow("`SET`, leaders spread (50)", Load(SET), is_spread=True),
    "spread-get": CommandRow("`GET`, leaders spread (50)", Load(GET), is_spread=True),
    "lone-set": CommandRow("`SET` (1)", Load(SET, clients=1)),
    "lone-get": CommandRow("`GET` (1)", Load(GET, clients=1)),
    "pipelined-set": CommandRow("`SET`, 16 in flight (50)", Load(SET, depth=16)),
    "pipelined-get": CommandRow("`GET`, 16 in flight (50)", Load(GET, depth=16)),
}
# Names of COMMANDS, and of `make bench-shapes`. Rows with spread leaders must come first.
WORKLOADS = {
    "wal": (["spread-set", "spread-get", "set", "get", "pipelined-set"], ["hset-expire", "multi", "bullmq"]),
    "memory": (
        ["set", "lone-set", "lone-get", "pipelined-get"],
        ["hset-expire", "scripts-gets", "multis", "multi", "watch", "job", "brpop", *LIBRARIES],
    ),
}


def _commands(recorder: Recorder, names: list[str], ours: dict[str, Raftcache], primary: Primary) -> None:
    plain = PlainLoad(recorder.bench)
    clusters = {**ours, VALKEY: primary}
    for cluster in clusters.values():
        plain.fill(cluster, SET)
    wait = ("WAITAOF", "1", "1", "0") if primary.is_durable else ("WAIT", "1", "0")
    is_spread = True
    for name in names:
        row = COMMANDS[name]
        load = row.load
        if is_spread and not row.is_spread:
            is_spread = False
            for own in ours.values():
                own.gather_leaders()
        sides = {column: partial(plain.rate, cluster, load, is_spread=is_spread) for column, cluster in clusters.items()}
        if load.command == SET and load.depth == 1:
            sides[WAITING] = partial(plain.rate, primary, replace(load, command=("set", KEY, "__data__", ";", *wait)))
        recorder.compare(row.title, sides)


def _shape_rate(work: Shape | Library, seconds: float, side: Side) -> float:
    return turn(work, seconds, side).per_second


def rates(recorder: Recorder, durability: str, round_trip_ms: int) -> None:
    bench = recorder.bench
    options = bench.options
    program = workloads.build(options.data_dir)
    link = Network(bench, program, round_trip_ms).link
    primary = bench.start(Primary(options.data_dir, durability == "wal", link))
    ours = {column: bench.raftcache(shards=shards, durability=durability, link=link) for column, shards in ((SIX, 6), (ONE, 1))}
    for cluster in ours.values():
        led = cluster.led()
        cluster.entry = led.index(min(led))
        cluster.pin_leaders()
    commands, shapes = WORKLOADS[durability]
    _commands(recorder, commands, ours, primary)
    known: dict[str, Shape | Library] = {**workloads.shapes(program), **LIBRARIES}
    for name in shapes:
        work = known[name]
        sides = [Side(column, cluster) for column, cluster in {**ours, VALKEY: primary}.items()]
        if work.has_wait:
            sides.append(Side(WAITING, primary, waits=True))
        recorder.compare(work.title, {side.name: partial(_shape_rate, work, options.shape_seconds, side) for side in sides})
