"""Rates of clients that know one address, beside a primary with two replicas."""

import time
from collections.abc import Iterator

from . import pairs
from .bench import Bench
from .clusters import Raftcache
from .pairs import Comparison, Line
from .peer_generator import GET, SET, Load

KEY = "key:__rand_int__"
ZADD = ("zadd", "scores", "__rand_int__", "member:__rand_int__")
EVAL = ("eval", "return redis.call('incr', KEYS[1])", "1", "counter:__rand_int__")
# Enough for leaders to follow their clients, and too little to make a node busy.
STEADY_RATE = 1000


def attract_leaders(bench: Bench, clusters: list[Raftcache], when: str) -> None:
    """Leaders move only under a steady load, which alternating turns are not."""
    began, seconds = time.monotonic(), bench.options.settle
    load = {"via": "resp", "op": "get", "keys": 1000, "rate": STEADY_RATE, "connections": 1, "duration": 2 * seconds}
    loads = [bench.spawn(ours, load | {"node": ours.entry}) for ours in clusters]
    while time.monotonic() < began + seconds and any(ours.led()[ours.entry] < sum(ours.led()) for ours in clusters):
        time.sleep(1)
    for process in loads:
        if process.poll() is not None:
            raise RuntimeError(f"the steady load ended early: {process.stderr.read()}")
        process.kill()
    bench.systems.add(f"{when}: {time.monotonic() - began:.0f} s at {STEADY_RATE:,} op/s")


def note_leaders(bench: Bench, when: str, comparison: Comparison) -> None:
    shares = " and ".join(f"{ours.led()[ours.entry]} of {sum(ours.led())}" for ours in comparison.peers)
    bench.systems.add(f"the clients' node led {shares} shards after the {when} rows")


def rates(bench: Bench) -> Iterator[Line]:
    generator = pairs.generator(bench, is_plain=True)
    memory, wal = (Comparison(bench, bench.primary, generator.run, durability=mode) for mode in ("memory", "wal"))
    generator.fill(memory.clusters)
    clusters = [side for side in memory.clusters | wal.clusters if isinstance(side, Raftcache)]
    for cluster in clusters:
        led = cluster.led()
        cluster.entry = led.index(min(led))

    def waiting(work: str, wait: str, target: str | None) -> list[tuple[str, object, str | None]]:
        load = Load(("set", KEY, "__data__", ";", *wait.split(), "0"))
        return [(f"{work}, beside {wait}", load, target)] if generator.has_sequences and not bench.options.against else []

    yield from memory.lines("plain SET, before leaders move", Load(SET), None)
    yield from memory.lines("plain GET, before leaders move", Load(GET), None)
    note_leaders(bench, "first", memory)
    attract_leaders(bench, clusters, "between the first rows and the others")
    yield from memory.lines("plain SET", Load(SET), ">= 0.8x", *waiting("plain SET", "WAIT 1", ">= 1.3x"))
    yield from memory.lines("plain GET", Load(GET), ">= 0.8x")
    yield from memory.lines("plain SET, one client", Load(SET, clients=1), ">= 0.45x")
    yield from memory.lines("plain GET, one client", Load(GET, clients=1), ">= 0.4x")
    yield from memory.lines("plain ZADD to one set", Load(ZADD), ">= 0.7x")
    yield from memory.lines("plain EVAL of one INCR", Load(EVAL), ">= 0.6x")
    note_leaders(bench, "other memory", memory)
    yield from wal.lines("plain SET, wal", Load(SET), ">= 1.0x", *waiting("plain SET, wal", "WAITAOF 1 1", None))
    note_leaders(bench, "wal", wal)
